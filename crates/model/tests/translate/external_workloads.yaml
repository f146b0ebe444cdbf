# linkerd: on
# An ExternalWorkload as an endpoint of a Service, a Server that makes its port opaque, and a workload without a valid address.
apiVersion: workload.linkerd.io/v1beta1
kind: ExternalWorkload
metadata: {name: vm, namespace: shop, labels: {app: db}}
spec:
  meshTLS: {identity: "spiffe://root.example/vm", serverName: vm.example}
  workloadIPs: [{ip: 192.0.2.1}]
  ports: [{name: sql, port: 7000}]
---
apiVersion: workload.linkerd.io/v1beta1
kind: ExternalWorkload
metadata: {name: nowhere, namespace: shop, labels: {app: db}}
spec:
  meshTLS: {identity: "spiffe://root.example/nowhere", serverName: nowhere.example}
  workloadIPs: [{ip: vm}]
---
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop}
spec: {clusterIP: 10.96.0.1, selector: {app: db}, ports: [{port: 80, targetPort: sql}]}
---
apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {name: sql, namespace: shop}
spec: {externalWorkloadSelector: {matchLabels: {app: db}}, port: sql, proxyProtocol: opaque}
