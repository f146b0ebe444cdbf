# A gateway with UDP listeners, one of them on the port of a TCP listener. Of two routes for a listener, the older one wins. One pod
# of the backend takes UDP in tunnels, and one is draining.
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gate, namespace: edge}
spec:
  gatewayClassName: istio
  listeners:
  - {name: dns, port: 53, protocol: UDP}
  - {name: dns-tcp, port: 53, protocol: TCP}
  - {name: sip, port: 5060, protocol: UDP, allowedRoutes: {namespaces: {from: All}}}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: UDPRoute
metadata: {name: dns, namespace: edge, creationTimestamp: '2026-01-01T00:00:00Z'}
spec: {parentRefs: [{name: gate, sectionName: dns}], rules: [{backendRefs: [{name: dns, port: 53, weight: 3}, {name: missing, port: 53}]}]}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: UDPRoute
metadata: {name: newer, namespace: edge, creationTimestamp: '2026-02-01T00:00:00Z'}
spec: {parentRefs: [{name: gate, sectionName: dns}], rules: [{backendRefs: [{name: dns, port: 8053}]}]}
---
# It has no ReferenceGrant.
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: UDPRoute
metadata: {name: sip, namespace: shop}
spec: {parentRefs: [{name: gate, namespace: edge, sectionName: sip}], rules: [{backendRefs: [{name: dns, namespace: edge, port: 53}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: dns, namespace: edge}
spec:
  clusterIP: 10.96.0.53
  selector: {app: dns}
  ports: [{name: udp, protocol: UDP, port: 53, targetPort: dns}, {name: tcp, port: 8053}]
status: {loadBalancer: {ingress: [{ip: 192.0.2.1}, {ip: 192.0.2.2, ipMode: Proxy}]}}
---
apiVersion: v1
kind: Pod
metadata: {name: dns-0, namespace: edge, uid: dns-0, labels: {app: dns}, annotations: {ambient.istio.io/redirection: enabled, culvert.io/udp-redirection: enabled}}
spec: {nodeName: node, containers: [{name: app, ports: [{name: dns, protocol: UDP, containerPort: 5353}]}]}
status: {podIP: 10.1.0.1, conditions: [{type: Ready, status: 'True'}]}
---
# Outside the mesh, the annotation means nothing.
apiVersion: v1
kind: Pod
metadata: {name: dns-1, namespace: edge, uid: dns-1, deletionTimestamp: '2026-01-01T00:00:00Z', labels: {app: dns}, annotations: {culvert.io/udp-redirection: enabled}}
spec: {nodeName: node, containers: [{name: app, ports: [{name: dns, protocol: UDP, containerPort: 5353}]}]}
status: {podIP: 10.1.0.2, conditions: [{type: Ready, status: 'True'}]}
