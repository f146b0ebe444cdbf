# Two clusters on one network. web is global in both, and the remote lacks one of its ports; cart is global only there;
# db is global only here; stock exists only there. The remote web-1 has the address of a local pod.
---
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: one}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: waypoint.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {istio.io/global: 'true', istio.io/use-waypoint: waypoint}}
spec:
  clusterIP: 10.96.0.1
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: tcp, port: 81}]
  trafficDistribution: PreferClose
---
apiVersion: v1
kind: Pod
metadata: {name: web-0, namespace: shop, uid: web-0, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.1.0.1, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: web, namespace: shop}
spec: {host: web, subsets: [{name: v2, labels: {version: v2}}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: web, namespace: shop}
spec: {hosts: [web], http: [{route: [{destination: {host: web, subset: v2}}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop, labels: {}}
spec:
  clusterIP: 10.96.0.2
  selector: {app: cart}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop, labels: {istio.io/global: 'true'}}
spec:
  clusterIP: 10.96.0.3
  selector: {app: db}
  ports: [{name: http, port: 80, targetPort: 8080}]
  internalTrafficPolicy: Local
# cluster: east
---
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: one}}
---
apiVersion: v1
kind: Node
metadata: {name: node, labels: {topology.kubernetes.io/region: eu, topology.kubernetes.io/zone: eu-1}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: Hostname, value: waypoint.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {istio.io/global: 'true'}}
spec:
  clusterIP: 10.97.0.1
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: web-0, namespace: shop, uid: web-0, labels: {app: web, version: v2}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.2.0.1, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web-1, namespace: shop, uid: web-1, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.1.0.1, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: web-vm, namespace: shop}
spec: {address: 10.2.0.9, labels: {app: web}, serviceAccount: web, weight: 3}
---
apiVersion: v1
kind: Service
metadata: {name: cart, namespace: shop, labels: {istio.io/global: 'true'}}
spec:
  clusterIP: 10.97.0.2
  selector: {app: cart}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: cart-0, namespace: shop, uid: cart-0, labels: {app: cart}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: cart, containers: [{name: app}]}
status: {podIP: 10.2.0.2, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop, labels: {}}
spec:
  clusterIP: 10.97.0.3
  selector: {app: db}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: db-0, namespace: shop, uid: db-0, labels: {app: db}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: db, containers: [{name: app}]}
status: {podIP: 10.2.0.3, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Service
metadata: {name: stock, namespace: shop, labels: {istio.io/global: 'true', istio.io/use-waypoint: waypoint}}
spec:
  clusterIP: 10.96.0.2
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: stock, namespace: shop, labels: {kubernetes.io/service-name: stock}}
addressType: IPv4
ports: [{name: http, port: 9000}]
endpoints: [{addresses: [192.0.2.1]}]
