# Pods in every state that matters: captured, native, pending, ended, hostNetwork,
# named ports, owners, localities, dual stack, a bad address.
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: east}}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: Node
metadata:
  name: node-a
  labels:
    topology.kubernetes.io/region: r1
    topology.kubernetes.io/zone: z1
    topology.istio.io/subzone: s1
---
apiVersion: v1
kind: Pod
metadata:
  name: web-7d9f-abcde
  generateName: web-7d9f-
  namespace: shop
  uid: 11111111-1111-1111-1111-111111111111
  labels: {app: web, version: v1, pod-template-hash: 7d9f}
  annotations: {ambient.istio.io/redirection: enabled}
  ownerReferences: [{apiVersion: apps/v1, kind: ReplicaSet, name: web-7d9f, uid: r, controller: true}]
spec:
  nodeName: node-a
  serviceAccountName: web
  containers:
  - name: web
    ports: [{name: http, containerPort: 8080}, {name: dns, containerPort: 53, protocol: UDP}]
status:
  phase: Running
  podIPs: [{ip: 10.77.1.2}, {ip: "fd77::1:2"}]
  conditions: [{type: Ready, status: "True"}]
---
apiVersion: v1
kind: Pod
metadata: {name: web-unready, namespace: shop, labels: {app: web}}
spec: {nodeName: node-b, containers: [{name: web}]}
status:
  phase: Running
  podIP: 10.77.2.2
  conditions: [{type: Ready, status: "False"}]
---
apiVersion: v1
kind: Pod
metadata:
  name: pending-with-address
  namespace: shop
  annotations: {ambient.istio.io/redirection: pending}
spec: {nodeName: node-a, containers: [{name: c}]}
status: {phase: Pending, podIP: 10.77.1.3}
---
apiVersion: v1
kind: Pod
metadata: {name: no-address-yet, namespace: shop}
spec: {containers: [{name: c}]}
status: {phase: Pending}
---
apiVersion: v1
kind: Pod
metadata: {name: done, namespace: shop}
spec: {containers: [{name: c}]}
status: {phase: Succeeded, podIP: 10.77.1.4}
---
apiVersion: v1
kind: Pod
metadata: {name: bad-address, namespace: shop}
spec: {containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.400}
---
apiVersion: v1
kind: Pod
metadata: {name: on-the-host, namespace: shop}
spec: {nodeName: node-a, hostNetwork: true, containers: [{name: c}]}
status: {phase: Running, podIP: 192.168.0.1}
---
apiVersion: v1
kind: Pod
metadata: {name: sidecar, namespace: shop, labels: {networking.istio.io/tunnel: http}}
spec: {nodeName: node-a, serviceAccountName: side, containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.5, conditions: [{type: Ready, status: "True"}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop}
spec:
  selector: {app: web}
  clusterIP: 10.96.0.10
  ports:
  - {name: http, port: 80, targetPort: http}
  - {name: grpc-api, port: 81, targetPort: 9000}
---
# A static pod: agents identify it by the UID from the API server, not by the kubelet's.
apiVersion: v1
kind: Pod
metadata:
  name: static-node-a
  namespace: shop
  uid: 22222222-2222-2222-2222-222222222222
  annotations:
    kubernetes.io/config.mirror: 0f3a9c1e7d424b8e9f00a1b2c3d4e5f6
    kubernetes.io/config.hash: 0f3a9c1e7d424b8e9f00a1b2c3d4e5f6
spec: {nodeName: node-a, containers: [{name: c}]}
status: {phase: Running, podIP: 10.77.1.6}
