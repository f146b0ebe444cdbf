# shellcheck shell=bash disable=SC2154 # `run` sets the variables.
# The parts `acme-ingress` and `acme-route` of `run`: cert-manager issues and renews a certificate by HTTP-01, against Pebble.
# Clients call the site meanwhile: over HTTP from the start, and over HTTPS once it has its first certificate.

SITE=shop.example.com

start_pebble() {
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout "$work/pebble.key" -out "$work/pebble.crt" \
    -subj /CN=pebble -addext subjectAltName=DNS:pebble.acme 2>/dev/null
  e2e kubectl create namespace acme
  e2e kubectl create -n acme secret tls pebble --cert "$work/pebble.crt" --key "$work/pebble.key"
  e2e kubectl create -n acme configmap gateway --from-literal "ADDRESS=$address"
  await -n acme --for=create serviceaccount/default
  e2e kubectl apply -f "$here/pebble.yaml"
  await -n acme --for=condition=Ready pod/pebble

  pebble=$(e2e kubectl get -n acme pod/pebble -o 'jsonpath={.status.podIP}')
  eventually "Pebble's root certificate" e2e exec external -- curl --silent --show-error --fail --cacert "$work/pebble.crt" \
    --resolve "pebble.acme:14001:$pebble" --output "$work/root.crt" https://pebble.acme:14001/roots/0
}

# The controller of the project's chart. Its webhook takes no part in an issuance, and is left out.
start_cert_manager() {
  e2e kubectl create namespace cert-manager
  e2e kubectl create -f "$CERT_MANAGER_SRC/deploy/crds"
  await --for=condition=Established -f "$CERT_MANAGER_SRC/deploy/crds"
  "$tools/helm" template cert-manager "$CERT_MANAGER_SRC/deploy/charts/cert-manager" --namespace cert-manager \
    --show-only=templates/{serviceaccount,rbac,deployment}.yaml --values - <<END | e2e kubectl apply -f - >/dev/null
image: {repository: cert-manager/controller}
acmesolver: {image: {repository: cert-manager/acmesolver}}
extraArgs: [--enable-gateway-api, "--acme-http01-solver-nameservers=$pebble:8053"]
END
  await -n cert-manager --for=condition=Available deployment/cert-manager
}

# Creates the Issuer, or gives it a new account.
register() { # name of the account's Secret
  e2e kubectl apply -n "$namespace" -f - <<END
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {name: pebble}
spec:
  acme:
    server: https://pebble.acme:14000/dir
    caBundle: $(base64 -w0 "$work/pebble.crt")
    privateKeySecretRef: {name: $1}
    solvers: [{http01: $solver}]
END
  await -n "$namespace" --for=create "secret/$1"
  await -n "$namespace" --for=condition=Ready issuer/pebble
}

issue() {
  e2e kubectl apply -n "$namespace" -f - <<END
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {name: site}
spec: {secretName: site, dnsNames: [$SITE], issuerRef: {name: pebble}}
END
}

# What `cmctl renew` does.
renew() {
  e2e kubectl patch -n "$namespace" certificate/site --subresource=status --type=json \
    --patch '[{"op": "add", "path": "/status/conditions/-", "value": {"type": "Issuing", "status": "True", "reason": "ManuallyTriggered"}}]'
}

stored_serial() {
  e2e kubectl get -n "$namespace" secret/site -o 'jsonpath={.data.tls\.crt}' | base64 -d | openssl x509 -noout -serial
}

served_serial() {
  e2e exec external -- openssl s_client -connect "$address:443" -servername "$SITE" </dev/null | openssl x509 -noout -serial
}

serves_stored_certificate() {
  local served
  served=$(served_serial) && echo "$served" && [ "$served" = "$(stored_serial)" ]
}

solver_is_removed() {
  local left
  left=$(e2e kubectl get -n "$namespace" "$solver_kind,service" -l acme.cert-manager.io/http01-solver -o name) && echo "$left" && [ -z "$left" ]
}

await_revision() { # number
  await -n "$namespace" --for="jsonpath={.status.revision}=$1" certificate/site ||
    fail "no certificate was issued: $(e2e kubectl get -n "$namespace" "orders,challenges,$solver_kind" -o yaml)"
  eventually "the gateway to serve the certificate" serves_stored_certificate
  eventually "the solver's removal" solver_is_removed
}

# Prints the number of challenges for which the gateway gave Pebble a response with status 200.
validated_challenges() {
  e2e kubectl logs -n "$namespace" "deployment/$gateway" | grep LetsEncrypt-Pebble-VA | grep -E 'response_code"?[=:]200' |
    grep -oE '/\.well-known/acme-challenge/[A-Za-z0-9_-]+' | sort -u | wc -l
}

start_client() { # scheme
  e2e exec external -- "$here/client" "$work/stop" --connect-to "::$address:" --cacert "$work/root.crt" "$1://$SITE/" >"$work/$1.log" &
  clients+=($!)
  eventually "the first $1 request" test -s "$work/$1.log"
}

has_more_lines() { [ "$(wc -l <"$1")" -gt "$2" ]; }

# Lets each client send some more requests, so that they also cover the configuration without the solver.
stop_clients() {
  local log client
  for log in "$work"/{http,https}.log; do
    eventually "more requests in $log" has_more_lines "$log" $(($(wc -l <"$log") + 20))
  done
  touch "$work/stop"
  for client in "${clients[@]}"; do
    wait "$client"
  done
}

add_image cert-manager/controller cert-manager-controller
add_image cert-manager/acmesolver cert-manager-acmesolver
start_lab
# The Certificate is in the gateway's namespace, where a listener's Secret must be.
if [ "$part" = acme-ingress ]; then
  namespace=istio-system gateway=istio-ingressgateway
  solver_kind=ingress solver='{ingress: {class: istio}}'
  deploy_ingress_gateway
else
  namespace=shop gateway=edge-istio
  solver_kind=httproute solver='{gatewayHTTPRoute: {parentRefs: [{kind: Gateway, name: edge, namespace: shop}]}}'
fi
e2e kubectl apply -f "$here/$part.yaml"
await -n "$namespace" --for=create "service/$gateway"
await -n "$namespace" --for='jsonpath={.status.loadBalancer.ingress[0].ip}' "service/$gateway"
address=$(e2e kubectl get -n "$namespace" "service/$gateway" -o 'jsonpath={.status.loadBalancer.ingress[0].ip}')
start_pebble
start_cert_manager

clients=()
eventually "the site" e2e exec external -- curl --silent --show-error --fail --connect-timeout 2 --connect-to "::$address:" "http://$SITE/"
start_client http
register first-account
issue
await_revision 1
first_serial=$(stored_serial)
expect "Pebble validates a challenge through the gateway" 1 "$(validated_challenges)"

start_client https
# Pebble sometimes reuses an account's valid authorization, whatever its settings, and then sends no challenge.
register second-account
renew
await_revision 2
second_serial=$(stored_serial)
expect "Pebble validates another challenge for the renewal" 2 "$(validated_challenges)"
[ "$second_serial" != "$first_serial" ] || fail "the gateway still serves the certificate with $first_serial"
echo "ok: the served certificate changes from $first_serial to $second_serial"

stop_clients
for scheme in http https; do
  expect "none of $(wc -l <"$work/$scheme.log") $scheme requests fails" '' "$(sed '/^ok$/d' "$work/$scheme.log")"
done
