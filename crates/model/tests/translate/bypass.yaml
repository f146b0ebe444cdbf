# Pods that deny traffic that bypasses their waypoint, configured on the pod, service, namespace
# or mesh. Covers one waypoint, two, a missing one, and pods that would otherwise be unreachable.
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, annotations: {culvert.io/require-waypoint: "true"}}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, annotations: {culvert.io/require-waypoint: "false"}}
---
apiVersion: v1
kind: Namespace
metadata: {name: other, labels: {istio.io/use-waypoint: wp}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop, labels: {istio.io/waypoint-for: all}}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: wp.shop.svc.cluster.local}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: canary, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: canary.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Pod
metadata: {name: wp-1, namespace: shop, labels: {gateway.networking.k8s.io/gateway-name: wp}}
spec: {serviceAccountName: wp-old, containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.1}
---
apiVersion: v1
kind: Pod
metadata: {name: wp-2, namespace: shop, labels: {gateway.networking.k8s.io/gateway-name: wp}}
spec: {serviceAccountName: wp-new, containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.2}
---
# A terminated pod: its service account no longer counts.
apiVersion: v1
kind: Pod
metadata: {name: wp-0, namespace: shop, labels: {gateway.networking.k8s.io/gateway-name: wp}}
spec: {serviceAccountName: wp-oldest, containers: [{name: c}]}
status: {phase: Succeeded, podIP: 10.77.1.3}
---
apiVersion: v1
kind: Pod
metadata: {name: canary-1, namespace: shop, labels: {gateway.networking.k8s.io/gateway-name: canary}}
spec: {serviceAccountName: canary, containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.4}
---
apiVersion: v1
kind: Pod
metadata:
  name: closed-by-itself
  namespace: shop
  labels: {istio.io/use-waypoint: wp}
  annotations: {culvert.io/require-waypoint: "true"}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.5}
---
apiVersion: v1
kind: Pod
metadata: {name: open-by-its-namespace, namespace: shop, labels: {istio.io/use-waypoint: wp}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.6}
---
apiVersion: v1
kind: Service
metadata:
  name: shared
  namespace: shop
  labels: {istio.io/use-waypoint: wp, istio.io/use-waypoint-canary: canary}
  annotations: {culvert.io/require-waypoint: "true", istio.io/use-waypoint-canary-weight: "10"}
spec: {clusterIP: 10.96.0.1, selector: {app: shared}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: closed-by-its-service, namespace: shop, labels: {app: shared}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.7}
---
apiVersion: v1
kind: Pod
metadata: {name: without-a-waypoint, namespace: shop, annotations: {culvert.io/require-waypoint: "true"}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.8}
---
apiVersion: v1
kind: Pod
metadata: {name: closed-by-the-mesh-and-waypoint-missing, namespace: other, labels: {istio.io/use-waypoint: wp}}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.9}
