# shellcheck shell=bash disable=SC2154
# The same failures under Linkerd's own control plane and proxies, and then through a waypoint.

# The status of each call: gRPC's if there is one, or else HTTP's.
statuses() { # count, Service, path, curl's arguments...
  local _
  for _ in $(seq "$1"); do
    e2e exec flaky/caller -- curl -s --noproxy '*' -m 20 -o /dev/null -D - "${@:4}" "http://$2.flaky$3" |
      tr -d '\r' | awk '/^HTTP/ { status = $2 } /^grpc-status:/ { status = "grpc-" $2 } END { print status }'
  done
}

calls() { statuses "$1" "$2" "/grpc/$3" --http2-prior-knowledge -H 'content-type: application/grpc' -H 'te: trailers' --data-binary ''; }
succeeds() { [ "$(statuses "$@" | sort -u)" = 200 ]; }

# A sidecar first waits for a backend, for some seconds, and only then leaves it out.
observe() {
  eventually succeeds 1 good /
  eventually succeeds 20 split-to-empty /
  echo "a split to an empty Service: $(statuses 20 split-to-empty / | sort -u | xargs)"

  echo "requests that reach a failing Service: $(statuses 6 circuit /unwell/bad | grep -c 500)"
  echo "with its circuit open: $(statuses 2 circuit /unwell/bad | xargs)"
  eventually succeeds 20 split-to-bad /unwell/bad
  echo "a split to a failing Service: $(statuses 20 split-to-bad /unwell/bad | sort -u | xargs)"

  echo "every other call fails in trailers: $(calls 6 good flaky | sort -u | xargs)"
  echo "and with retries: $(calls 6 grpc-retry flaky | sort -u | xargs)"
  echo "calls that reach a Service that fails in trailers: $(calls 6 grpc-circuit broken | grep -c grpc-13)"
}

start_lab >"$work/start.log"
chart install --wait --timeout 10m
kubectl apply -f e2e/linkerd/failures.yaml >/dev/null
kubectl -n flaky wait --for condition=Ready --timeout 300s pod --all
observe | tee "$work/linkerd.txt"

restart_culvert
as_admin ambient migrate linkerd takeover
as_admin ambient waypoint apply --namespace flaky --enroll-namespace --wait
kubectl -n flaky delete pod caller
kubectl -n flaky run caller --image culvert/app --labels istio.io/dataplane-mode=ambient
kubectl -n flaky wait --for condition=Ready --timeout 300s pod/caller
observe >"$work/culvert.txt"
diff "$work/linkerd.txt" "$work/culvert.txt" || fail "a waypoint (>) handles failures differently from Linkerd's proxy (<)"
