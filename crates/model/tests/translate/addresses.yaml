# Ownership of an address that several objects claim, and ServiceEntry visibility.
apiVersion: v1
kind: Service
metadata: {name: app, namespace: shop}
spec: {clusterIP: 10.96.0.40, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop}
spec: {containers: [{name: app}]}
status: {phase: Running, podIP: 10.1.0.5}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: takes-assigned, namespace: acme, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {hosts: [takes-assigned.example.com], addresses: [10.96.0.40, 10.1.0.5, 192.0.2.9]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: range, namespace: acme, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {hosts: [range.example.com], addresses: [10.0.0.0/8, 172.16.0.0/12]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: alias, namespace: shop, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {hosts: [alias.example.com], addresses: [10.96.0.40]}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: at-cluster-ip, namespace: acme, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {address: 10.96.0.40}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: at-mapped-pod, namespace: acme, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {address: "::ffff:10.1.0.5"}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: machine, namespace: shop, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {address: 192.0.2.1}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: takes-machine, namespace: acme, creationTimestamp: "2026-01-02T00:00:00Z"}
spec: {hosts: [takes-machine.example.com], addresses: [192.0.2.1]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: partner, namespace: shop, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {hosts: [partner.example.com], addresses: [192.0.2.2]}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: takes-partner, namespace: acme, creationTimestamp: "2026-01-02T00:00:00Z"}
spec: {address: 192.0.2.2}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: shares-partner, namespace: acme, creationTimestamp: "2026-01-02T00:00:00Z"}
spec: {hosts: [shares-partner.example.com], addresses: [192.0.2.2]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: private, namespace: acme, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {hosts: [private.example.com], addresses: [192.0.2.3], exportTo: ["."]}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: beside-private, namespace: shop, creationTimestamp: "2026-01-02T00:00:00Z"}
spec: {address: 192.0.2.3}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: listed, namespace: acme, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {hosts: [listed.example.com], exportTo: [shop, "a/b"]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: hidden, namespace: acme, creationTimestamp: "2026-01-01T00:00:00Z"}
spec: {hosts: [hidden.example.com], exportTo: ["~"]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: misspelt, namespace: acme}
spec: {hosts: [misspelt.example.com], exportto: ["."]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data: {mesh: "serviceEntryVisibility: {defaultVisibility: PUBLIC}"}
