# shellcheck shell=bash disable=SC2154
# Every step of the guide and the way back, under traffic. Both control planes get the same questions.

# The lab runs Culvert itself, so the guide's Helm commands only render the chart, and restart the control plane with its settings.
helm() {
  local values=(--set linkerd.enabled=true --set "${*: -1}")
  command helm template culvert deploy/chart --namespace istio-system "${values[@]}" --show-only templates/istiod-lite.yaml |
    kubectl create --dry-run=client --filename - --output json |
    jq -er '.. | objects | select(has("value") and (.name | strings | startswith("LINKERD_"))) | "\(.name)=\(.value)"' >"$state/istiod/environment"
  restart_culvert
}

ambient() {
  if [ "$1" = check ]; then eventually command ambient "$@" --lab="$lab"; else as_admin ambient "$@"; fi
}

guide() { # step, forth|back
  echo "== step $1, $2"
  local commands
  commands=$(awk -v step="$1." -v wanted="$2" '
    /^## / { direction = $2 == step ? "forth" : "" }
    /\*\*Back:\*\*/ && direction { direction = "back" }
    /^```/ { is_shell = $0 == "```shell"; next }
    is_shell && direction == wanted' docs/guides/migrating-from-linkerd.md)
  [ -n "$commands" ] || fail "the guide has no such commands"
  eval "${commands//shop/store}"
}

ask() { # pod of the control plane
  local question
  grep -v '^#' e2e/linkerd/questions | while read -ra question; do
    as_admin linkerd diagnostics "${question[@]}" --destination-pod "$1" </dev/null |
      jq -r --arg question "${question[*]}" -f e2e/linkerd/answer.jq
  done
}

injected_by() { # prefix of the annotation
  kubectl -n store run trial --image app --dry-run=server -o json | jq -er '.metadata.annotations["linkerd.io/created-by"]' | grep "^$1"
}

replace_web() {
  kubectl -n store rollout restart deployment web
  kubectl -n store rollout status --timeout 300s deployment web
}

# The application `echo` answers with the head of the request.
request_is_unchanged() { # further header
  e2e exec store/load -- curl -sf --noproxy '*' -m 5 -H 'Host: www.example' -H 'l5d-client-id: forged' http://echo.store/ | tr -d '\r' | tee "$work/head"
  grep -qix 'host: www.example' "$work/head" && grep -qi "^$1" "$work/head" &&
    [ "$(grep -i '^l5d-client-id\|^x-tier' "$work/head" | sort | xargs)" = 'l5d-client-id: load.store.serviceaccount.identity.linkerd.cluster.local x-tier: gold' ]
}

status_is() { # status, pod, URL
  [ "$(e2e exec "$2" -- curl -s --noproxy '*' -m 5 -o /dev/null -w '%{http_code}' "$3")" = "$1" ]
}

check_requests() { # a header that shows the path
  eventually request_is_unchanged "$1"
  eventually status_is 200 outside/legacy http://echo.store/health
  status_is 403 outside/legacy http://echo.store/ || fail "a caller outside the mesh is not denied"
}

# shellcheck source=e2e/linkerd/matrix.sh
. "$here/matrix.sh"

start_lab >"$work/start.log"
chart install --set proxy.defaultInboundPolicy=deny --wait --timeout 10m
kubectl label --overwrite node node-a topology.kubernetes.io/zone=zone-a
kubectl apply -f e2e/linkerd/store.yaml -f e2e/linkerd/seeded.yaml >/dev/null
kubectl -n store rollout status --timeout 300s deployment
for namespace in store seeded; do kubectl -n $namespace wait --for condition=Ready --timeout 300s pod --all; done
eventually status_is 200 store/load http://web.store/
check_requests host
record_matrix

# Each client stops when its input ends.
mkfifo "$work/running"
clients=()
for client in load:20 denied:1; do
  e2e exec "store/${client%:*}" -- e2e traffic paced 10.96.0.201:80 / --rate "${client#*:}" <"$work/running" >"$work/${client%:*}.json" &
  clients+=($!)
done
exec 9>"$work/running"

guide 1 forth
start_relay
ask "$(kubectl -n linkerd get pod -l linkerd.io/control-plane-component=destination -o 'jsonpath={.items[0].metadata.name}')" >"$work/linkerd.txt"
ask relay >"$work/culvert.txt"
diff <(sort "$work/linkerd.txt") <(sort "$work/culvert.txt") | grep '^[<>]' >"$work/differences.txt" || true

# A takeover that is killed after its first change to a Service.
# shellcheck disable=SC2016
as_admin bash -c 'exec ambient migrate linkerd takeover 2> >(grep -m2 "Point the Service" && kill -9 $$)' && fail "the takeover was not interrupted"
guide 2 forth
eventually injected_by culvert
replace_web
check_requests host

guide 2 back
ambient migrate linkerd rollback
restart_culvert
eventually injected_by linkerd/proxy-injector
replace_web
check_requests host
chart upgrade --set proxy.defaultInboundPolicy=deny --wait --timeout 10m
as_admin helm rollback linkerd-control-plane --namespace linkerd --wait --timeout 10m
eventually as_admin linkerd check --expected-version edge-0.0.0
eventually injected_by linkerd/proxy-injector

guide 2 forth
check_matrix now
# The report's command, because the guide's is for a namespace without routes of Servers.
eval "$(jq -r '.steps[2].commands[] | select(contains("--namespace store "))' "$work/report.json")"
check_requests x-request-id
check_matrix withWaypoints
start_moved_callers
check_matrix callerMoved -moved
guide 4 forth
ambient migrate linkerd rollback && fail "a rollback started although pods have moved"
guide 4 back
guide 4 forth
kubectl -n store patch deployment echo --patch '{"spec": {"template": {"metadata": {"labels": {"istio.io/dataplane-mode": "ambient"}}}}}'
kubectl -n store rollout status --timeout 300s deployment echo
check_requests x-request-id
check_matrix podMoved
check_matrix bothMoved -moved
guide 5 forth
check_matrix bothMoved -moved
! injected_by '' || fail "a new pod gets a sidecar after the last step"
kubectl -n store run trial --image app --dry-run=server -o json | jq -e '.metadata.labels["istio.io/dataplane-mode"] == "ambient"' ||
  fail "a new pod is not enrolled after the last step"

exec 9>&-
wait "${clients[@]}" || true
jq -r '"\(input_filename | sub(".*/"; "")): \(.sent) requests, \(.received) answered"' "$work/load.json" "$work/denied.json"
[ "$(jq '.sent > 0 and .sent == .received' "$work/load.json")" = true ] || fail "requests failed: $(cat "$work/load.json")"
[ "$(jq '.sent > 0 and .received == 0' "$work/denied.json")" = true ] || fail "a denied caller got an answer"

echo "$(wc -l <"$work/linkerd.txt") fields in Linkerd's answers, $(wc -l <"$work/differences.txt") differences"
grep -v '^#\|^$' e2e/linkerd/answer-differences >"$work/patterns"
! grep -vEf "$work/patterns" "$work/differences.txt" || fail "these answers differ"
while read -r pattern; do
  grep -qE "$pattern" "$work/differences.txt" || fail "this difference is gone: $pattern"
done <"$work/patterns"
