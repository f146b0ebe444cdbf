# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# The part `conformance` of `run`: every scenario of ingress-controller-conformance, from the host outside the cluster.

# The suite reads its features from the working directory.
cd "$INGRESS_CONFORMANCE_SRC" || exit
add_image "$(sed -n 's/^const EchoContainer = "\([^:]*\):.*/\1/p' test/kubernetes/deployment.go)" echoserver
features=(features/*.feature)
start_lab
deploy_ingress_gateway

# One scenario passes by waiting for a status until the timeout.
e2e exec external -- env KUBECONFIG="$state/kubernetes/admin.json" ingress-conformance.test \
  -ingress-class istio -no-colors -wait-time-for-ingress-status 60s "$@" 2>&1 |
  tee "$work/suite.log" | grep --line-buffered -E '^Feature: |^[0-9]+ scenarios|Error: ' ||
  fail "the suite failed; its output is in $work/suite.log"

# The suite also succeeds if scenarios are undefined or filtered out.
passed=$(sed -n 's/^\([0-9]*\) scenarios (\1 passed)$/\1/p' "$work/suite.log")
expect "all scenarios of each feature pass" "${#features[@]}" "$(wc -w <<<"$passed")"
echo "$(jq --slurp add <<<"$passed") scenarios passed"
