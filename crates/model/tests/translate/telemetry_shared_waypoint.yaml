# At another namespace's waypoint, a Telemetry cannot set the tags that name a namespace. No Telemetry can set `le`.
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {namespaces: {from: All}}}]
status: {addresses: [{type: Hostname, value: waypoint.shop.svc.cluster.local}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: acme, labels: {istio.io/use-waypoint: waypoint, istio.io/use-waypoint-namespace: shop}}
spec: {clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: tags, namespace: acme}
spec:
  metrics:
  - providers: [{name: prometheus}]
    overrides:
    - tagOverrides: {le: {value: "'x'"}, destination_service_namespace: {value: "'shop'"}, team: {value: "'acme'"}}
