# A remote pod that backs no shared Service has its cluster's waypoint for workloads, unless it opts out. The pods come first, so they
# must be listed again.
---
apiVersion: v1
kind: Namespace
metadata: {name: shop}
# cluster: west
---
apiVersion: v1
kind: Pod
metadata: {name: guarded, namespace: shop, uid: guarded, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, containers: [{name: app}]}
status: {podIP: 10.2.0.1}
---
apiVersion: v1
kind: Pod
metadata: {name: direct, namespace: shop, uid: direct, labels: {istio.io/use-waypoint: none}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, containers: [{name: app}]}
status: {podIP: 10.2.0.2}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: waypoint}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: shop, labels: {istio.io/waypoint-for: all}}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: waypoint.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Pod
metadata:
  name: waypoint
  namespace: shop
  uid: waypoint
  labels: {gateway.networking.k8s.io/gateway-name: waypoint, gateway.istio.io/managed: istio.io-mesh-controller}
spec: {nodeName: node, serviceAccountName: waypoint, containers: [{name: istio-proxy}]}
status: {podIP: 10.2.0.9, conditions: [{type: Ready, status: "True"}]}
