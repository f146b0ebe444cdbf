{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- if (.Values.podMonitor).enabled }}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- $managed := "gateway.istio.io/managed" }}
{{- /* For each role: the name of the port, a label of the pods, and its values. */}}
{{- $roles := dict
  "control-plane" (list "http" "app" (list "istiod"))
  "node-agent" (list "metrics" "k8s-app" (list (print "istio-cni-node" $settings.suffix)))
  "ztunnel" (list "ztunnel-stats" "app" (list (print "ztunnel" $settings.suffix)))
  "waypoint" (list "metrics" $managed (list "istio.io-mesh-controller"))
  "gateway" (list "metrics" $managed (list "istio.io-gateway-controller" "istio.io-eastwest-controller"))
}}
{{- if $settings.ipam.enabled }}
{{- $roles = set $roles "ipam-agent" (list "metrics" "app" (list "ipam-agent")) }}
{{- $roles = set $roles "ipam" (list "admin" "app" (list "ipam-bgp" "ipam-l2" "ipam-operator")) }}
{{- end }}
{{- range $role, $pods := $roles }}
{{- $isGateway := eq (index $pods 1) $managed }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: culvert-{{ $role }}
  namespace: istio-system
  labels: {{ $.Values.podMonitor.labels | default dict | toJson }}
spec:
  {{- if $isGateway }}
  namespaceSelector: {any: true}
  {{- end }}
  selector:
    matchExpressions: [{key: {{ index $pods 1 }}, operator: In, values: {{ last $pods | toJson }}}]
  podMetricsEndpoints:
  - port: {{ first $pods }}
    path: {{ ternary "/stats/prometheus" "/metrics" $isGateway }}
    {{- with $.Values.podMonitor.interval }}
    interval: {{ . }}
    {{- end }}
    # The labels that the alerts and the dashboard of deploy/monitoring use.
    relabelings:
    - {targetLabel: job, replacement: culvert}
    - {targetLabel: role, replacement: {{ $role }}}
    - {targetLabel: node, sourceLabels: [__meta_kubernetes_pod_node_name]}
    - {targetLabel: app, sourceLabels: [__meta_kubernetes_pod_label_app]}
    - {targetLabel: gateway, sourceLabels: [__meta_kubernetes_pod_label_gateway_networking_k8s_io_gateway_name]}
{{- end }}
{{- end }}
