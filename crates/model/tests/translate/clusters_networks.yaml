# Clusters on other networks, with the same pod range. west has two gateways and a waypoint for vault; north has no gateway.
# serviceScopeConfigs makes all Services of shop global.
---
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: one}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: eastwest, namespace: istio-system, labels: {topology.istio.io/network: one}}
spec: {gatewayClassName: istio-east-west, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 192.0.2.1}]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    serviceScopeConfigs:
    - {scope: GLOBAL, namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: shop}}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {}}
spec:
  clusterIP: 10.96.0.1
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: web-0, namespace: shop, uid: web-0, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.1.0.1, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Service
metadata: {name: vault, namespace: shop, labels: {}}
spec:
  clusterIP: 10.96.0.2
  selector: {app: vault}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: gateway-0, namespace: shop, uid: gateway-0, labels: {app: gateway, gateway.istio.io/managed: istio.io-eastwest-controller}}
spec: {nodeName: node, serviceAccountName: gateway, containers: [{name: app}]}
status: {podIP: 10.1.0.9, conditions: [{type: Ready, status: 'True'}]}
# cluster: west
---
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: two}}
---
apiVersion: v1
kind: Node
metadata: {name: node, labels: {topology.kubernetes.io/region: eu, topology.kubernetes.io/zone: eu-1}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: eastwest, namespace: istio-system, labels: {topology.istio.io/network: two}}
spec: {gatewayClassName: istio-east-west, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 192.0.2.2}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: second, namespace: istio-system, labels: {topology.istio.io/network: two}}
spec: {gatewayClassName: istio-east-west, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 192.0.2.3}]}
---
# Not a gateway of the network: the operator does not list its namespace.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: eastwest, namespace: acme, labels: {topology.istio.io/network: two}}
spec: {gatewayClassName: istio-east-west, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 192.0.2.66}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: waypoint.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {}}
spec:
  clusterIP: 10.96.0.2
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: web-0, namespace: shop, uid: web-0, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.1.0.1, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-1, namespace: shop, uid: web-1, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.1.0.2, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-2, namespace: shop, uid: web-2, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.1.0.3, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-3, namespace: shop, uid: web-3, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.1.0.4, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-starting, namespace: shop, uid: web-starting, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web-next, containers: [{name: app}]}
status: {podIP: 10.1.0.5, conditions: [{type: Ready, status: 'False'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-plain, namespace: shop, uid: web-plain, labels: {app: web}}
spec: {nodeName: node, serviceAccountName: plain, containers: [{name: app}]}
status: {podIP: 10.1.0.6, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Service
metadata: {name: vault, namespace: shop, labels: {istio.io/use-waypoint: waypoint}}
spec:
  clusterIP: 10.96.0.1
  selector: {app: vault}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: vault-0, namespace: shop, uid: vault-0, labels: {app: vault}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: vault, containers: [{name: app}]}
status: {podIP: 10.1.0.7, conditions: [{type: Ready, status: 'True'}]}
# cluster: north
---
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: three}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {}}
spec:
  clusterIP: 10.96.0.1
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: web-0, namespace: shop, uid: web-0, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.1.0.1, conditions: [{type: Ready, status: 'True'}]}
