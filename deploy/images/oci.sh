# shellcheck shell=bash
# Writes an archive of images in the OCI image layout, with tar, gzip and coreutils alone. The functions use the current directory for
# their files. Names go into JSON as they are, so callers validate them.

OCI=application/vnd.oci.image

sha256_of() { # file
  sha256sum <"$1" | cut -d' ' -f1
}

# Moves a file among the blobs. Sets $blob to its path there, and $descriptor to the members of its descriptor.
add_blob() { # file, end of the media type
  blob=blobs/sha256/$(sha256_of "$1")
  printf -v descriptor '"mediaType": "%s", "digest": "sha256:%s", "size": %d' "$OCI.$2" "${blob##*/}" "$(wc -c <"$1")"
  mkdir -p layout/blobs/sha256
  mv "$1" "layout/$blob"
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

# In an image without libraries, a dynamically linked program fails with only "no such file".
is_static() { # program
  [[ $(readelf --program-headers "$1") != *INTERP* ]]
}

# A first part without a dot or a port would be a namespace of Docker Hub.
check_registry() { # registry
  [[ $1 =~ ^[a-z0-9][a-z0-9.-]*(\.[a-z0-9-]+|:[0-9]+)(/[a-z0-9][a-z0-9._-]*)*$ ]] && return
  echo "$0: --registry $1: expected HOST[:PORT][/PATH] in lower case, such as registry.example.com/mesh" >&2
  return 2
}

# Makes one image of the directories roots/ARCHITECTURE, and removes them. GZIP_LEVEL sets the compression.
add_image() { # full name, runtime configuration as JSON
  local root platform blob descriptor config config_blob
  for root in roots/*; do
    printf -v platform '"os": "linux", "architecture": "%s"' "${root##*/}"
    plain_tar "$root" >layer
    printf '{%s, "config": %s, "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}\n' "$platform" "$2" "$(sha256_of layer)" >config.json
    add_blob config.json config.v1+json
    config=$descriptor config_blob=$blob

    gzip "-${GZIP_LEVEL:-6}" --no-name layer
    add_blob layer.gz layer.v1.tar+gzip
    printf '{"schemaVersion": 2, "mediaType": "%s", "config": {%s}, "layers": [{%s}]}\n' "$OCI.manifest.v1+json" "$config" "$descriptor" >manifest

    # A Docker daemon that reads no index gets each image's first architecture.
    [ -e platforms ] || printf '{"RepoTags": ["%s"], "Config": "%s", "Layers": ["%s"]}\n' "$1" "$config_blob" "$blob" >>docker-entries
    add_blob manifest manifest.v1+json
    printf '{%s, "platform": {%s}}\n' "$descriptor" "$platform" >>platforms
  done

  image_index platforms >index
  add_blob index index.v1+json
  printf '{%s, "annotations": {"org.opencontainers.image.ref.name": "%s", "io.containerd.image.name": "%s"}}\n' "$descriptor" "$1" "$1" >>entries
  rm -r roots platforms
}

image_index() { # file with one descriptor on each line
  printf '{"schemaVersion": 2, "mediaType": "%s", "manifests": [%s]}\n' "$OCI.index.v1+json" "$(paste -sd, "$1")"
}

write_archive() { # file
  echo '{"imageLayoutVersion": "1.0.0"}' >layout/oci-layout
  image_index entries >layout/index.json
  echo "[$(paste -sd, docker-entries)]" >layout/manifest.json
  plain_tar layout >"$1"
}
