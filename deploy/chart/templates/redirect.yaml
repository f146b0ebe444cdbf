{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
# The node agent. It replaces Istio's istio-cni and uses the same names, because the CNI plugin never blocks a pod whose
# name starts with istio-cni-node-.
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
# Pod and namespace labels determine which pods on the node are in the mesh.
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [list, watch]
# Sets the annotation ambient.istio.io/redirection, which marks a pod as captured.
- apiGroups: [""]
  resources: [pods/status]
  verbs: [patch]
# Removes the taint {{ $settings.taint }} from the agent's own node once pods can be captured there. On shutdown, also
# checks whether the DaemonSet still targets the node.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, patch]
# `redirect preflight` checks for Cilium and Calico settings that break capture or hide service addresses.
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [cilium-config]
  verbs: [get]
- apiGroups: [crd.projectcalico.org]
  resources: [felixconfigurations]
  resourceNames: [default]
  verbs: [get]
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [calico-node]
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
# RBAC cannot restrict a role to one node. This policy limits an agent to the node named in its token and to that node's
# pods, and to the changes below. A token stolen on one node cannot be used to modify other nodes.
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
    message: an agent may modify only its own node and the pods on it
    reason: Forbidden
  - expression: >-
      object.metadata.?labels == oldObject.metadata.?labels
      && object.metadata.?finalizers == oldObject.metadata.?finalizers
      && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
    message: an agent may not modify labels, finalizers or owner references
    reason: Forbidden
  # On a node, the only allowed change is to remove the one taint.
  - expression: >-
      !variables.isNode || (
      object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(taint, taint.key != "{{ $settings.taint }}")
      && object.spec.?unschedulable == oldObject.spec.?unschedulable
      && object.spec.?providerID == oldObject.spec.?providerID
      && object.spec.?podCIDR == oldObject.spec.?podCIDR
      && object.spec.?podCIDRs == oldObject.spec.?podCIDRs
      && object.spec.?configSource == oldObject.spec.?configSource
      && variables.annotations == variables.oldAnnotations)
    message: on a node, an agent may only remove the taint {{ $settings.taint }}
    reason: Forbidden
  # On a pod, only the one annotation may change. (Indent all folded lines equally, or kustomize adds an empty line.)
  - expression: >-
      variables.isNode || (
      object.?status == oldObject.?status
      && variables.annotations.all(key, key in ["ambient.istio.io/redirection", "culvert.io/udp-redirection"]
      || variables.oldAnnotations[?key] == optional.of(variables.annotations[key]))
      && variables.oldAnnotations.all(key, key in ["ambient.istio.io/redirection", "culvert.io/udp-redirection"] || key in variables.annotations))
    message: on a pod, an agent may modify only the annotation ambient.istio.io/redirection and its counterpart for UDP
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
# On shutdown, the agent checks whether it will be replaced. If not, it uninstalls the CNI plugin, which would otherwise
# block new pods on the node.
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
# The agent leaves a token of the account below on its node.
- apiGroups: [""]
  resources: [serviceaccounts/token]
  resourceNames: [plugin-istio-cni-node{{ $suffix }}]
  verbs: [create]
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
# While a node's agent is down, the CNI plugin asks whether a new pod is outside the mesh, and lets it start if so.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: plugin-istio-cni-node{{ $suffix }}
  namespace: istio-system
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: plugin-istio-cni-node{{ $suffix }}
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
rules:
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: plugin-istio-cni-node{{ $suffix }}
  labels: {k8s-app: istio-cni-node{{ $suffix }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: plugin-istio-cni-node{{ $suffix }}}
subjects:
- {kind: ServiceAccount, name: plugin-istio-cni-node{{ $suffix }}, namespace: istio-system}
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
  # Without surge: the ports and sockets belong to the node. Pods stay captured during the update.
  {{- include "culvert.updateStrategy" (list .Values.cni.updateStrategy (dict "maxUnavailable" 1)) }}
  template:
    metadata:
      labels:
        k8s-app: istio-cni-node{{ $suffix }}
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
        {{- range $key, $value := .Values.cni.podLabels }}
        {{ toJson $key }}: {{ toJson $value }}
        {{- end }}
      annotations: {{ mergeOverwrite (dict "prometheus.io/scrape" "true" "prometheus.io/port" (toString $settings.metricsPort)) (.Values.cni.podAnnotations | default dict) | toJson }}
    spec:
      {{- include "culvert.daemonSetAffinity" (list $settings .Values.cni.affinity) }}
      serviceAccountName: istio-cni{{ $suffix }}
      priorityClassName: {{ .Values.cni.priorityClassName | default "system-node-critical" | quote }}
      # The agent programs the host's rules, and its own start must not depend on a CNI plugin.
      hostNetwork: {{ $settings.hostNetwork }}
      terminationGracePeriodSeconds: 30
      {{- $labelled := $settings.labelledNodes | ternary (dict "culvert.io/agent" "culvert") dict }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") $labelled (.Values.cni.nodeSelector | default dict) | toJson }}
      {{- include "culvert.daemonSetTolerations" .Values.cni.tolerations }}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # The runtime's default profile denies access to other processes, and therefore to pod network namespaces.
        appArmorProfile: {type: Unconfined}
      {{- include "culvert.pullSecrets" $settings }}
      containers:
      - name: install-cni
        image: {{ include "culvert.image" (list $ "redirect") | quote }}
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
        # For the kubelet only.
        {{- if $settings.hostNetwork }}
        - --health=127.0.0.1:{{ $settings.healthPort }}
        {{- else }}
        - --health=[::]:{{ $settings.healthPort }}
        {{- end }}
        - --monitoring=[::]:{{ $settings.metricsPort }}
        env:
        {{- include "culvert.env" (list $ $settings "cni" .Values.cni.env) }}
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
          # Implied by SYS_ADMIN; the API server rejects `false`.
          allowPrivilegeEscalation: true
          readOnlyRootFilesystem: true
          # SYS_ADMIN, NET_ADMIN, NET_RAW: to enter a pod's network namespace and program its rules. SYS_PTRACE,
          # DAC_OVERRIDE: to find the namespaces of pods that run as other users.
          capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW, SYS_PTRACE, SYS_ADMIN, DAC_OVERRIDE]}
        volumeMounts:
        - {name: run, mountPath: /var/run/istio-cni}
        - {name: ztunnel, mountPath: /var/run/ztunnel}
        # The agent installs the CNI plugin here, and restores it if it changes.
        - {name: cni-net, mountPath: /host/etc/cni/net.d}
        - {name: cni-bin, mountPath: /host/opt/cni/bin}
        - {name: proc, mountPath: /host/proc, readOnly: true}
        # Network namespaces that the runtime creates later must be visible too.
        - {name: netns, mountPath: {{ print "/host" $settings.folders.netnsDir | quote }}, mountPropagation: HostToContainer}
      volumes:
      # The CNI plugin's socket, and persisted pod state.
      - name: run
        hostPath: {path: /var/run/istio-cni, type: DirectoryOrCreate}
      - name: ztunnel
        hostPath: {path: /var/run/ztunnel, type: DirectoryOrCreate}
      # The default paths of most clusters; docs/platforms.md lists the others.
      - name: cni-net
        hostPath: {path: {{ quote $settings.folders.netDir }}, type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: {{ quote $settings.folders.binDir }}, type: DirectoryOrCreate}
      - name: proc
        hostPath: {path: /proc, type: Directory}
      - name: netns
        hostPath: {path: {{ quote $settings.folders.netnsDir }}, type: DirectoryOrCreate}
