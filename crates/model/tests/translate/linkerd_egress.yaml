# linkerd: on
# EgressNetworks: global and local ones, with and without a waypoint, and invalid ones.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: linkerd-egress}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.9.0.9}]}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: EgressNetwork
metadata: {name: closed, namespace: linkerd-egress, labels: {istio.io/use-waypoint: gate}}
spec: {trafficPolicy: Deny, networks: [{cidr: 192.0.2.0/24, except: [192.0.2.128/25]}, {cidr: 198.51.100.0/24}]}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: EgressNetwork
metadata: {name: open, namespace: linkerd-egress, labels: {istio.io/use-waypoint: gate}}
spec: {trafficPolicy: Allow, networks: [{cidr: 192.0.2.0/26}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: api, namespace: linkerd-egress}
spec:
  parentRefs:
  - {group: policy.linkerd.io, kind: EgressNetwork, name: closed, port: 443}
  - {group: policy.linkerd.io, kind: EgressNetwork, name: closed}
  hostnames: [api.example.com]
  rules: [{backendRefs: [{group: policy.linkerd.io, kind: EgressNetwork, name: closed}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: blocked, namespace: linkerd-egress}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: EgressNetwork, name: open, port: 443}]
  hostnames: [ads.example.com]
  rules: [{backendRefs: [{group: policy.linkerd.io, kind: EgressNetwork, name: closed}]}]
---
# A consumer route: other namespaces are still denied on this port.
apiVersion: policy.linkerd.io/v1beta3
kind: HTTPRoute
metadata: {name: news, namespace: web}
spec:
  parentRefs: [{kind: EgressNetwork, namespace: linkerd-egress, name: closed, port: 80}]
  rules: [{matches: [{path: {value: /news}}]}]
---
# No waypoint.
apiVersion: policy.linkerd.io/v1alpha1
kind: EgressNetwork
metadata: {name: own, namespace: shop}
spec: {trafficPolicy: Deny, networks: [{cidr: 192.0.2.0/24}, {cidr: 10.0.0.0/7}]}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: TCPRoute
metadata: {name: db, namespace: shop}
spec:
  parentRefs: [{group: policy.linkerd.io, kind: EgressNetwork, name: own, port: 5432}]
  rules: [{backendRefs: [{group: policy.linkerd.io, kind: EgressNetwork, name: own}]}]
---
apiVersion: policy.linkerd.io/v1alpha1
kind: EgressNetwork
metadata: {name: misspelt, namespace: shop}
spec: {trafficPolicy: allow, networks: [{cidr: 203.0.113.7}]}
