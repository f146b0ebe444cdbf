# linkerd: on
# Two replicas share their policies. Port 8080 has routes and a waypoint, 9090 is audited, and the other ports have the
# namespace's default policy.
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  annotations: {config.linkerd.io/default-inbound-policy: cluster-authenticated}
---
apiVersion: v1
kind: Pod
metadata:
  name: web-1
  namespace: shop
  labels: {app: web}
  annotations: {ambient.istio.io/redirection: enabled}
spec:
  serviceAccountName: web
  containers: [{name: app, ports: [{name: http, containerPort: 8080}]}]
status: {podIP: 10.77.1.1}
---
apiVersion: v1
kind: Pod
metadata:
  name: web-2
  namespace: shop
  labels: {app: web}
  annotations: {ambient.istio.io/redirection: enabled}
spec:
  serviceAccountName: web
  containers: [{name: app, ports: [{name: http, containerPort: 8080}]}]
status: {podIP: 10.77.1.2}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {istio.io/use-waypoint: gate}}
spec: {clusterIP: 10.96.0.1, selector: {app: web}, ports: [{name: http, port: 80, targetPort: http}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: IPAddress, value: 10.96.0.9}]}
---
apiVersion: v1
kind: Pod
metadata: {name: gate-1, namespace: shop, labels: {gateway.networking.k8s.io/gateway-name: gate}}
spec: {serviceAccountName: gate, containers: [{name: proxy}]}
status: {podIP: 10.77.1.9}
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: web, namespace: shop}
spec: {podSelector: {matchLabels: {app: web}}, port: http, proxyProtocol: HTTP/1}
---
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: orders, namespace: shop}
spec:
  parentRefs: [{kind: Server, name: web}, {kind: Server, name: gone}]
  rules: [{matches: [{path: {type: PathPrefix, value: /orders}, method: GET}]}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {name: orders, namespace: shop}
spec:
  targetRef: {group: policy.linkerd.io, kind: HTTPRoute, name: orders}
  requiredAuthenticationRefs: [{group: policy.linkerd.io, kind: MeshTLSAuthentication, name: tellers, namespace: bank}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: MeshTLSAuthentication
metadata: {name: tellers, namespace: bank}
spec: {identityRefs: [{kind: ServiceAccount, name: teller}, {kind: Namespace, name: audit}]}
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: metrics, namespace: shop}
spec: {podSelector: {}, port: 9090, accessPolicy: audit}
---
apiVersion: policy.linkerd.io/v1beta1
kind: ServerAuthorization
metadata: {name: scrapers, namespace: shop}
spec:
  server: {name: metrics}
  client:
    networks: [{cidr: 10.77.0.0/16, except: [10.77.9.0/24]}]
    meshTLS: {serviceAccounts: [{name: prometheus, namespace: monitoring}]}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: NetworkAuthentication
metadata: {name: invalid, namespace: shop}
spec: {networks: [{cidr: 10.77.0.0/16, except: [10.0.0.0/8]}]}
