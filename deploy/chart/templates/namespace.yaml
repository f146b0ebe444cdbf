{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- /* The Namespace of deploy/base is no part of the chart: Helm keeps its records there, so it has to be there first, with
the labels that --create-namespace does not give; and it outlives the chart, for the authority's Secret is in it. */ -}}
{{- if ne .Release.Namespace "istio-system" }}
{{- fail (printf "--namespace %s: the mesh's names are made for istio-system; kubectl apply -f deploy/base/namespace.yaml, then --namespace istio-system" .Release.Namespace) }}
{{- end }}
{{- /* `helm template` prints no notes, so the warnings are comments as well. */ -}}
{{- include "culvert.warnings" . | replace "WARNING" "# WARNING" }}
