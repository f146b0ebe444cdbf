# The findings for commit a8d2a7682 of istio/istio.io, as "page: code kind name field".

missingObjects:
  - no Service or ServiceEntry has the host
  - there is no Service
  - there is no service
  - there is no Secret
  - there is no ca.crt in Secret
  - there is no Istio Gateway
  - was not found, or has no address yet

findings:
  The page is for sidecars. In ambient mode, a policy with a selector goes to ztunnel, which sees no HTTP:
    - "authz-custom: InvalidField AuthorizationPolicy ext-authz spec"
    - "authz-deny: InvalidField AuthorizationPolicy allow-path-ip spec"
    - "authz-deny: InvalidField AuthorizationPolicy deny-method-get spec"
    - "authz-dry-run: InvalidField AuthorizationPolicy deny-path-headers spec"
    - "authz-http: InvalidField AuthorizationPolicy details-viewer spec"
    - "authz-http: InvalidField AuthorizationPolicy productpage-viewer spec"
    - "authz-http: InvalidField AuthorizationPolicy ratings-viewer spec"
    - "authz-http: InvalidField AuthorizationPolicy reviews-viewer spec"
    - "authz-jwt: InvalidField AuthorizationPolicy require-jwt spec"
    - "authz-jwt: NoEffect RequestAuthentication jwt-example spec"
    - "authz-tcp: InvalidField AuthorizationPolicy tcp-policy spec"
    - "authz-td-migration: InvalidField AuthorizationPolicy service-httpbin.default.svc.cluster.local spec"
    - "claim-to-header: NoEffect RequestAuthentication jwt-example spec"

  The object configures a sidecar:
    - "custom-ca-k8s: NoEffect ProxyConfig barpc kind"
    - "custom-ca-k8s: NoEffect ProxyConfig foopc kind"
    - "egress-kubernetes-services: NoWaypoint DestinationRule my-httpbin spec.host"
    - "egress-gateway-tls-origination: NoWaypoint VirtualService direct-nginx-through-egress-gateway spec.hosts"
    - "egress-gateway-tls-origination: NoWaypoint VirtualService direct-nginx-to-egress-gateway spec.hosts"
    - "egress-tls-origination: InvalidField DestinationRule originate-mtls-for-nginx spec.workloadSelector"
    - "ingress-sidecar-tls-termination: NoEffect Sidecar ingress-sidecar kind"
    - "ingress-sidecar-tls-termination: UnknownPort Service httpbin spec.ports"

  The page shows a part of the object, or fills in a part from a file:
    - "authz-ingress: NotAccepted Gateway httpbin-gateway spec"
    - "custom-ca-k8s: unreadable snip_deploy_istio_with_default_certsigner_info_1"
    - "gateway-api: NotAccepted Gateway gateway spec"
    - "secure-ingress: NotAccepted Gateway mygateway spec.listeners"

  The next step adds the DestinationRule:
    - "egress-gateway-tls-origination: UnresolvedReference HTTPRoute forward-cnn-from-egress-gateway spec.rules[0].backendRefs[0]"
    - "egress-gateway-tls-origination: UnresolvedReference VirtualService direct-cnn-through-egress-gateway spec.http[1].route[0].destination"

  The test does not delete objects, so those of an earlier example or of the page's other tab remain:
    - "egress-gateway-tls-origination: Conflict VirtualService direct-nginx-through-egress-gateway spec.hosts"
    - "egress-gateway-tls-origination: Conflict VirtualService direct-nginx-to-egress-gateway spec.hosts"
    - "egress-gateway-tls-origination: UnresolvedReference VirtualService direct-cnn-through-egress-gateway spec.gateways"
    - "egress-gateway: NotAccepted HTTPRoute direct-cnn-to-egress-gateway spec"
    - "egress-gateway: NotAccepted HTTPRoute forward-cnn-from-egress-gateway spec"
    - "egress-gateway: UnresolvedReference HTTPRoute forward-cnn-from-egress-gateway spec.rules[0].backendRefs[0]"
    - "egress-gateway: UnresolvedReference VirtualService direct-cnn-through-egress-gateway spec.http[1].route[0].destination"
    - "secure-ingress: NotAccepted HTTPRoute helloworld spec"
    - "secure-ingress: UnresolvedReference VirtualService helloworld spec.gateways"

  The page creates the Gateway from a file. Without it, the selector is taken to mean a workload behind ztunnel:
    - "authz-http: InvalidField AuthorizationPolicy bookinfo-gateway-viewer spec"

  Lua and agentgateway are not supported:
    - "agentgateway: UnresolvedReference Gateway agentgateway-waypoint spec.gatewayClassName"
    - "agentgateway: UnresolvedReference Gateway bookinfo-gateway spec.gatewayClassName"
    - "extend-waypoint-lua: InvalidField TrafficExtension parity-at-gateway spec.lua"
    - "extend-waypoint-lua: InvalidField TrafficExtension parity-at-waypoint spec.lua"
    - "extend-waypoint-lua: InvalidField TrafficExtension parity-for-reviews spec.lua"

  The Inference Extension is not supported, so no gateway calls the endpoint picker, whose certificate the page does not verify:
    - "gateway-api-inference-extension: NoWaypoint DestinationRule endpoint-picker-tls spec.host"
    - "gateway-api-inference-extension: Unprotected DestinationRule endpoint-picker-tls spec.trafficPolicy.tls.insecureSkipVerify"
    - "gateway-api-inference-extension: UnresolvedReference HTTPRoute httproute-for-inferencepool spec.rules[0].backendRefs[0]"
