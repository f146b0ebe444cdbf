# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# The part `oauth2-proxy` of `run`: runs the guide, and before its last block checks what reaches the backend.

GUIDE=$here/../../docs/guides/oauth2-proxy.md
SITE=http://shop.example.com

# Writes each `sh` block to a file LINE.sh, and the `text` block after it to LINE.text.
split_guide() {
  awk -v directory="$work/blocks" '
    /^```sh$/ { name = sprintf("%s/%04d", directory, NR); file = name ".sh"; next }
    /^```text$/ { file = name ".text"; next }
    /^```/ { file = ""; next }
    file { print >file }
  ' "$GUIDE"
}

# Runs a block on the lab's host outside the cluster.
as_reader() { # file
  e2e exec external -- env "PATH=$state/kubernetes:$PATH" "KUBECONFIG=$state/kubernetes/admin.json" "KUBECACHEDIR=$work/cache" \
    timeout "$HANG_TIMEOUT_SECONDS" bash -eu "$1"
}

# Succeeds if the block does, and prints the output that the guide shows.
prints_expected_output() { # file
  local output
  output=$(as_reader "$1") || return
  diff --ignore-space-change "${1%.sh}.text" - <<<"$output"
}

run_block() { # file
  local block
  block="the guide's block at line $((10#$(basename "$1" .sh)))"
  if [ -e "${1%.sh}.text" ]; then
    eventually "the output of $block" prints_expected_output "$1"
  else
    as_reader "$1" || fail "$block"
  fi
  echo "ok: $block"
}

get() { e2e exec external -- curl -K curlrc --max-time 60 "$@"; }
status() { get --output /dev/null --write-out '%{http_code}' "$@"; }

# Prints how often the pods of `web` were asked for a path.
backend_requests() { # path
  local pod
  for pod in web-a web-b; do
    e2e exec "shop/$pod" -- curl --silent --fail --write-out '\n' "localhost:8080/asked$1"
  done | jq --slurp 'select(length == 2) | add'
}

# Prints the headers about the user that the backend received.
user_headers() { # curl's arguments
  get --fail "$@" | jq --raw-output '[.headers[] | select(test("^x-auth-request-"; "i"))] | sort | join("; ")'
}

check_denials() {
  expect "a request without a session is redirected" 302 "$(status "$SITE/account/denied")"
  expect "so is a POST" 302 "$(status --data a=b "$SITE/account/denied")"
  expect "so is a request with a forged header" 302 "$(status "${forged[@]}" "$SITE/account/denied")"
  expect "so is a request with a forged cookie" 302 "$(status --cookie _oauth2_proxy=forged "$SITE/account/denied")"
  expect "a script without a session gets 401" 401 "$(status --header 'Accept: application/json' "$SITE/account/denied")"
  expect "the backend sees none of them" 0 "$(backend_requests /account/denied)"
}

check_session() {
  local alice='x-auth-request-email: alice@example.com'
  expect "a session admits a request" 200 "$(status --cookie cookies "$SITE/account/admitted")"
  expect "the backend sees it once" 1 "$(backend_requests /account/admitted)"
  expect "the backend gets the user" "$alice" "$(user_headers --cookie cookies "$SITE/account")"
  expect "forged headers do not reach it" "$alice" "$(user_headers --cookie cookies "${forged[@]}" "$SITE/account")"
}

check_unguarded_route() {
  local headers
  expect "the unguarded route needs no session" 200 "$(status "$SITE/")"
  headers=$(user_headers "${forged[@]}" "$SITE/")
  expect "forged headers do not pass it" '' "$headers"
}

check_outage() {
  e2e kubectl scale -n shop deployment/oauth2-proxy --replicas=0
  await -n shop --for=delete pod -l app=oauth2-proxy
  expect "without oauth2-proxy, a session is denied" 403 "$(status --cookie cookies "$SITE/account/outage")"
  expect "the backend does not see that request" 0 "$(backend_requests /account/outage)"
  expect "the unguarded route still works" 200 "$(status "$SITE/")"
}

# oauth2-proxy sets the first for every user, and the second only for a user with groups, which alice is not.
forged=(--header 'X-Auth-Request-Email: mallory@example.com' --header 'X-Auth-Request-Groups: admins')

mkdir "$work/blocks" "$work/reader"
split_guide
blocks=("$work"/blocks/*.sh)
start_lab

cd "$work/reader" || exit
for block in "${blocks[@]::${#blocks[@]}-1}"; do
  run_block "$block"
done
check_denials
check_session
check_unguarded_route
check_outage
run_block "${blocks[-1]}"
