# shellcheck shell=bash disable=SC2154
# Linkerd's tests of the Policy API and of admission, after a takeover. Exactly those in `test-differences` must fail.

start_lab >"$work/start.log"
chart install --set controllerReplicas=0
restart_culvert
as_admin ambient migrate linkerd takeover
start_relay
kubectl -n linkerd label pod relay linkerd.io/control-plane-component=destination

programs=("$@")
[ $# != 0 ] || mapfile -t programs < <(ls "$LINKERD_BIN/policy-test")
mkdir "$work/tests"

# One process for each test, because a test waits without a limit for a status.
run_test() { # program, test
  local log=$work/tests/$1.$2.log result=FAILED retries
  for retries in {0..9}; do
    as_admin timeout 90 "$LINKERD_BIN/policy-test/$1" --exact "$2" >"$log" 2>&1 && grep -q ' 1 passed' "$log" && result=ok
    # The tests have two races. They replace a route without a retry, which fails if its status was written in between.
    # And they expect an EgressNetwork in the first response after its creation, which may precede the watch event.
    grep -qE 'the object has been modified|^  left: .*Default\("egress-fallback"\)' "$log" || break
  done
  echo "$result $1::$2" >>"$work/results"
  echo "$result $1::$2 (retries: $retries)"
}

for program in "${programs[@]}"; do
  tests=()
  for test in $("$LINKERD_BIN/policy-test/$program" --list | sed -n 's/: test$//p'); do
    # One of the jobs is the lab.
    while [ "$(jobs -rp | wc -l)" -gt 4 ]; do sleep 0.1; done
    run_test "$program" "$test" &
    tests+=($!)
  done
  [ ${#tests[@]} != 0 ] || fail "$program has no tests"
  wait "${tests[@]}"
done

echo "$(grep -c '^ok' "$work/results") of $(wc -l <"$work/results") tests passed; their output is in $work/tests"
expected=$(grep -Fxf <(cut -d' ' -f2 "$work/results") e2e/linkerd/test-differences | sort) || true
diff <(echo "$expected" | sed '/^$/d') <(sed -n 's/^FAILED //p' "$work/results" | sort) || fail "the failures (>) are not the expected ones (<)"
