# shellcheck shell=bash
# A lab with Linkerd's own CRDs and chart, in the state before the takeover.

lab=linkerd-$$
work=$(mktemp -d)
state=$work/culvert/$lab
control_plane=10.77.0.10
export XDG_RUNTIME_DIR=$work E2E_IMAGES=$work/images PATH=$E2E_BIN_DIR:$LINKERD_BIN:$PATH

e2e() { "$E2E_BIN_DIR/e2e" --lab "$lab" "$@"; }
as_admin() { e2e exec external -- env KUBECONFIG="$state/kubernetes/admin.json" HOME="$work" PATH="$PATH" NO_PROXY='*' "$@"; }
kubectl() { e2e kubectl "$@"; }
fail() { echo "FAILED: $*" >&2; exit 1; }

eventually() { # command...
  local deadline=$((SECONDS + 180)) retries=0
  until "$@" >"$work/attempt.log" 2>&1; do
    [ "$SECONDS" -lt "$deadline" ] || { cat "$work/attempt.log"; fail "$*"; }
    retries=$((retries + 1))
    sleep 1
  done
  [ "$retries" = 0 ] || echo "waited for $* (retries: $retries)" >&2
}

stop() {
  local status=$?
  e2e down >/dev/null || true
  wait
  if [ "$status" = 0 ]; then rm -rf "$work"; else echo "the lab's logs are in $state/logs" >&2; fi
}
trap stop EXIT

chart() { # install|upgrade, flag...
  as_admin helm "$1" linkerd-control-plane "$work/charts/linkerd-control-plane" --namespace linkerd \
    --set disableHeartBeat=true,controllerImage=linkerd/controller,proxy.image.name=linkerd/proxy,linkerdVersion=lab \
    --set-file "identityTrustAnchorsPEM=$work/ca.crt,identity.issuer.tls.crtPEM=$work/issuer.crt,identity.issuer.tls.keyPEM=$work/issuer.key" \
    "${@:2}" >/dev/null
}

start_lab() {
  local name
  mkdir -p "$E2E_IMAGES/linkerd/controller"
  cp "$LINKERD_BIN/controller" "$E2E_IMAGES/linkerd/controller/entrypoint"
  cp "$LINKERD_BIN/linkerd-policy-controller" "$E2E_IMAGES/linkerd/controller"
  cp -r "$LINKERD_SRC/charts" "$work"
  for name in crds control-plane; do
    mkdir -p "$work/charts/linkerd-$name/charts"
    cp -r "$work/charts/partials" "$work/charts/linkerd-$name/charts"
  done

  e2e up --no-tour --keep --api-server --linkerd --ip-family ipv4 >"$work/up.log" 2>&1 &
  until grep -qs 'stays up' "$work/up.log"; do
    kill -0 $! || { cat "$work/up.log"; exit 1; }
    sleep 0.2
  done

  # The chart replaces the lab's own objects, and keeps its issuer.
  kubectl -n linkerd get configmap linkerd-identity-trust-roots -o 'jsonpath={.data.ca-bundle\.crt}' >"$work/ca.crt"
  for name in crt key; do
    kubectl -n linkerd get secret linkerd-identity-issuer -o "jsonpath={.data.$name\\.pem}" | base64 -d >"$work/issuer.$name"
  done
  kubectl delete mutatingwebhookconfiguration linkerd-proxy-injector-webhook-config
  kubectl -n linkerd delete service --all
  kubectl -n linkerd delete secret/linkerd-identity-issuer configmap/linkerd-identity-trust-roots
  kubectl label namespace linkerd config.linkerd.io/admission-webhooks=disabled linkerd.io/control-plane-ns=linkerd linkerd.io/is-control-plane=true

  as_admin helm template crds "$work/charts/linkerd-crds" --namespace linkerd --set installGatewayAPI=false >"$work/crds.yaml"
  kubectl delete --ignore-not-found -f "$work/crds.yaml"
  kubectl create -f "$work/crds.yaml"

  # The lab's control plane has no pod that a selector could find.
  kubectl apply -f - <<END
apiVersion: v1
kind: Service
metadata: {name: istiod, namespace: istio-system}
spec: {ports: [{name: linkerd-inject, port: 8443}]}
---
apiVersion: v1
kind: Endpoints
metadata: {name: istiod, namespace: istio-system}
subsets: [{addresses: [{ip: $control_plane}], ports: [{name: linkerd-inject, port: 8443}]}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: istiod, namespace: istio-system, labels: {kubernetes.io/service-name: istiod}}
addressType: IPv4
ports: [{name: linkerd-inject, port: 8443}]
endpoints: [{addresses: [$control_plane]}]
END
}

restart_culvert() {
  e2e kill istiod-lite
  eventually e2e exec istiod-lite -- curl -sf 127.0.0.1:8080/ready
}

# Linkerd's CLI and tests send plaintext through a port-forward. This pod passes it on with the identity of Linkerd's controller.
start_relay() {
  local name=linkerd-destination.linkerd.serviceaccount.identity.linkerd.cluster.local port containers=''
  openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /O=lab -days 1 -CA "$work/issuer.crt" -CAkey "$work/issuer.key" \
    -addext "subjectAltName=DNS:$name" -addext basicConstraints=critical,CA:FALSE -addext extendedKeyUsage=clientAuth \
    -keyout "$work/relay.key" -out "$work/relay.crt" 2>/dev/null
  cat "$work/issuer.crt" >>"$work/relay.crt"
  kubectl -n linkerd create secret generic relay --from-file="$work/relay.key" --from-file="$work/relay.crt" --from-file="$work/ca.crt"

  for port in 8086 8090; do
    containers+="{name: port-$port, image: socat, volumeMounts: [{name: tls, mountPath: /tls}], readinessProbe: {tcpSocket: {port: $port}},
      command: [socat, 'TCP-LISTEN:$port,fork,reuseaddr',
        'OPENSSL:$control_plane:$port,cert=/tls/relay.crt,key=/tls/relay.key,cafile=/tls/ca.crt,snihost=$name,commonname=$name']},"
  done
  kubectl apply -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: relay, namespace: linkerd}
spec: {volumes: [{name: tls, secret: {secretName: relay}}], containers: [$containers]}
END
  kubectl -n linkerd wait --for condition=Ready --timeout 180s pod/relay
}
