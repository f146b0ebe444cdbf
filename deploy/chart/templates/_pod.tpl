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

{{- /* The arguments are the settings and a DaemonSet's `affinity`. A Fargate node runs no DaemonSets, so a pod for it would stay
pending and hold up every rollout. */ -}}
{{- define "culvert.daemonSetAffinity" -}}
{{- if last . }}
      affinity: {{ toJson (last .) }}
{{- else if (first .).eks }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions: [{key: eks.amazonaws.com/compute-type, operator: NotIn, values: [fargate]}]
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
