{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
# The node proxy. It makes no requests to the API server, so its service account has no role.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ztunnel{{ $suffix }}
  namespace: istio-system
  labels: {app: ztunnel{{ $suffix }}}
# It uses only the projected token below, for the control plane.
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ztunnel{{ $suffix }}
  namespace: istio-system
  # Kiali recognizes ambient mode by the second label.
  labels: {app: ztunnel{{ $suffix }}, app.kubernetes.io/name: ztunnel}
spec:
  selector:
    matchLabels: {app: ztunnel{{ $suffix }}}
  # The new pod takes over the listeners, and becomes ready 5 s later. The old pod resumes if it fails before that, and is
  # otherwise terminated and moves its open connections. Do not add minReadySeconds, which can stall a rollout with maxSurge.
  {{- $rolling := (.Values.ztunnel.updateStrategy).rollingUpdate | default dict }}
  {{- if not (or (has (toString (dig "maxSurge" 1 $rolling)) (list "0" "0%")) (has (toString (dig "maxUnavailable" 0 $rolling)) (list "0" "0%"))) }}
  {{- fail "ztunnel.updateStrategy.rollingUpdate: Kubernetes takes only one of maxSurge and maxUnavailable. Set maxSurge, which keeps open connections, or add maxSurge=0" }}
  {{- end }}
  {{- include "culvert.updateStrategy" (list .Values.ztunnel.updateStrategy (dict "maxSurge" 1 "maxUnavailable" 0)) }}
  template:
    metadata:
      labels:
        app: ztunnel{{ $suffix }}
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
        {{- range $key, $value := .Values.ztunnel.podLabels }}
        {{ toJson $key }}: {{ toJson $value }}
        {{- end }}
      annotations: {{ mergeOverwrite (dict "prometheus.io/scrape" "true" "prometheus.io/port" "15020") (.Values.ztunnel.podAnnotations | default dict) | toJson }}
    spec:
      serviceAccountName: ztunnel{{ $suffix }}
      priorityClassName: {{ .Values.ztunnel.priorityClassName | default "system-node-critical" | quote }}
      {{- with .Values.ztunnel.dnsPolicy }}
      dnsPolicy: {{ . }}
      {{- end }}
      {{- with .Values.ztunnel.dnsConfig }}
      dnsConfig: {{ toJson . }}
      {{- end }}
      # The time to move open connections to the new pod, and to drain those that cannot move.
      terminationGracePeriodSeconds: {{ .Values.ztunnel.gracePeriodSeconds }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (.Values.ztunnel.nodeSelector | default dict) | toJson }}
      {{- if $settings.labelledNodes }}
      {{- if .Values.ztunnel.affinity }}{{ fail "ztunnel.affinity needs allNodes=true: until then, node labels select the nodes" }}{{ end }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions: [{key: culvert.io/ztunnel, operator: In, values: [both, culvert]}]
      {{- else }}
      {{- include "culvert.daemonSetAffinity" (list $settings .Values.ztunnel.affinity) }}
      {{- end }}
      # Pods of the mesh may run on any node.
      {{- include "culvert.daemonSetTolerations" .Values.ztunnel.tolerations }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      {{- include "culvert.pullSecrets" $settings }}
      containers:
      - name: istio-proxy
        image: {{ include "culvert.image" (list $ "ztunnel") | quote }}
        {{- with $settings.pullPolicy }}
        imagePullPolicy: {{ quote . }}
        {{- end }}
        args: [proxy, ztunnel]
        env:
        {{- include "culvert.env" (list $ $settings "ztunnel" .Values.ztunnel.env) }}
        ports:
        - {name: ztunnel-stats, containerPort: 15020}
        - {name: ready, containerPort: 15021}
        readinessProbe:
          httpGet: {path: /healthz/ready, port: ready}
          # A rollout waits for the first success on each node. It deletes an unready old pod without waiting for the new one.
          periodSeconds: 2
          failureThreshold: 15
        # No liveness probe: a restart would reset every connection on the node.
        resources:
          requests: {{ toJson .Values.ztunnel.requests }}
          {{- with .Values.ztunnel.limits }}
          limits: {{ toJson . }}
          {{- end }}
        securityContext:
          # Root, to hold the capabilities. Istio's group ID identifies the proxy's traffic.
          runAsUser: 0
          runAsGroup: 1337
          privileged: false
          {{- with $settings.seLinuxOptions }}
          seLinuxOptions: {{ toJson . }}
          {{- end }}
          # Implied by SYS_ADMIN; the API server rejects `false`.
          allowPrivilegeEscalation: true
          readOnlyRootFilesystem: true
          # SYS_ADMIN: to enter pod network namespaces. NET_ADMIN: for socket marks and transparent sockets there. NET_RAW:
          # to bind to a client's address.
          capabilities: {drop: [ALL], add: [NET_ADMIN, SYS_ADMIN, NET_RAW]}
        volumeMounts:
        - {name: roots, mountPath: /var/run/secrets/istio, readOnly: true}
        - {name: ca-crl, mountPath: /var/run/secrets/istio/crl, readOnly: true}
        - {name: token, mountPath: /var/run/secrets/tokens, readOnly: true}
        - {name: sockets, mountPath: /var/run/ztunnel}
        - {name: tmp, mountPath: /tmp}
        {{- if $settings.spire }}
        - {name: spire-admin, mountPath: /var/run/spire-admin, readOnly: true}
        - {name: proc, mountPath: /host/proc, readOnly: true}
        {{- end }}
        {{- range .Values.ztunnel.volumeMounts }}
        - {{ toJson . }}
        {{- end }}
      volumes:
      # Written by the control plane. The pod does not start until it exists.
      - name: roots
        configMap: {name: istio-ca-root-cert}
      # Revocation lists. The control plane writes it once the CA has any.
      - name: ca-crl
        configMap: {name: istio-ca-crl, optional: true}
      - name: token
        projected:
          sources:
          - serviceAccountToken: {audience: istio-ca, expirationSeconds: 43200, path: istio-token}
      # Holds the node agent's socket and ztunnel's hot restart socket.
      - name: sockets
        hostPath: {path: /var/run/ztunnel, type: DirectoryOrCreate}
      - name: tmp
        emptyDir: {}
      {{- with $settings.spire }}
      - name: spire-admin
        hostPath: {path: {{ quote .adminDir }}, type: DirectoryOrCreate}
      # To find the process of a pod that the SPIRE agent attests.
      - name: proc
        hostPath: {path: /proc, type: Directory}
      {{- end }}
      {{- range .Values.ztunnel.volumes }}
      - {{ toJson . }}
      {{- end }}
