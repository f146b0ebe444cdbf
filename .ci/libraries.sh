# shellcheck shell=bash
# Keeps the compiled third-party libraries in the user's cache directory, so that the gate in a fresh clone can reuse them.
# Nothing of the workspace is kept. Cargo still checks each restored file, and rebuilds what does not match.

library_cache=${XDG_CACHE_HOME:-$HOME/.cache}/culvert/libraries

# The archive for these compilers, library versions, features and profiles.
library_archive() {
  local key
  key=$({ rustc -vV && "${CC:-cc}" --version && cat Cargo.lock Cargo.toml .cargo/config.toml; } | sha256sum)
  echo "$library_cache/${key:0:16}.tar"
}

restore_libraries() { # profile directory, which does not exist yet
  local archive
  archive=$(library_archive)
  [ -f "$archive" ] || return 0

  echo "reusing $archive; delete it for a cold run"
  mkdir -p "$1"
  tar --extract --file "$archive" --directory "$1" || rm -rf "$1" "$archive"
}

# A failure, such as a full disk, only loses the archive.
save_libraries() { # profile directory
  local archive partial
  archive=$(library_archive)
  [ ! -f "$archive" ] || return 0

  # One archive is kept. It gets its name last, so that another run never reads a part of it.
  rm -rf "$library_cache"
  mkdir -p "$library_cache"
  partial=$(mktemp "$library_cache/partial.XXXXXX")

  # Each package has a directory in `build`. The POSIX format keeps the exact times that Cargo compares.
  if cargo tree --locked --workspace --depth 0 --prefix none | awk 'NF { print "build/" $1 }' |
    tar --create --format=posix --file "$partial" --directory "$1" --anchored --exclude-from - build; then
    mv "$partial" "$archive"
  else
    rm -f "$partial"
  fi
}
