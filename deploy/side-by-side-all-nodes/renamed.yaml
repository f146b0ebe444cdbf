# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The control plane. It uses Istio's object names, because proxies, tools and dashboards depend on them.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
---
# One rule per feature.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-clusterrole-istio-system-culvert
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
# Ingress gateways. Secrets that listeners or plugins reference are read by name, and never listed.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get]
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
# Authenticates the tokens that proxies present.
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istiod-clusterrole-istio-system-culvert
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-clusterrole-istio-system-culvert}
subjects:
- {kind: ServiceAccount, name: istiod-culvert, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
rules:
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
  resourceNames: [istiod-lite-public-keys-culvert, istiod-lite-remote-exports-culvert]
  verbs: [get, create, patch]
# Defaults for all Gateways of a class (label gateway.istio.io/defaults-for-class).
- apiGroups: [""]
  resources: [configmaps]
  verbs: [list, watch]
# Leader election. The Lease is read and renewed every 2 s.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [istiod-lite-leader-culvert]
  verbs: [get, patch]
# `list` shows whether an istiod of Istio is running.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istiod-culvert}
subjects:
- {kind: ServiceAccount, name: istiod-culvert, namespace: istio-system}
---
apiVersion: v1
kind: Service
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod, istio: istiod, istio.io/rev: culvert}
spec:
  selector: {app: istiod, istio.io/rev: culvert}
  ipFamilyPolicy: PreferDualStack
  ports:
  # xDS and certificates, over TLS. There is no plaintext port, and no webhook that needs one.
  - {name: https-dns, port: 15012, targetPort: grpc, appProtocol: tls}
  - {name: http-monitoring, port: 15014, targetPort: http, appProtocol: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
spec:
  # With no replica, traffic continues, but new pods get no certificate.
  minAvailable: 1
  selector:
    matchLabels: {app: istiod, istio.io/rev: culvert}
---
# If the cluster enforces NetworkPolicy: proxies can reach the authenticated port, and only this namespace and the peers in
# `istiod.scrapeFrom` can reach metrics. Kubelets probe from the node and need no rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
spec:
  podSelector:
    matchLabels: {app: istiod, istio.io/rev: culvert}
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
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod, istio: istiod, istio.io/rev: culvert}
spec:
  # All replicas serve; only the leader writes.
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels: {app: istiod, istio.io/rev: culvert}
  template:
    metadata:
      labels:
        app: istiod
        istio: istiod
        istio.io/rev: culvert
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations: {"prometheus.io/port":"15014","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: istiod-culvert
      # Under node pressure, other pods are evicted first: without the control plane, new pods get no certificate.
      priorityClassName: "system-cluster-critical"
      securityContext:
        runAsNonRoot: true
        runAsUser: 1337
        runAsGroup: 1337
        fsGroup: 1337
        seccompProfile: {type: RuntimeDefault}
      # `matchLabelKeys` ignores the pods that a rollout replaces. Otherwise all new pods may land on one node.
      topologySpreadConstraints:
      - {"labelSelector":{"matchLabels":{"app":"istiod","istio.io/rev":"culvert"}},"matchLabelKeys":["pod-template-hash"],"maxSkew":1,"topologyKey":"kubernetes.io/hostname","whenUnsatisfiable":"ScheduleAnyway"}
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      # The control plane needs no capture. If it waited for the node agent, all replicas would start on the first ready node.
      - {key: "cni.istio.io/not-ready", operator: Exists}
      containers:
      - name: discovery
        image: "registry.invalid/culvert/istiod-lite:0.3.0"
        args:
        - --source=kubernetes
        - --state=/var/lib/istiod-lite
        # The debug pages expose the mesh topology, so they need access to the pod, such as `kubectl port-forward`.
        - --admin=127.0.0.1:8080
        - "--revision=culvert,default"
        env:
        - {"name":"POD_NAME","valueFrom":{"fieldRef":{"fieldPath":"metadata.name"}}}
        - {"name":"CLUSTER_ID","value":"Kubernetes"}
        - {"name":"WAYPOINT_IMAGE","value":"registry.invalid/culvert/waypoint:0.3.0"}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
        ports:
        - {name: grpc, containerPort: 15012}
        - {name: http, containerPort: 15014}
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
          requests: {"cpu":"100m","memory":"256Mi"}
          limits: {"memory":"1Gi"}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: state, mountPath: /var/lib/istiod-lite}
      volumes:
      # Holds the published root certificates. The private key is only in a Secret and in memory.
      - name: state
        emptyDir: {sizeLimit: 16Mi}
---
# The node agent. It replaces Istio's istio-cni and uses the same names, because the CNI plugin never blocks a pod whose
# name starts with istio-cni-node-.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istio-cni-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istio-cni-culvert
  labels: {k8s-app: istio-cni-node-culvert}
rules:
# Pod and namespace labels determine which pods on the node are in the mesh.
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [list, watch]
# Sets the annotation ambient.istio.io/redirection, which marks a pod as captured.
- apiGroups: [""]
  resources: [pods/status]
  verbs: [patch]
# Removes the taint cni.istio.io/not-ready from the agent's own node once pods can be captured there. On shutdown, also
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
  name: istio-cni-culvert
  labels: {k8s-app: istio-cni-node-culvert}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istio-cni-culvert}
subjects:
- {kind: ServiceAccount, name: istio-cni-culvert, namespace: istio-system}
---
# RBAC cannot restrict a role to one node. This policy limits an agent to the node named in its token and to that node's
# pods, and to the changes below. A token stolen on one node cannot be used to modify other nodes.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: istio-cni-own-node-culvert
  labels: {k8s-app: istio-cni-node-culvert}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, pods/status]}
  matchConditions:
  - name: by-an-agent
    expression: request.userInfo.username == "system:serviceaccount:istio-system:istio-cni-culvert"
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
      object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(taint, taint.key != "cni.istio.io/not-ready")
      && object.spec.?unschedulable == oldObject.spec.?unschedulable
      && object.spec.?providerID == oldObject.spec.?providerID
      && object.spec.?podCIDR == oldObject.spec.?podCIDR
      && object.spec.?podCIDRs == oldObject.spec.?podCIDRs
      && object.spec.?configSource == oldObject.spec.?configSource
      && variables.annotations == variables.oldAnnotations)
    message: on a node, an agent may only remove the taint cni.istio.io/not-ready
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
  name: istio-cni-own-node-culvert
  labels: {k8s-app: istio-cni-node-culvert}
spec:
  policyName: istio-cni-own-node-culvert
  validationActions: [Deny]
---
# On shutdown, the agent checks whether it will be replaced. If not, it uninstalls the CNI plugin, which would otherwise
# block new pods on the node.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istio-cni-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
rules:
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [istio-cni-node-culvert]
  verbs: [get]
# The agent leaves a token of the account below on its node.
- apiGroups: [""]
  resources: [serviceaccounts/token]
  resourceNames: [plugin-istio-cni-node-culvert]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istio-cni-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istio-cni-culvert}
subjects:
- {kind: ServiceAccount, name: istio-cni-culvert, namespace: istio-system}
---
# While a node's agent is down, the CNI plugin asks whether a new pod is outside the mesh, and lets it start if so.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: plugin-istio-cni-node-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: plugin-istio-cni-node-culvert
  labels: {k8s-app: istio-cni-node-culvert}
rules:
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: plugin-istio-cni-node-culvert
  labels: {k8s-app: istio-cni-node-culvert}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: plugin-istio-cni-node-culvert}
subjects:
- {kind: ServiceAccount, name: plugin-istio-cni-node-culvert, namespace: istio-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: istio-cni-node-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
spec:
  selector:
    matchLabels: {k8s-app: istio-cni-node-culvert}
  # Without surge: the ports and sockets belong to the node. Pods stay captured during the update.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {"maxUnavailable":1}
  template:
    metadata:
      labels:
        k8s-app: istio-cni-node-culvert
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations: {"prometheus.io/port":"15014","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: istio-cni-culvert
      priorityClassName: "system-node-critical"
      # The agent programs the host's rules, and its own start must not depend on a CNI plugin.
      hostNetwork: true
      terminationGracePeriodSeconds: 30
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        # The runtime's default profile denies access to other processes, and therefore to pod network namespaces.
        appArmorProfile: {type: Unconfined}
      containers:
      - name: install-cni
        image: "registry.invalid/culvert/redirect:0.3.0"
        args:
        - --source=kubernetes
        - --node-name=$(NODE_NAME)
        - --run-dir=/var/run/istio-cni
        - --ztunnel-socket=/var/run/ztunnel/ztunnel.sock
        - --host-root=/host
        - --cni-net-dir=/host/etc/cni/net.d
        - --cni-bin-dir=/host/opt/cni/bin
        # For the kubelet only.
        - --health=127.0.0.1:8000
        - --monitoring=[::]:15014
        env:
        - {"name":"NODE_NAME","valueFrom":{"fieldRef":{"fieldPath":"spec.nodeName"}}}
        - {"name":"POD_NAMESPACE","valueFrom":{"fieldRef":{"fieldPath":"metadata.namespace"}}}
        - {"name":"KUBELET_PROBES","value":"tagged"}
        - {"name":"DAEMON_SET_NAME","value":"istio-cni-node-culvert"}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
        ports:
        - {name: metrics, containerPort: 15014}
        readinessProbe:
          httpGet: {path: /readyz, port: 8000, host: 127.0.0.1}
        livenessProbe:
          httpGet: {path: /healthz, port: 8000, host: 127.0.0.1}
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {"cpu":"100m","memory":"100Mi"}
        securityContext:
          runAsUser: 0
          runAsGroup: 0
          privileged: false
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
        - {name: netns, mountPath: "/host/var/run/netns", mountPropagation: HostToContainer}
      volumes:
      # The CNI plugin's socket, and persisted pod state.
      - name: run
        hostPath: {path: /var/run/istio-cni, type: DirectoryOrCreate}
      - name: ztunnel
        hostPath: {path: /var/run/ztunnel, type: DirectoryOrCreate}
      # The default paths of most clusters; docs/platforms.md lists the others.
      - name: cni-net
        hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}
      - name: proc
        hostPath: {path: /proc, type: Directory}
      - name: netns
        hostPath: {path: "/var/run/netns", type: DirectoryOrCreate}
---
# The node proxy. It makes no requests to the API server, so its service account has no role.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ztunnel-culvert
  namespace: istio-system
  labels: {app: ztunnel-culvert}
# It uses only the projected token below, for the control plane.
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ztunnel-culvert
  namespace: istio-system
  # Kiali recognizes ambient mode by the second label.
  labels: {app: ztunnel-culvert, app.kubernetes.io/name: ztunnel}
spec:
  selector:
    matchLabels: {app: ztunnel-culvert}
  # The new pod takes over the listeners, and becomes ready 5 s later. The old pod resumes if it fails before that, and is
  # otherwise terminated and moves its open connections. Do not add minReadySeconds, which can stall a rollout with maxSurge.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {"maxSurge":1,"maxUnavailable":0}
  template:
    metadata:
      labels:
        app: ztunnel-culvert
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations: {"prometheus.io/port":"15020","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: ztunnel-culvert
      priorityClassName: "system-node-critical"
      # The time to move open connections to the new pod, and to drain those that cannot move.
      terminationGracePeriodSeconds: 30
      nodeSelector: {"kubernetes.io/os":"linux"}
      # Pods of the mesh may run on any node.
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: istio-proxy
        image: "registry.invalid/culvert/ztunnel:0.3.0"
        args: [proxy, ztunnel]
        env:
        - {"name":"CA_ADDRESS","value":"istiod-culvert.istio-system.svc:15012"}
        - {"name":"XDS_ADDRESS","value":"istiod-culvert.istio-system.svc:15012"}
        - {"name":"CA_ROOT_CA","value":"/var/run/secrets/istio/root-cert.pem"}
        - {"name":"XDS_ROOT_CA","value":"/var/run/secrets/istio/root-cert.pem"}
        - {"name":"CRL_PATH","value":"/var/run/secrets/istio/crl/ca-crl.pem"}
        - {"name":"AUTH_TOKEN","value":"/var/run/secrets/tokens/istio-token"}
        - {"name":"INPOD_UDS","value":"/var/run/ztunnel/ztunnel.sock"}
        - {"name":"ISTIO_META_CLUSTER_ID","value":"Kubernetes"}
        - {"name":"ISTIO_META_ENABLE_HBONE","value":"true"}
        - {"name":"TERMINATION_GRACE_PERIOD_SECONDS","value":"30"}
        - {"name":"POD_NAME","valueFrom":{"fieldRef":{"fieldPath":"metadata.name"}}}
        - {"name":"POD_NAMESPACE","valueFrom":{"fieldRef":{"fieldPath":"metadata.namespace"}}}
        - {"name":"NODE_NAME","valueFrom":{"fieldRef":{"fieldPath":"spec.nodeName"}}}
        - {"name":"INSTANCE_IP","valueFrom":{"fieldRef":{"fieldPath":"status.podIP"}}}
        - {"name":"ZTUNNEL_RESOURCE_CPU_REQUEST","valueFrom":{"resourceFieldRef":{"divisor":"1","resource":"requests.cpu"}}}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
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
          requests: {"cpu":"200m","memory":"512Mi"}
        securityContext:
          # Root, to hold the capabilities. Istio's group ID identifies the proxy's traffic.
          runAsUser: 0
          runAsGroup: 1337
          privileged: false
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
