{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
# Made of deploy/base/redirect.yaml: `BLESS=1 cargo test -p e2e --lib chart` writes this file.
# SPDX-License-Identifier: Apache-2.0
# The node agent, in the place of Istio's istio-cni and under its names: its plugin lets no pod wait for a pod that is
# called istio-cni-node-.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istio-cni{{ $suffix }}
  namespace: istio-system
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istio-cni{{ $suffix }}
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
rules:
# Which of its node's pods are in the mesh: by their labels and those of their namespaces.
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [list, watch]
# ambient.istio.io/redirection: the annotation by which everybody knows that a pod is captured.
- apiGroups: [""]
  resources: [pods/status]
  verbs: [patch]
# The taint cni.istio.io/not-ready, of the agent's own node: it goes once pods can be captured there. And whether the
# DaemonSet still wants an agent there, when this one is told to end.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, patch]
# `redirect preflight`: the settings of Cilium and of Calico that break capture or hide the addresses of services.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [cilium-config]
  verbs: [get]
- apiGroups: [crd.projectcalico.org]
  resources: [felixconfigurations]
  resourceNames: [default]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istio-cni{{ $suffix }}
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istio-cni{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: istio-cni{{ $suffix }}, namespace: istio-system}
---
# A role can't say which node's: an agent changes its own node and the pods of that, by a token that names the node, and
# nothing of them but what follows. Who gets hold of an agent's token on one node has no way to the others.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: istio-cni-own-node{{ $suffix }}
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, pods/status]}
  matchConditions:
  - name: by-an-agent
    expression: request.userInfo.username == "system:serviceaccount:istio-system:istio-cni{{ $suffix }}"
  variables:
  - name: node
    expression: request.userInfo.extra[?"authentication.kubernetes.io/node-name"].orValue(["none"])[0]
  - name: isNode
    expression: request.resource.resource == "nodes"
  - name: annotations
    expression: object.metadata.?annotations.orValue({})
  - name: oldAnnotations
    expression: oldObject.metadata.?annotations.orValue({})
  validations:
  - expression: 'variables.isNode ? object.metadata.name == variables.node : object.spec.?nodeName.orValue("") == variables.node'
    message: an agent changes only its own node and the pods there
    reason: Forbidden
  - expression: >-
      object.metadata.?labels == oldObject.metadata.?labels
      && object.metadata.?finalizers == oldObject.metadata.?finalizers
      && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
    message: an agent changes no labels, finalizers and owners
    reason: Forbidden
  # Of a node the one taint, and that only goes.
  - expression: >-
      !variables.isNode || (
      object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(taint, taint.key != "cni.istio.io/not-ready")
      && object.spec.?unschedulable == oldObject.spec.?unschedulable
      && object.spec.?providerID == oldObject.spec.?providerID
      && object.spec.?podCIDR == oldObject.spec.?podCIDR
      && object.spec.?podCIDRs == oldObject.spec.?podCIDRs
      && object.spec.?configSource == oldObject.spec.?configSource
      && variables.annotations == variables.oldAnnotations)
    message: an agent takes the taint cni.istio.io/not-ready off a node, and changes nothing else of it
    reason: Forbidden
  # Of a pod the one annotation. (No line of folded text is indented further: kustomize would add an empty one.)
  - expression: >-
      variables.isNode || (
      object.?status == oldObject.?status
      && variables.annotations.all(key, key == "ambient.istio.io/redirection"
      || variables.oldAnnotations[?key] == optional.of(variables.annotations[key]))
      && variables.oldAnnotations.all(key, key == "ambient.istio.io/redirection" || key in variables.annotations))
    message: an agent changes the annotation ambient.istio.io/redirection of a pod, and nothing else of it
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: istio-cni-own-node{{ $suffix }}
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
spec:
  policyName: istio-cni-own-node{{ $suffix }}
  validationActions: [Deny]
---
# Whether an agent that is told to end has a successor; if not, it takes the plugin off the node, which would start no more
# pods.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istio-cni{{ $suffix }}
  namespace: istio-system
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
rules:
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [istio-cni-node{{ $suffix }}]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istio-cni{{ $suffix }}
  namespace: istio-system
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istio-cni{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: istio-cni{{ $suffix }}, namespace: istio-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: istio-cni-node{{ $suffix }}
  namespace: istio-system
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
spec:
  selector:
    matchLabels: {k8s-app: istio-cni-node{{ $suffix }}}
  # One at a time, and not two on a node: ports and sockets are the node's own. Captured pods stay so meanwhile.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels:
        k8s-app: istio-cni-node{{ $suffix }}
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "{{ $settings.metricsPort }}"
    spec:
      serviceAccountName: istio-cni{{ $suffix }}
      priorityClassName: system-node-critical
      # It programs the node's own rules, and no plugin may have to wait for it.
      hostNetwork: {{ $settings.hostNetwork }}
      terminationGracePeriodSeconds: 30
      {{- $labelled := $settings.labelledNodes | ternary (dict "culvert.io/agent" "culvert") dict }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") $labelled (.Values.cni.nodeSelector | default dict) | toJson }}
      {{- with .Values.cni.tolerations }}
      tolerations: {{ toJson . }}
      {{- else }}
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      {{- end }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # The profile of container runtimes forbids to look at other processes, and so at the namespaces of pods.
        appArmorProfile: {type: Unconfined}
      {{- with $settings.pullSecrets }}
      imagePullSecrets:
      {{- range . }}
      - {name: {{ quote . }}}
      {{- end }}
      {{- end }}
      containers:
      - name: install-cni
        image: "{{ with .Values.image.registry }}{{ . }}/{{ end }}culvert/redirect:{{ .Values.image.tag | default .Chart.AppVersion }}"
        {{- with $settings.pullPolicy }}
        imagePullPolicy: {{ quote . }}
        {{- end }}
        args:
        - --source=kubernetes
        - --node-name=$(NODE_NAME)
        - --run-dir=/var/run/istio-cni
        - --ztunnel-socket=/var/run/ztunnel/ztunnel.sock
        - --host-root=/host
        - --cni-net-dir=/host/etc/cni/net.d
        - --cni-bin-dir=/host/opt/cni/bin
        # For the kubelet alone.
        {{- if $settings.hostNetwork }}
        - --health=127.0.0.1:{{ $settings.healthPort }}
        {{- else }}
        - --health=[::]:{{ $settings.healthPort }}
        {{- end }}
        - --monitoring=[::]:{{ $settings.metricsPort }}
        env:
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        # Probes keep the node's address. `rewritten` is Istio's way, and is taken where the kernel can't tag.
        - {name: KUBELET_PROBES, value: tagged}
        {{- if $suffix }}
        - {name: DAEMON_SET_NAME, value: istio-cni-node{{ $suffix }}}
        {{- end }}
        {{- if not $settings.hostNetwork }}
        - {name: HOST_NETNS, value: /host/proc/1/ns/net}
        {{- end }}
        {{- if $settings.openshift }}
        - {name: CHAINED_CNI_PLUGIN, value: 'false'}
        {{- end }}
        - {name: RUST_LOG, value: {{ .Values.logLevel | quote }}}
        {{- range $name, $value := .Values.cni.env }}
        - {name: {{ quote $name }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | toJson }}}
        {{- end }}
        - {name: RUST_BACKTRACE, value: "1"}
        - {name: LOG_FORMAT, value: json}
        ports:
        - {name: metrics, containerPort: {{ $settings.metricsPort }}}
        readinessProbe:
          httpGet: {path: /readyz, port: {{ $settings.healthPort }}{{ if $settings.hostNetwork }}, host: 127.0.0.1{{ end }}}
        livenessProbe:
          httpGet: {path: /healthz, port: {{ $settings.healthPort }}{{ if $settings.hostNetwork }}, host: 127.0.0.1{{ end }}}
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {{ toJson .Values.cni.requests }}
          {{- with .Values.cni.limits }}
          limits: {{ toJson . }}
          {{- end }}
        securityContext:
          runAsUser: 0
          runAsGroup: 0
          privileged: false
          {{- with $settings.seLinuxOptions }}
          seLinuxOptions: {{ toJson . }}
          {{- end }}
          # SYS_ADMIN includes it; said otherwise the API server refuses.
          allowPrivilegeEscalation: true
          readOnlyRootFilesystem: true
          # SYS_ADMIN, NET_ADMIN, NET_RAW: to enter a pod's namespace and program its rules. SYS_PTRACE, DAC_OVERRIDE: to
          # find the namespaces of pods whose processes are other users'.
          capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW, SYS_PTRACE, SYS_ADMIN, DAC_OVERRIDE]}
        volumeMounts:
        - {name: run, mountPath: /var/run/istio-cni}
        - {name: ztunnel, mountPath: /var/run/ztunnel}
        # The plugin is put there, and kept.
        - {name: cni-net, mountPath: /host/etc/cni/net.d}
        - {name: cni-bin, mountPath: /host/opt/cni/bin}
        - {name: proc, mountPath: /host/proc, readOnly: true}
        # Namespaces that the runtime makes later have to be seen too.
        - {name: netns, mountPath: {{ print "/host" $settings.folders.netnsDir | quote }}, mountPropagation: HostToContainer}
      volumes:
      # The plugin's socket, and what is remembered of pods.
      - name: run
        hostPath: {path: /var/run/istio-cni, type: DirectoryOrCreate}
      - name: ztunnel
        hostPath: {path: /var/run/ztunnel, type: DirectoryOrCreate}
      # Where the runtime of most clusters looks; README.md has the others.
      - name: cni-net
        hostPath: {path: {{ quote $settings.folders.netDir }}, type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: {{ quote $settings.folders.binDir }}, type: DirectoryOrCreate}
      - name: proc
        hostPath: {path: /proc, type: Directory}
      - name: netns
        hostPath: {path: {{ quote $settings.folders.netnsDir }}, type: DirectoryOrCreate}
