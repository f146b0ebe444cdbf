{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- /* The chart omits the Namespace of deploy/base. Helm stores its release records there, so it must exist first, with
labels that --create-namespace does not set. It must also outlive the release, because it holds the CA's Secret. */ -}}
{{- if ne .Release.Namespace "istio-system" }}
{{- fail (printf "--namespace %s: the chart supports only istio-system; run kubectl apply -f deploy/base/namespace.yaml, then use --namespace istio-system" .Release.Namespace) }}
{{- end }}
{{- /* `helm template` prints no notes, so the warnings are comments as well. */ -}}
{{- include "culvert.warnings" . | replace "WARNING" "# WARNING" }}
