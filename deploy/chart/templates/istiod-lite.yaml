{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
{{- $revision := $suffix | empty | ternary "" ", istio.io/rev: culvert" }}
# Made of deploy/base/istiod-lite.yaml: `BLESS=1 cargo test -p e2e --lib chart` writes this file.
# SPDX-License-Identifier: Apache-2.0
# The control plane. Its names are Istio's, since proxies, tools and dashboards look for them.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
---
# One rule for each thing that it does.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-clusterrole-istio-system{{ $suffix }}
  labels: {app: istiod}
rules:
# What the mesh consists of: listed once, then watched.
- apiGroups: [""]
  resources: [namespaces, nodes, pods, services]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
# What its operators want of it.
- apiGroups: [security.istio.io]
  resources: [authorizationpolicies, peerauthentications, requestauthentications]
  verbs: [list, watch]
- apiGroups: [networking.istio.io]
  resources: [destinationrules, serviceentries, virtualservices, workloadentries]
  verbs: [list, watch]
- apiGroups: [extensions.istio.io]
  resources: [wasmplugins]
  verbs: [list, watch]
- apiGroups: [telemetry.istio.io]
  resources: [telemetries]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [backendtlspolicies, gatewayclasses, gateways, grpcroutes, httproutes, tcproutes, tlsroutes]
  verbs: [list, watch]
# Only to report mistakes: a NetworkPolicy that blocks HBONE, and Istio's kinds that have no effect here.
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch]
- apiGroups: [networking.istio.io]
  resources: [envoyfilters, gateways, proxyconfigs, sidecars, workloadgroups]
  verbs: [list, watch]
- apiGroups: [extensions.istio.io]
  resources: [trafficextensions]
  verbs: [list, watch]
# Whether the cluster has a kind at all: the Gateway API's standard channel lacks TCPRoute and TLSRoute, and what is not
# there is not waited for.
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  verbs: [get]
# The certificates of authorities that a BackendTLSPolicy names: by name, so that nothing else is looked at.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get]
# Conditions, and the addresses of ServiceEntries that have none: one's own fields of a status, by server-side apply.
- apiGroups: [""]
  resources: [services/status]
  verbs: [patch]
- apiGroups: [security.istio.io]
  resources: [authorizationpolicies/status, peerauthentications/status, requestauthentications/status]
  verbs: [patch]
- apiGroups: [networking.istio.io]
  resources: [destinationrules/status, serviceentries/status, virtualservices/status, workloadentries/status]
  verbs: [patch]
- apiGroups: [extensions.istio.io]
  resources: [wasmplugins/status]
  verbs: [patch]
- apiGroups: [telemetry.istio.io]
  resources: [telemetries/status]
  verbs: [patch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [backendtlspolicies/status, gatewayclasses/status, gateways/status, grpcroutes/status, httproutes/status, tcproutes/status, tlsroutes/status]
  verbs: [patch]
# A waypoint for each Gateway that asks for one, in the Gateway's namespace: looked at before it is made, so that nobody
# else's object is touched, made by an apply that may have to create, and put back where somebody changed it.
- apiGroups: [""]
  resources: [services]
  verbs: [get, create, patch]
- apiGroups: [""]
  resources: [serviceaccounts]
  verbs: [list, watch, get, create, patch]
- apiGroups: [apps]
  resources: [deployments]
  verbs: [list, watch, get, create, patch]
# Only if the Gateway or its class asks for them: they go again when nobody does any more.
- apiGroups: [autoscaling]
  resources: [horizontalpodautoscalers]
  verbs: [list, watch, get, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [list, watch, get, create, patch, delete]
# The class that such Gateways name, in a cluster that has none of this name.
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses]
  resourceNames: [istio-waypoint]
  verbs: [create, patch]
# What such a Gateway names to say more of its waypoint (spec.infrastructure.parametersRef): read by name, never listed.
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get]
# Mesh-wide rules (`istio` of istio-system) and the roots (`istio-ca-root-cert` of every namespace): no other ConfigMap.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istio, istio-ca-root-cert]
  verbs: [list, watch]
# The roots are put into every namespace, and put back where somebody changed them: an apply that may have to create.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istio-ca-root-cert]
  verbs: [create, patch]
# Whose the token is that a proxy shows.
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
# The authority: `cacerts` is somebody else's intermediate, `istio-ca-secret` a root of the mesh's own. No other Secret,
# and none is ever listed.
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [cacerts, istio-ca-secret]
  verbs: [get]
# A root of the mesh's own is made once. Names can't be asked for when something is made.
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
# What replicas tell each other of the certificates that each has signed.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istiod-lite-authority]
  verbs: [get, create, patch]
# What holds for all Gateways of a class (label gateway.istio.io/defaults-for-class).
- apiGroups: [""]
  resources: [configmaps]
  verbs: [list, watch]
# Which replica writes: looked at and renewed every two seconds.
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
  labels: {app: istiod, istio: {{ if $suffix }}istiod, istio.io/rev: culvert{{ else }}pilot{{ end }}}
spec:
  selector: {app: istiod{{ $revision }}}
  ipFamilyPolicy: PreferDualStack
  ports:
  # xDS and certificates, over TLS. There is no plaintext port, and no webhook that needs one.
  - {name: https-dns, port: 15012, targetPort: grpc, appProtocol: tls}
  - {name: http-monitoring, port: 15014, targetPort: http, appProtocol: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod}
spec:
  # Without any, traffic goes on, but pods that start get no certificate.
  minAvailable: {{ if gt (int .Values.istiod.replicas) 1 }}1{{ else }}0{{ end }}
  selector:
    matchLabels: {app: istiod{{ $revision }}}
---
# Where the cluster's network knows policies: proxies reach the port that authenticates them, and metrics are for this
# namespace. Kubelets probe from the node and need no rule. README.md: a Prometheus elsewhere.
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
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: istiod{{ $suffix }}
  namespace: istio-system
  labels: {app: istiod, istio: {{ if $suffix }}istiod, istio.io/rev: culvert{{ else }}pilot{{ end }}}
spec:
  # All serve, one of them writes.
  replicas: {{ .Values.istiod.replicas }}
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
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
        {{- end }}
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "15014"
    spec:
      serviceAccountName: istiod{{ $suffix }}
      # A node that is short of room gives up others first: without it no pod that starts gets a certificate.
      priorityClassName: system-cluster-critical
      securityContext:
        runAsNonRoot: true
        {{- if not $settings.openshift }}
        runAsUser: 1337
        runAsGroup: 1337
        fsGroup: 1337
        {{- end }}
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        # Without the pods that an update replaces, or all new ones may land on one node.
        matchLabelKeys: [pod-template-hash]
        labelSelector:
          matchLabels: {app: istiod{{ $revision }}}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") ($settings.istiodNodeSelector | default dict) | toJson }}
      {{- with $settings.istiodTolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      {{- with $settings.pullSecrets }}
      imagePullSecrets:
      {{- range . }}
      - {name: {{ quote . }}}
      {{- end }}
      {{- end }}
      containers:
      - name: discovery
        image: "{{ with .Values.image.registry }}{{ . }}/{{ end }}culvert/istiod-lite:{{ .Values.image.tag | default .Chart.AppVersion }}"
        {{- with $settings.pullPolicy }}
        imagePullPolicy: {{ quote . }}
        {{- end }}
        args:
        - --source=kubernetes
        - --state=/var/lib/istiod-lite
        # Debug pages tell who is where: for those who may enter the pod, as by `kubectl port-forward`.
        - --admin=127.0.0.1:8080
        {{- with $settings.revisions }}
        - {{ printf "--revision=%s" . | quote }}
        {{- end }}
        {{- with .Values.trustDomain }}
        - {{ printf "--trust-domain=%s" . | quote }}
        {{- end }}
        {{- with $settings.clusterId }}
        - {{ printf "--cluster-id=%s" . | quote }}
        {{- end }}
        env:
        # What this replica is called in the Lease.
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        # What it runs for Gateways of class istio-waypoint.
        - {name: WAYPOINT_IMAGE, value: "{{ with .Values.image.registry }}{{ . }}/{{ end }}culvert/waypoint:{{ .Values.image.tag | default .Chart.AppVersion }}"}
        {{- with $settings.pullSecrets }}
        - {name: WAYPOINT_IMAGE_PULL_SECRETS, value: {{ join "," . | quote }}}
        {{- end }}
        {{- with $settings.pullPolicy }}
        - {name: WAYPOINT_IMAGE_PULL_POLICY, value: {{ quote . }}}
        {{- end }}
        {{- if $settings.openshift }}
        - {name: PLATFORM, value: openshift}
        {{- end }}
        - {name: RUST_LOG, value: {{ .Values.logLevel | quote }}}
        {{- range $name, $value := .Values.istiod.env }}
        - {name: {{ quote $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | toJson }}}
        {{- end }}
        - {name: RUST_BACKTRACE, value: "1"}
        - {name: LOG_FORMAT, value: json}
        {{- with $settings.clusterDomain }}
        - {name: CLUSTER_DOMAIN, value: {{ quote . }}}
        {{- end }}
        ports:
        - {name: grpc, containerPort: 15012}
        - {name: http, containerPort: 15014}
        readinessProbe:
          httpGet: {path: /ready, port: http}
          periodSeconds: 3
          timeoutSeconds: 5
        # It listens once it has its authority, for which it waits as long as the API server is away: an hour, here.
        startupProbe:
          httpGet: {path: /live, port: http}
          periodSeconds: 2
          timeoutSeconds: 10
          failureThreshold: 1800
        # Answers only while what is known of the cluster can be read. An authority that waits or an API server that is
        # lost is no reason to start anew, so it is not asked whether it is ready.
        livenessProbe:
          httpGet: {path: /live, port: http}
          initialDelaySeconds: 30
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {{ toJson .Values.istiod.requests }}
          {{- with .Values.istiod.limits }}
          limits: {{ toJson . }}
          {{- end }}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: state, mountPath: /var/lib/istiod-lite}
      volumes:
      # Holds the roots as they are published. The key is in a Secret, and in memory.
      - name: state
        emptyDir: {sizeLimit: 16Mi}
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
