{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
{{- $revision := $suffix | empty | ternary "" ", istio.io/rev: culvert" }}
{{- $ingress := ne (toString .Values.ingress) "false" }}
{{- $autoscale := .Values.istiod.autoscaleEnabled | default false }}
{{- $minReplicas := $autoscale | ternary (.Values.istiod.autoscaleMin | default 2) .Values.istiod.replicas | int }}
# The control plane. It uses Istio's object names, because proxies, tools and dashboards depend on them.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
---
# One rule per feature.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-clusterrole-istio-system{{ $suffix }}
  labels: {app: istiod}
rules:
# The cluster resources that make up the mesh: listed once, then watched.
- apiGroups: [""]
  resources: [namespaces, nodes, pods, services]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
# Mesh configuration.
- apiGroups: [security.istio.io]
  resources: [authorizationpolicies, peerauthentications, requestauthentications]
  verbs: [list, watch]
- apiGroups: [networking.istio.io]
  resources: [destinationrules, gateways, serviceentries, virtualservices, workloadentries]
  verbs: [list, watch]
- apiGroups: [extensions.istio.io]
  resources: [trafficextensions, wasmplugins]
  verbs: [list, watch]
- apiGroups: [telemetry.istio.io]
  resources: [telemetries]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [backendtlspolicies, gatewayclasses, gateways, grpcroutes, httproutes, tcproutes, tlsroutes]
  verbs: [list, watch]
# So that ztunnel sends no plaintext to a Service that it has not yet heard of.
- apiGroups: [networking.k8s.io]
  resources: [servicecidrs]
  verbs: [list, watch]
# To enforce NetworkPolicies, or else to report one that blocks HBONE. To report the Istio kinds that have no effect here.
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch]
- apiGroups: [networking.istio.io]
  resources: [envoyfilters, proxyconfigs, sidecars, workloadgroups]
  verbs: [list, watch]
# The WorkloadEntries of machines that register themselves or report their health.
- apiGroups: [networking.istio.io]
  resources: [workloadgroups]
  verbs: [get]
- apiGroups: [networking.istio.io]
  resources: [workloadentries]
  verbs: [create, patch, delete]
# To check which CRDs are installed. The Gateway API's standard channel lacks TCPRoute and TLSRoute, and the control plane
# does not wait for missing kinds.
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  verbs: [get]
# CA certificates that a BackendTLSPolicy or a Gateway references. Fetched by name, so that no other ConfigMap is read.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get]
# Status conditions, and auto-allocated ServiceEntry addresses. Server-side apply writes only the control plane's own
# fields.
- apiGroups: [""]
  resources: [services/status]
  verbs: [patch]
- apiGroups: [security.istio.io]
  resources: [authorizationpolicies/status, peerauthentications/status, requestauthentications/status]
  verbs: [patch]
- apiGroups: [networking.istio.io]
  resources: [destinationrules/status, gateways/status, serviceentries/status, virtualservices/status, workloadentries/status]
  verbs: [patch]
- apiGroups: [extensions.istio.io]
  resources: [trafficextensions/status, wasmplugins/status]
  verbs: [patch]
- apiGroups: [telemetry.istio.io]
  resources: [telemetries/status]
  verbs: [patch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [backendtlspolicies/status, gatewayclasses/status, gateways/status, grpcroutes/status, httproutes/status, tcproutes/status, tlsroutes/status]
  verbs: [patch]
# Deploys the proxies of each Gateway, in the Gateway's namespace. Objects are read first, so that those of other
# owners stay untouched. Server-side apply creates them and reverts external changes.
- apiGroups: [""]
  resources: [services]
  verbs: [get, create, patch]
- apiGroups: [""]
  resources: [serviceaccounts]
  verbs: [list, watch, get, create, patch]
- apiGroups: [apps]
  resources: [deployments]
  verbs: [list, watch, get, create, patch]
# Created only if the Gateway or its class requests them, and deleted when neither does.
- apiGroups: [autoscaling]
  resources: [horizontalpodautoscalers]
  verbs: [list, watch, get, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [list, watch, get, create, patch, delete]
# Creates the waypoint GatewayClass if the cluster has none of that name.
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses]
  resourceNames: [istio-waypoint]
  verbs: [create, patch]
# Waypoint settings that a Gateway references (spec.infrastructure.parametersRef). Read by name, never listed.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get]
# The mesh config (`istio` in istio-system) and in every namespace the root certificates and the revocation lists only.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istio, istio-ca-root-cert, istio-ca-crl]
  verbs: [list, watch]
# Publishes those two in every namespace and reverts external changes. Server-side apply may need `create`.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istio-ca-root-cert, istio-ca-crl]
  verbs: [create, patch]
{{- if $ingress }}
# Ingress gateways. Secrets that listeners or plugins reference are read by name, and never listed.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get]
{{- if .Values.istiod.watchSecrets }}
# They are also watched, each by its name. RBAC cannot require that, so this right reveals all Secrets, as `list` would.
- apiGroups: [""]
  resources: [secrets]
  verbs: [watch]
{{- end }}
- apiGroups: [gateway.networking.k8s.io]
  resources: [listenersets, referencegrants, udproutes]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [listenersets/status, udproutes/status]
  verbs: [patch]
- apiGroups: [networking.k8s.io]
  resources: [ingressclasses, ingresses]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [ingresses/status]
  verbs: [patch]
- apiGroups: [culvert.io]
  resources: [gatewaypolicies]
  verbs: [list, watch]
- apiGroups: [culvert.io]
  resources: [gatewaypolicies/status]
  verbs: [patch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses]
  resourceNames: [istio]
  verbs: [create, patch]
{{- end }}
# Authenticates the tokens that proxies present.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istiod-clusterrole-istio-system{{ $suffix }}
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-clusterrole-istio-system{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: istiod{{ $suffix }}, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
rules:
{{- if or $settings.externalCa $settings.spire }}
# The key that seals the proxies' copies of the control plane's inputs.
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [istiod-lite-sealing-key]
  verbs: [get]
# It is created once. RBAC cannot restrict `create` by resource name.
{{- else }}
# The CA: `cacerts` is a plugged-in intermediate CA, `istio-ca-secret` the self-signed root. Secrets are never listed.
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [cacerts, istio-ca-secret]
  verbs: [get]
# The active CA, while a step of a root rotation is delayed.
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [istiod-lite-delayed-ca]
  verbs: [get, patch, delete]
# That and the self-signed root are created. RBAC cannot restrict `create` by resource name.
{{- end }}
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
# Replicas share records of the certificates that each has signed, and of the plugins that their proxies have loaded.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istiod-lite-authority, istiod-lite-plugins]
  verbs: [get, create, patch]
# The last values of inputs that are not secret, for a replica that starts while it cannot read them.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istiod-lite-public-keys{{ $suffix }}, istiod-lite-remote-exports{{ $suffix }}]
  verbs: [get, create, patch]
# Defaults for all Gateways of a class (label gateway.istio.io/defaults-for-class).
- apiGroups: [""]
  resources: [configmaps]
  verbs: [list, watch]
# Leader election. The Lease is read and renewed every 2 s.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [istiod-lite-leader{{ $suffix }}]
  verbs: [get, patch]
# `list` shows whether an istiod of Istio is running.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istiod{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: istiod{{ $suffix }}, namespace: istio-system}
---
apiVersion: v1
kind: Service
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod, istio: {{ if $suffix }}istiod, istio.io/rev: culvert{{ else }}pilot, istio.io/rev: default{{ end }}}
spec:
  selector: {app: istiod{{ $revision }}}
  ipFamilyPolicy: PreferDualStack
  ports:
  # xDS and certificates, over TLS. There is no plaintext port, and no webhook that needs one.
  - {name: https-dns, port: 15012, targetPort: grpc, appProtocol: tls}
  - {name: http-monitoring, port: 15014, targetPort: http, appProtocol: http}
  {{- if $settings.linkerd }}
  - {name: linkerd-inject, port: 8443, targetPort: linkerd-inject, appProtocol: https}
  {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
spec:
  # With no replica, traffic continues, but new pods get no certificate.
  minAvailable: {{ if gt $minReplicas 1 }}1{{ else }}0{{ end }}
  selector:
    matchLabels: {app: istiod{{ $revision }}}
---
# If the cluster enforces NetworkPolicy: proxies can reach the authenticated port, and only this namespace and the peers in
# `istiod.scrapeFrom` can reach metrics. Kubelets probe from the node and need no rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
spec:
  podSelector:
    matchLabels: {app: istiod{{ $revision }}}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - {protocol: TCP, port: grpc}
  - ports:
    - {protocol: TCP, port: http}
    from:
    - podSelector: {}
    {{- range .Values.istiod.scrapeFrom }}
    - {{ toJson . }}
    {{- end }}
{{- if $autoscale }}
{{- $maxReplicas := .Values.istiod.autoscaleMax | default 5 | int }}
{{- if gt $minReplicas $maxReplicas }}{{ fail "istiod.autoscaleMin must be at most istiod.autoscaleMax" }}{{ end }}
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: istiod{{ $suffix }}}
  minReplicas: {{ $minReplicas }}
  maxReplicas: {{ $maxReplicas }}
  metrics:
  {{- range $resource, $target := dict "cpu" ((.Values.istiod.cpu).targetAverageUtilization | default 80) "memory" (.Values.istiod.memory).targetAverageUtilization }}
  {{- if $target }}
  - {type: Resource, resource: {name: {{ $resource }}, target: {type: Utilization, averageUtilization: {{ $target }}}}}
  {{- end }}
  {{- end }}
  {{- with .Values.istiod.autoscaleBehavior }}
  behavior: {{ toJson . }}
  {{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod, istio: {{ if $suffix }}istiod, istio.io/rev: culvert{{ else }}pilot, istio.io/rev: default{{ end }}}
spec:
  {{- if not $autoscale }}
  # All replicas serve; only the leader writes.
  replicas: {{ $minReplicas }}
  {{- end }}
  strategy:
    type: RollingUpdate
    {{- /* With one replica on each allowed node, a new pod fits only after an old one has stopped. */}}
    {{- $isExclusive := ((.Values.istiod.affinity).podAntiAffinity).requiredDuringSchedulingIgnoredDuringExecution }}
    rollingUpdate:
      maxSurge: {{ dig "rollingMaxSurge" 1 .Values.istiod | toJson }}
      maxUnavailable: {{ dig "rollingMaxUnavailable" (and (not (empty $isExclusive)) (gt $minReplicas 1) | ternary 1 0) .Values.istiod | toJson }}
  selector:
    matchLabels: {app: istiod{{ $revision }}}
  template:
    metadata:
      labels:
        app: istiod
        {{- if $suffix }}
        istio: istiod
        istio.io/rev: culvert
        {{- else }}
        istio: pilot
        istio.io/rev: default
        {{- end }}
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
        {{- range $key, $value := .Values.istiod.podLabels }}
        {{ toJson $key }}: {{ toJson $value }}
        {{- end }}
      {{- $annotations := dict "prometheus.io/scrape" "true" "prometheus.io/port" "15014" }}
      {{- /* These settings are read at the start, so a change must replace the pods. */}}
      {{- $atStart := pick (.Values.meshConfig | default dict) "trustDomain" "trust_domain" "rootNamespace" "root_namespace" }}
      {{- if or (.Values.meshConfig).discoverySelectors (.Values.meshConfig).discovery_selectors }}{{ $atStart = set $atStart "discoverySelectors" true }}{{ end }}
      {{- with $atStart }}{{ $annotations = set $annotations "culvert.io/startup-settings" (toJson .) }}{{ end }}
      {{- with .Values.istiod.jwksResolverExtraRootCA }}
      {{- if contains "PRIVATE KEY" . }}{{ fail "istiod.jwksResolverExtraRootCA has a private key: give only certificates" }}{{ end }}
      {{- $annotations = set $annotations "culvert.io/jwks-extra-roots" . }}
      {{- end }}
      annotations: {{ mergeOverwrite $annotations (.Values.istiod.podAnnotations | default dict) | toJson }}
    spec:
      {{- with .Values.istiod.affinity }}
      affinity: {{ toJson . }}
      {{- end }}
      serviceAccountName: istiod{{ $suffix }}
      # Under node pressure, other pods are evicted first: without the control plane, new pods get no certificate.
      priorityClassName: {{ .Values.istiod.priorityClassName | default (.Values.global).priorityClassName | default "system-cluster-critical" | quote }}
      securityContext:
        runAsNonRoot: true
        {{- if not $settings.openshift }}
        runAsUser: 1337
        runAsGroup: 1337
        fsGroup: 1337
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
      # `matchLabelKeys` ignores the pods that a rollout replaces. Otherwise all new pods may land on one node.
      topologySpreadConstraints:
      {{- $ownPods := dict "matchLabelKeys" (list "pod-template-hash") "labelSelector" (dict "matchLabels" ($suffix | empty | ternary (dict "app" "istiod") (dict "app" "istiod" "istio.io/rev" "culvert"))) }}
      {{- $byNode := list (dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway") }}
      {{- range .Values.istiod.topologySpreadConstraints }}{{ if eq .topologyKey "kubernetes.io/hostname" }}{{ $byNode = list }}{{ end }}{{ end }}
      {{- range concat $byNode (.Values.istiod.topologySpreadConstraints | default list) }}
      - {{ hasKey . "labelSelector" | ternary . (merge (dict) . $ownPods) | toJson }}
      {{- end }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") ($settings.istiodNodeSelector | default dict) | toJson }}
      tolerations:
      # The control plane needs no capture. If it waited for the node agent, all replicas would start on the first ready node.
      - {key: {{ quote $settings.taint }}, operator: Exists}
      {{- range $settings.istiodTolerations }}
      - {{ toJson . }}
      {{- end }}
      {{- include "culvert.pullSecrets" $settings }}
      containers:
      - name: discovery
        image: {{ include "culvert.image" (list $ "istiod-lite") | quote }}
        {{- with $settings.pullPolicy }}
        imagePullPolicy: {{ quote . }}
        {{- end }}
        args:
        - --source=kubernetes
        - --state=/var/lib/istiod-lite
        # The debug pages expose the mesh topology, so they need access to the pod, such as `kubectl port-forward`.
        - --admin=127.0.0.1:8080
        {{- with $settings.revisions }}
        - {{ printf "--revision=%s" . | quote }}
        {{- end }}
        {{- if not $ingress }}
        - --ingress=false
        {{- end }}
        {{- with .Values.trustDomain }}
        - {{ printf "--trust-domain=%s" . | quote }}
        {{- end }}
        {{- with $settings.clusterId }}
        - {{ printf "--cluster-id=%s" . | quote }}
        {{- end }}
        env:
        {{- include "culvert.env" (list $ $settings "istiod" .Values.istiod.env) }}
        ports:
        - {name: grpc, containerPort: 15012}
        - {name: http, containerPort: 15014}
        {{- if $settings.linkerd }}
        - {name: l5d-identity, containerPort: 8080}
        - {name: l5d-destination, containerPort: 8086}
        - {name: l5d-policy, containerPort: 8090}
        - {name: linkerd-inject, containerPort: 8443}
        {{- end }}
        readinessProbe:
          httpGet: {path: /ready, port: http}
          periodSeconds: 3
          timeoutSeconds: 5
        # The process listens once its CA is loaded, which waits while the API server is unreachable. This allows one hour.
        startupProbe:
          httpGet: {path: /live, port: http}
          periodSeconds: 2
          timeoutSeconds: 10
          failureThreshold: 1800
        # Succeeds only while the cached cluster state can be read. It does not check readiness: a pending CA or an
        # unreachable API server is no reason to restart.
        livenessProbe:
          httpGet: {path: /live, port: http}
          initialDelaySeconds: 30
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {{ toJson .Values.istiod.requests }}
          {{- /* The default limit could be below another request, which Kubernetes refuses. */}}
          {{- $default := eq (toString (.Values.istiod.requests).memory) "256Mi" | ternary (dict "memory" "1Gi") (dict) }}
          {{- with merge (dict) (.Values.istiod.limits | default (dict)) $default }}
          limits: {{ toJson . }}
          {{- end }}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: state, mountPath: /var/lib/istiod-lite}
        {{- if .Values.istiod.jwksResolverExtraRootCA }}
        - {name: jwks-extra-roots, mountPath: /cacerts, readOnly: true}
        {{- end }}
        {{- if $settings.externalCa }}
        - {name: serving-cert, mountPath: /var/run/secrets/istiod/tls, readOnly: true}
        {{- else if $settings.spire }}
        - {name: spire, mountPath: /var/run/secrets/workload-spiffe-uds, readOnly: true}
        {{- end }}
        {{- range .Values.istiod.volumeMounts }}
        - {{ toJson . }}
        {{- end }}
      volumes:
      # Holds the published root certificates. The private key is only in a Secret and in memory.
      - name: state
        emptyDir: {sizeLimit: 16Mi}
      {{- if .Values.istiod.jwksResolverExtraRootCA }}
      - name: jwks-extra-roots
        downwardAPI:
          items: [{path: extra.pem, fieldRef: {fieldPath: "metadata.annotations['culvert.io/jwks-extra-roots']"}}]
      {{- end }}
      {{- if $settings.externalCa }}
      # Both come from istio-csr. The pod does not start until they exist.
      - name: serving-cert
        projected:
          sources:
          - secret: {name: istiod-tls}
          - configMap: {name: istio-ca-root-cert}
      {{- else if $settings.spire }}
      - name: spire
        csi: {driver: {{ quote $settings.spire.csiDriver }}, readOnly: true}
      {{- end }}
      {{- range .Values.istiod.volumes }}
      - {{ toJson . }}
      {{- end }}
{{- with .Values.meshConfig }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: istio{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
data:
  mesh: |
    {{- toYaml . | nindent 4 }}
{{- end }}
