# A remote pod and an older remote machine keep their addresses against local entries, also in a namespace that is not discovered here.
# A newer remote machine loses its address.
---
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data: {mesh: "{discoverySelectors: [{matchLabels: {team: acme}}], serviceEntryVisibility: {defaultVisibility: PUBLIC}}"}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: Namespace
metadata: {name: acme, labels: {team: acme}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: claim, namespace: acme, creationTimestamp: "2024-01-02T00:00:00Z"}
spec: {hosts: [claim.example], addresses: [10.2.0.1, 10.2.0.2, 10.2.0.3], ports: [{name: http, number: 80}]}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: claim, namespace: acme, creationTimestamp: "2024-01-01T00:00:00Z"}
spec: {address: 10.2.0.1}
# cluster: west
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, uid: web, annotations: {ambient.istio.io/redirection: enabled}}
spec: {nodeName: node, containers: [{name: app}]}
status: {podIP: 10.2.0.1}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: older, namespace: shop, creationTimestamp: "2024-01-01T00:00:00Z", annotations: {ambient.istio.io/redirection: enabled}}
spec: {address: 10.2.0.2}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: newer, namespace: shop, creationTimestamp: "2024-01-03T00:00:00Z", annotations: {ambient.istio.io/redirection: enabled}}
spec: {address: 10.2.0.3}
