# shellcheck shell=bash
# The assertions that the guests' checks share. The first failure exits with status 1.

fail() {
  echo "FAIL  $*"
  exit 1
}

# With 0 seconds, the first attempt must succeed. The command's output is left in $last.
within() { # seconds, description, command...
  local deadline=$((SECONDS + $1)) retries=''
  until last=$("${@:3}" 2>&1); do
    [ "$SECONDS" -lt "$deadline" ] || fail "$2: $(tail -n 60 <<<"$last")"
    retries=$((retries + 1))
    sleep 1
  done
  echo "ok    $2${retries:+ (retries: $retries)}"
}

holds() { within 0 "$@"; }

# For a denial: once it has been seen, every attempt must show it.
from_then_on() { # seconds, description, command...
  within "$@"
  for _ in 1 2 3; do holds "  again" "${@:3}"; done
}

ends() { # pattern of the status, pattern of the output, command...
  local found status=0
  found=$("${@:3}" 2>&1) || status=$?
  echo "$found"
  [[ $status =~ ^$1$ && $found =~ $2 ]]
}

# The kernel cannot load these modules until `restore`.
hide() { # module...
  local module file
  mkdir -p /hidden
  for module; do
    file=$(modinfo --filename "$module")
    [ ! -d "/sys/module/$module" ] || [ -d /run/systemd/system ] || fail "$module is loaded already"
    mv "$file" "/hidden/$module"
    echo "$file" >"/hidden/$module.path"
  done
}

restore() { # module...
  local module
  for module; do
    mv "/hidden/$module" "$(cat "/hidden/$module.path")"
  done
}
