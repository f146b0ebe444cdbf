# shellcheck shell=bash disable=SC2154
# Checks the report's changes in who may call with traffic. Every call of callers × workloads × routes × ways is first made under
# Linkerd's own control plane. After each step, it must have the result that the report gives, or else its first one.

# A workload, a path, and the route that the report names for it.
targets=("web / " "web /healthz probe" "echo /health HTTPRoute health" "echo / HTTPRoute other")

# One line for each call: `caller|workload|route|service|allowed`. A suffix selects the moved twins of the meshed callers.
call_all() { # suffix
  local target workload path route address caller service status
  for target in "${targets[@]}"; do
    read -r workload path route <<<"$target"
    address=$(kubectl -n store get endpointslices -l "kubernetes.io/service-name=$workload" -o json |
      jq -r 'first(.items[].endpoints[] | select(.conditions.ready)).addresses[0]')
    for caller in store/load store/denied outside/legacy; do
      for service in '' "store/$workload"; do
        status=$(e2e exec "$caller$([[ $caller == outside/* ]] || echo "$1")" -- curl -s --noproxy '*' -m 5 -o /dev/null -w '%{http_code}' \
          "http://$([ -n "$service" ] && echo "$workload.store" || echo "$address:8000")$path" </dev/null) || true
        echo "${caller/outside\/legacy/outside the mesh}|Deployment store/$workload|$route|$service|$([ "$status" = 200 ] && echo true || echo false)"
      done
    done
  done
}

# The recorded calls, with the results that the report expects at a moment.
expected_at() { # key of `allowed`
  jq -Rr --arg moment "$1" --slurpfile report "$work/report.json" 'split("|") as [$caller, $workload, $route, $service, $first]
    | [$report[0].accessChanges[] | select([.workload, .route // "", .service // ""] == [$workload, $route, $service] and any(.callers[]; . == $caller))
      | .allowed[$moment] | tostring] as $listed
    | [$caller, $workload, $route, $service, $listed[0] // $first] | join("|")' "$work/first-calls.txt"
}

calls_are_expected() { diff <(expected_at "$1") <(call_all "$2"); } # moment, suffix

check_matrix() { # moment, suffix
  eventually calls_are_expected "$1" "${2:-}"
  calls_are_expected "$1" "${2:-}" || fail "the calls at the moment $1 do not keep their results"
  echo "$1: $(expected_at "$1" | grep -c 'true$') calls allowed and $(expected_at "$1" | grep -c 'false$') denied, as reported"
}

record_matrix() {
  ambient migrate linkerd --output json >"$work/report.json" || [ $? = 1 ]
  call_all '' >"$work/first-calls.txt"
  check_matrix now
}

# The callers' traffic must go on, so other pods of their accounts stand for them after their move.
start_moved_callers() {
  local account
  for account in load denied; do
    kubectl -n store run "$account-moved" --image culvert/app --labels istio.io/dataplane-mode=ambient \
      --overrides "{\"spec\": {\"serviceAccountName\": \"$account\"}}" >/dev/null
  done
  kubectl -n store wait --for condition=Ready --timeout 180s pod/{load,denied}-moved
}
