# shellcheck shell=bash
# Writes an archive of images in the OCI image layout, with tar and jq alone. The functions use the current directory for their files.

# Moves a file among the blobs, and prints its descriptor.
add_blob() { # file, end of the media type
  local digest
  digest=$(sha256sum <"$1" | cut -d' ' -f1)
  jq --null-input --arg mediaType "application/vnd.oci.image.$2" --arg digest "sha256:$digest" --argjson size "$(wc -c <"$1")" \
    '{$mediaType, $digest, $size}'
  mkdir -p layout/blobs/sha256
  mv "$1" "layout/blobs/sha256/$digest"
}

# The same files give the same bytes.
plain_tar() { # directory
  tar --create --sort=name --owner=0 --group=0 --numeric-owner --mode=u=rwX,go=rX --mtime="@${SOURCE_DATE_EPOCH:-0}" --directory "$1" .
}

architecture_of() { # program
  case $(LC_ALL=C readelf --file-header "$1") in
    *Machine:*X86-64*) echo amd64 ;;
    *Machine:*AArch64*) echo arm64 ;;
    *) echo "$1 is not a program for amd64 or arm64" >&2 && return 1 ;;
  esac
}

# Makes one image of the directories roots/ARCHITECTURE, and removes them.
add_image() { # full name, runtime configuration as JSON
  local root platform
  for root in roots/*; do
    platform="{\"os\": \"linux\", \"architecture\": \"${root##*/}\"}"
    plain_tar "$root" >layer
    jq --argjson config "$2" --arg layer "sha256:$(sha256sum <layer | cut -d' ' -f1)" \
      '. + {$config, rootfs: {type: "layers", diff_ids: [$layer]}}' <<<"$platform" >config.json
    gzip --no-name layer
    { add_blob config.json config.v1+json; add_blob layer.gz layer.v1.tar+gzip; } |
      jq --slurp '{schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: .[0], layers: .[1:]}' >manifest

    jq --arg name "$1" 'def file: "blobs/" + (.digest | sub(":"; "/"));
      {RepoTags: [$name], Config: (.config | file), Layers: (.layers | map(file))}' manifest >>docker-entries
    add_blob manifest manifest.v1+json | jq --argjson platform "$platform" '. + {$platform}'
  done | image_index >index
  rm -r roots

  add_blob index index.v1+json |
    jq --arg name "$1" '.annotations = {"org.opencontainers.image.ref.name": $name, "io.containerd.image.name": $name}' >>entries
}

image_index() {
  jq --slurp '{schemaVersion: 2, mediaType: "application/vnd.oci.image.index.v1+json", manifests: .}'
}

write_archive() { # file
  echo '{"imageLayoutVersion": "1.0.0"}' >layout/oci-layout
  image_index <entries >layout/index.json
  # For a Docker daemon that reads no index. It gets each image's first architecture.
  jq --slurp 'unique_by(.RepoTags)' docker-entries >layout/manifest.json
  plain_tar layout >"$1"
}
