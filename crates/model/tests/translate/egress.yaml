# REGISTRY_ONLY denies for every pod, and a namespace's label can be stricter. Each pod gets the ranges of Services.
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: "outboundTrafficPolicy: {mode: REGISTRY_ONLY}"
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/dataplane-mode: ambient, culvert.io/egress: deny}}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, annotations: {ambient.istio.io/redirection: enabled}}
spec: {containers: [{name: web}]}
status: {phase: Running, podIP: 10.77.1.1}
---
apiVersion: v1
kind: Pod
metadata: {name: ledger, namespace: bank, annotations: {ambient.istio.io/redirection: enabled}}
spec: {containers: [{name: ledger}]}
status: {phase: Running, podIP: 10.77.1.2}
---
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: kubernetes}
spec: {cidrs: [10.96.0.0/16, "fd96::/108"]}
