# A global ServiceEntry gets the pod of near, on this network, and the machine of far, on another. The entry of odd lacks a host,
# and the entry "own" is not global here.
---
{apiVersion: v1, kind: Namespace, metadata: {name: istio-system, labels: {topology.istio.io/network: one}}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: web.v1, namespace: shop, labels: {istio.io/global: 'true'}}
spec:
  hosts: [web.global]
  addresses: [192.0.2.1]
  resolution: STATIC
  ports: [{name: http, number: 80, protocol: HTTP, targetPort: 8080}]
  workloadSelector: {labels: {app: web}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: own, namespace: shop}
spec: {hosts: [own.global], addresses: [192.0.2.2], resolution: STATIC, ports: [{name: http, number: 80, protocol: HTTP}], workloadSelector: {labels: {app: web}}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: listed, namespace: shop, labels: {istio.io/global: 'true'}}
spec: {hosts: [listed.global], addresses: [192.0.2.3], ports: [{name: http, number: 80, protocol: HTTP}]}
# cluster: near
---
{apiVersion: v1, kind: Namespace, metadata: {name: istio-system, labels: {topology.istio.io/network: one}}}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {serviceAccountName: web, containers: [{name: app, ports: [{name: http, containerPort: 9090}]}]}
status: {podIP: 10.1.0.1, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: web.v1, namespace: shop, labels: {istio.io/global: 'true'}}
spec: {hosts: [web.global, near.global], resolution: STATIC, ports: [{name: http, number: 80, protocol: HTTP, targetPort: 8080}], workloadSelector: {labels: {app: web}}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: own, namespace: shop, labels: {istio.io/global: 'true'}}
spec: {hosts: [own.global], resolution: STATIC, ports: [{name: http, number: 80, protocol: HTTP}], workloadSelector: {labels: {app: web}}}
# cluster: far
---
{apiVersion: v1, kind: Namespace, metadata: {name: istio-system, labels: {topology.istio.io/network: two}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: eastwest, namespace: istio-system, labels: {topology.istio.io/network: two}}
spec: {gatewayClassName: istio-east-west, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 198.51.100.1}]}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: machine, namespace: shop, annotations: {ambient.istio.io/redirection: enabled}}
spec: {address: 10.2.0.1, serviceAccount: machine, labels: {app: web}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: web.v1, namespace: shop, labels: {istio.io/global: 'true'}}
spec: {hosts: [web.global], resolution: STATIC, ports: [{name: http, number: 80, protocol: HTTP, targetPort: 8080}], workloadSelector: {labels: {app: web}}}
# cluster: odd
---
{apiVersion: v1, kind: Namespace, metadata: {name: istio-system, labels: {topology.istio.io/network: one}}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: web.v1, namespace: shop, labels: {istio.io/global: 'true'}}
spec: {hosts: [other.global], resolution: STATIC, ports: [{name: http, number: 80, protocol: HTTP}], workloadSelector: {labels: {app: web}}}
