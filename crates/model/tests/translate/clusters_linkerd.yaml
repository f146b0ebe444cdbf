# Linkerd's forms. web is exported and federated here and in West, and its policy applies under each name. db is exported by
# east, but a real Service has the name db-east.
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
metadata: {name: web, namespace: shop, labels: {mirror.linkerd.io/exported: 'true', mirror.linkerd.io/federated: member, istio.io/use-waypoint: waypoint}}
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
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: read, namespace: shop}
spec: {targetRefs: [{kind: Service, group: '', name: web}], rules: [{to: [{operation: {methods: [GET]}}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: split, namespace: shop}
spec: {parentRefs: [{kind: Service, group: '', name: web}], rules: [{backendRefs: [{name: web-west, port: 80}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: db-east, namespace: shop, labels: {mirror.linkerd.io/exported: 'yes'}}
spec:
  clusterIP: 10.96.0.2
  selector: {app: db-east}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: files, namespace: shop, labels: {mirror.linkerd.io/federated: member}}
spec:
  clusterIP: 10.96.0.3
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: files, namespace: shop, labels: {kubernetes.io/service-name: files}}
addressType: IPv4
ports: [{name: http, port: 9000}]
endpoints: [{addresses: [192.0.2.9]}]
# cluster: West
---
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: two}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: eastwest, namespace: istio-system, labels: {topology.istio.io/network: two}}
spec: {gatewayClassName: istio-east-west, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 192.0.2.2}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {mirror.linkerd.io/exported: 'true', mirror.linkerd.io/federated: member}}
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
# cluster: east
---
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: one}}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {mirror.linkerd.io/federated: member}}
spec:
  clusterIP: 10.97.0.1
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: web-0, namespace: shop, uid: web-0, labels: {app: web}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: web, containers: [{name: app}]}
status: {podIP: 10.2.0.1, conditions: [{type: Ready, status: 'True'}]}
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop, labels: {mirror.linkerd.io/exported: remote-discovery}}
spec:
  clusterIP: 10.97.0.2
  selector: {app: db}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Pod
metadata: {name: db-0, namespace: shop, uid: db-0, labels: {app: db}, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, serviceAccountName: db, containers: [{name: app}]}
status: {podIP: 10.2.0.2, conditions: [{type: Ready, status: 'True'}]}
