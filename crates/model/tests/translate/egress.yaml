# REGISTRY_ONLY audits every pod, and a namespace's label can deny.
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
