# References to waypoints: by object and namespace, ready and not, admitted and not,
# for services and workloads, and a waypoint's own pods.
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: istio-waypoint}
spec: {controllerName: istio.io/mesh-controller}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/use-waypoint: waypoint}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE}]
status:
  addresses:
  - {type: IPAddress, value: 10.96.9.9}
  - {type: Hostname, value: waypoint.shop.svc.cluster.local}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: for-all
  namespace: infra
  labels: {istio.io/waypoint-for: all}
  annotations: {ambient.istio.io/waypoint-inbound-binding: PROXY/15088}
spec:
  gatewayClassName: istio-waypoint
  listeners:
  - name: mesh
    port: 15008
    protocol: HBONE
    allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {kubernetes.io/metadata.name: shop}}}}
status: {addresses: [{type: IPAddress, value: 10.96.9.8}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: not-ready, namespace: shop}
spec: {gatewayClassName: istio-waypoint}
---
apiVersion: v1
kind: Service
metadata: {name: inherits, namespace: shop, labels: {istio.io/ingress-use-waypoint: "true"}}
spec: {clusterIP: 10.96.0.1, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: refuses, namespace: shop, labels: {istio.io/use-waypoint: none}}
spec: {clusterIP: 10.96.0.2, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: waits, namespace: shop, labels: {istio.io/use-waypoint: not-ready}}
spec: {clusterIP: 10.96.0.3, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: elsewhere
  namespace: shop
  labels: {istio.io/use-waypoint: for-all, istio.io/use-waypoint-namespace: infra}
spec: {clusterIP: 10.96.0.4, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: not-admitted
  namespace: other
  labels: {istio.io/use-waypoint: for-all, istio.io/use-waypoint-namespace: infra}
spec: {clusterIP: 10.96.0.5, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: waypoint, namespace: shop, labels: {gateway.istio.io/managed: istio.io-mesh-controller}}
spec: {clusterIP: 10.96.9.9, ports: [{port: 15008}]}
---
apiVersion: v1
kind: Pod
metadata: {name: inherits-a-service-waypoint, namespace: shop}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.1}
---
apiVersion: v1
kind: Pod
metadata:
  name: chooses
  namespace: shop
  labels: {istio.io/use-waypoint: for-all, istio.io/use-waypoint-namespace: infra}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.2}
---
apiVersion: v1
kind: Pod
metadata: {name: for-all-1, namespace: infra, labels: {gateway.networking.k8s.io/gateway-name: for-all}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.3}
