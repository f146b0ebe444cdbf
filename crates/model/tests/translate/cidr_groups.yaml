# cidr groups: on
# Policies for ztunnel and for a waypoint that refer to usable and unusable groups.
apiVersion: cilium.io/v2
kind: CiliumCIDRGroup
metadata: {name: office}
spec: {externalCIDRs: [192.0.2.0/24, "2001:db8::/32"]}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumCIDRGroup
metadata: {name: guests}
spec: {externalCIDRs: [192.0.2.128/25]}
---
apiVersion: cilium.io/v2
kind: CiliumCIDRGroup
metadata: {name: broken}
spec: {externalCIDRs: [198.51.100.0/24, 198.51.100/24]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status: {addresses: [{type: IPAddress, value: 10.0.0.9}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: staff
  namespace: shop
  annotations: {culvert.io/source-cidr-groups: office, culvert.io/not-source-cidr-groups: guests}
spec:
  rules: [{to: [{operation: {ports: ["8080"]}}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: partners
  namespace: shop
  annotations: {culvert.io/source-cidr-groups: partners}
spec:
  rules: [{}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: admin-pages
  namespace: shop
  annotations: {culvert.io/not-source-cidr-groups: "office,broken"}
spec:
  action: DENY
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: wp}]
  rules: [{to: [{operation: {paths: [/admin]}}]}]
