# shellcheck shell=bash
# Shared by .ci/run and .ci/full: runs stages and reports the time each one took.

export CARGO_TERM_COLOR=never RUST_BACKTRACE=1 PATH=$PATH:/usr/sbin:/usr/local/go/bin
times=()

# Runs the command in a subshell that stops at its first error, and ends the script if it fails.
stage() { # name, command...
  local name=$1 start=$SECONDS status
  shift
  echo "=== $name: $*"
  # Bash ignores `set -e` inside a condition, so the status is read afterwards.
  set +e
  (
    set -e
    "$@"
  )
  status=$?
  set -e
  if [ "$status" != 0 ]; then
    echo "=== $name: FAILED after $((SECONDS - start)) s"
    exit 1
  fi
  times+=("$(printf '%-10s %5d s' "$name" $((SECONDS - start)))")
  echo "=== $name: ok, $((SECONDS - start)) s; $SECONDS s so far"
}

# Starts a command, such as a function that runs stages. Its output is held back until `wait_for_background`.
start_in_background() { # command...
  background_log=$(mktemp)
  # In a process group of its own, so that a failure of another stage can stop all of it.
  set -m
  "$@" >"$background_log" 2>&1 </dev/null &
  background=$!
  set +m
  trap 'kill -- "-$background" 2>/dev/null || true; rm -f "$background_log"' EXIT
}

# Ends the script if one of the stages in the background failed.
wait_for_background() {
  local status=0
  wait "$background" || status=$?
  trap - EXIT
  cat "$background_log"
  rm "$background_log"
  [ "$status" = 0 ] || exit 1
}

print_times() {
  printf '\n=== stages\n'
  printf '%s\n' "${times[@]}"
  printf '%-10s %5d s\n' total "$SECONDS"
}
