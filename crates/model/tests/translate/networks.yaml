# Two networks: gateways into the remote one, its workloads, and the identities that services list for them.
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: net1}}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
# A remote gateway, declared locally. No controller writes its status.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: to-net2
  namespace: istio-system
  labels: {topology.istio.io/network: net2}
  annotations: {gateway.istio.io/service-account: istio-eastwestgateway}
spec:
  gatewayClassName: istio-remote
  addresses: [{type: IPAddress, value: 192.0.2.10}, {type: IPAddress, value: "2001:db8::10"}]
  listeners:
  - {name: cross-network, port: 15009, protocol: HBONE, tls: {mode: Terminate, options: {gateway.istio.io/tls-terminate-mode: ISTIO_MUTUAL}}}
---
# A second gateway into the same network that shares an address. The shared address becomes one workload.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: to-net2-too, namespace: istio-system, labels: {topology.istio.io/network: net2}}
spec:
  gatewayClassName: istio-remote
  addresses: [{value: 192.0.2.10}, {type: Hostname, value: gw.example.com}]
  listeners: [{name: cross-network, port: 15009, protocol: HBONE}]
---
# The gateway into the local network: it is published, but no local workload references it.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: eastwest, namespace: istio-system, labels: {topology.istio.io/network: net1}}
spec:
  gatewayClassName: istio-east-west
  listeners: [{name: mesh, port: 15008, protocol: HBONE, tls: {mode: Terminate}}]
status: {addresses: [{type: IPAddress, value: 192.0.2.1}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: forgotten, namespace: istio-system}
spec:
  gatewayClassName: istio-remote
  addresses: [{value: 192.0.2.99}]
  listeners: [{name: cross-network, port: 15008, protocol: HBONE}]
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop}
spec:
  clusterIP: 10.96.0.2
  selector: {app: cart}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: cart-here, namespace: shop, labels: {app: cart}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: n1, serviceAccountName: cart, containers: []}
status: {phase: Running, podIP: 10.0.0.1, conditions: [{type: Ready, status: "True"}]}
---
# On the remote network, without a locally routable address.
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: cart-there, namespace: shop, labels: {app: cart}}
spec: {network: net2, serviceAccount: cart-far, weight: 2}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: cart-nobody, namespace: shop, labels: {app: cart}}
spec: {network: net2}
---
# On the local network, so it adds no identity to the service.
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: cart-vm, namespace: shop, labels: {app: cart}}
spec: {address: 10.0.0.9, network: net1, serviceAccount: vm}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: lost, namespace: shop}
spec: {network: net3}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: pay, namespace: shop}
spec:
  hosts: [pay.example.com]
  addresses: [192.0.2.20]
  resolution: STATIC
  location: MESH_INTERNAL
  ports: [{number: 443, name: tls, protocol: TLS}]
  subjectAltNames: ["spiffe://cluster.local/ns/shop/sa/pay", "spiffe://cluster.local/ns/shop/sa/pay-old"]
  endpoints:
  - {address: 203.0.113.1, serviceAccount: pay-here}
  - {network: net2, serviceAccount: pay}
  - {address: 203.0.113.2, network: net2, serviceAccount: pay-far}
  - {network: net4}
