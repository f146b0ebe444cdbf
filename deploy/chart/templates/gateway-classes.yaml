{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- range $class, $patches := .Values.gatewayClasses }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: culvert-gatewayclass-{{ $class }}
  namespace: istio-system
  labels: {app: istiod, gateway.istio.io/defaults-for-class: {{ quote $class }}}
data:
  {{- range $kind, $patch := $patches }}
  {{ $kind }}: {{ toJson $patch | toJson }}
  {{- end }}
{{- end }}
