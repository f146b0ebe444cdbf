{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}

{{- /* The argument is the settings. */ -}}
{{- define "culvert.pullSecrets" -}}
{{- with .pullSecrets }}
      imagePullSecrets:
      {{- range . }}
      - {name: {{ quote . }}}
      {{- end }}
{{- end }}
{{- end }}

{{- /* The argument is the workload's `tolerations`. Without any, it runs on every node. */ -}}
{{- define "culvert.daemonSetTolerations" -}}
{{- with . }}
      tolerations: {{ toJson . }}
{{- else }}
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
{{- end }}
{{- end }}

{{- /* The arguments are a DaemonSet's `updateStrategy` and the defaults of its `rollingUpdate`. */ -}}
{{- define "culvert.updateStrategy" -}}
{{- if eq (toString (first .).type) "OnDelete" }}
  updateStrategy: {type: OnDelete}
{{- else }}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {{ mergeOverwrite (last .) ((first .).rollingUpdate | default dict) | toJson }}
{{- end }}
{{- end }}
