# shellcheck shell=bash disable=SC2154
# The lab's external host runs SPIRE and Linkerd's proxy, as Linkerd's guide for machines does. It calls ambient pods and they call
# it, without a waypoint and with one.

id=spiffe://root.linkerd.cluster.local/machine
spire=$work/spire
# Only this user's connections are redirected to the proxy, because the host also runs the administrator's commands.
application_user=2103

on_machine() { e2e exec external -- "$@"; }
in_background() { on_machine "${@:2}" >"$state/logs/$1.log" 2>&1 </dev/null & } # name, command...
spire_server() { on_machine "$LINKERD_BIN/spire-server" "$@" -socketPath "$spire/server.sock"; }

start_spire() {
  cat >"$spire/server.conf" <<END
server { bind_address = "127.0.0.1" bind_port = "8081" trust_domain = "root.linkerd.cluster.local" data_dir = "$spire/server" socket_path = "$spire/server.sock" }
plugins {
  DataStore "sql" { plugin_data { database_type = "sqlite3" connection_string = "$spire/server.db" } }
  KeyManager "memory" { plugin_data {} }
  NodeAttestor "join_token" { plugin_data {} }
  UpstreamAuthority "disk" { plugin_data { cert_file_path = "$spire/root.crt" key_file_path = "$spire/root.key" } }
}
END
  cat >"$spire/agent.conf" <<END
agent {
  server_address = "127.0.0.1" server_port = "8081" trust_domain = "root.linkerd.cluster.local" trust_bundle_path = "$spire/root.crt"
  data_dir = "$spire/agent" socket_path = "$spire/agent.sock"
}
plugins {
  KeyManager "memory" { plugin_data {} }
  NodeAttestor "join_token" { plugin_data {} }
  WorkloadAttestor "unix" { plugin_data {} }
}
END
  in_background spire-server "$LINKERD_BIN/spire-server" run -config "$spire/server.conf"
  eventually spire_server healthcheck
  spire_server entry create -parentID "${id%/*}/agent" -spiffeID "$id" -selector unix:uid:0 >/dev/null
  in_background spire-agent "$LINKERD_BIN/spire-agent" run -config "$spire/agent.conf" \
    -joinToken "$(spire_server token generate -spiffeID "${id%/*}/agent" -output json | jq -r .value)"
  # The proxy gives up if the agent has no identity for it yet.
  eventually on_machine "$LINKERD_BIN/spire-agent" api fetch x509 -socketPath "$spire/agent.sock"
}

start_proxy() {
  local controller=linkerd-destination.linkerd.serviceaccount.identity.linkerd.cluster.local
  on_machine ip route replace 10.96.0.0/16 via "$control_plane"
  on_machine iptables-nft -t nat -A OUTPUT -p tcp -m owner --uid-owner $application_user -j REDIRECT --to-port 4140
  in_background machine-proxy env LINKERD2_PROXY_IDENTITY_{SERVER_ID=$id,SERVER_NAME=machine.cluster.local,TRUST_ANCHORS="$(<"$work/ca.crt")"} \
    LINKERD2_PROXY_IDENTITY_SPIRE_WORKLOAD_API_ADDRESS="unix://$spire/agent.sock" \
    LINKERD2_PROXY_{POLICY_WORKLOAD,DESTINATION_CONTEXT}='{"ns": "mixed", "external_workload": "machine"}' \
    LINKERD2_PROXY_{POLICY,DESTINATION}_SVC_NAME=$controller \
    LINKERD2_PROXY_{POLICY_SVC_ADDR="$control_plane:8090",DESTINATION_SVC_ADDR="$control_plane:8086",DESTINATION_PROFILE_NETWORKS=10.0.0.0/8} \
    LINKERD2_PROXY_INBOUND_{DEFAULT_POLICY=deny,PORTS=8000} "$LINKERD_PROXY"
  in_background machine-app "$E2E_BIN_DIR/e2e" serve web=8000
}

from_machine() { on_machine setpriv --reuid $application_user curl -s --noproxy '*' -m 5 "$@"; }
from_pod() { e2e exec "mixed/$1" -- curl -s --noproxy '*' -m 5 "${@:2}"; }
answers() { [ "$("${@:2}" -o /dev/null -w '%{http_code}')" = "$1" ]; } # status, command...
names_machine() { from_machine -H 'l5d-client-id: forged' 10.96.0.212 | tr -d '\r' | grep -ix "l5d-client-id: $id"; }

is_denied() { # status, command...
  local _
  for _ in 1 2 3; do answers "$@" || fail "not denied with $1: ${*:2}"; done
}

start_lab >"$work/start.log"
mkdir "$spire"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=spire -days 2 -addext keyUsage=keyCertSign,cRLSign \
  -keyout "$spire/root.key" -out "$spire/root.crt" 2>/dev/null
{ echo; cat "$spire/root.crt"; } >>"$work/ca.crt"
chart install --set controllerReplicas=0
restart_culvert
as_admin ambient migrate linkerd takeover

kubectl apply -f e2e/linkerd/machine.yaml >/dev/null
kubectl -n mixed patch externalworkload machine --subresource status --type merge \
  --patch '{"status": {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]}}'
kubectl -n mixed wait --for condition=Ready --timeout 300s pod --all
start_spire
start_proxy

echo "== without a waypoint"
eventually answers 200 from_machine 10.96.0.212
eventually answers 200 from_pod friend machine.mixed
eventually answers 200 from_pod friend open.mixed
is_denied 000 from_pod friend echo.mixed
is_denied 403 from_pod open machine.mixed
# As in Linkerd, `all-authenticated` admits no SPIFFE ID.
is_denied 502 from_machine 10.96.0.211

echo "== with a waypoint"
as_admin ambient waypoint apply --namespace mixed --enroll-namespace --wait
eventually names_machine
eventually answers 403 from_pod friend echo.mixed
is_denied 403 from_pod friend echo.mixed
eventually answers 200 from_pod friend machine.mixed
is_denied 403 from_pod open machine.mixed
is_denied 403 from_machine 10.96.0.211
