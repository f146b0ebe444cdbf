# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The control plane. It uses Istio's object names, because proxies, tools and dashboards depend on them.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istiod
  namespace: istio-system
  labels: {app: istiod}
---
# One rule per feature.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-clusterrole-istio-system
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
  name: istiod-clusterrole-istio-system
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-clusterrole-istio-system}
subjects:
- {kind: ServiceAccount, name: istiod, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istiod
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
  resourceNames: [istiod-lite-public-keys, istiod-lite-remote-exports]
  verbs: [get, create, patch]
# Defaults for all Gateways of a class (label gateway.istio.io/defaults-for-class).
- apiGroups: [""]
  resources: [configmaps]
  verbs: [list, watch]
# Leader election. The Lease is read and renewed every 2 s.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [istiod-lite-leader]
  verbs: [get, patch]
# `list` shows whether an istiod of Istio is running.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istiod
  namespace: istio-system
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istiod}
subjects:
- {kind: ServiceAccount, name: istiod, namespace: istio-system}
---
apiVersion: v1
kind: Service
metadata:
  name: istiod
  namespace: istio-system
  labels: {app: istiod, istio: pilot, istio.io/rev: default}
spec:
  selector: {app: istiod}
  ipFamilyPolicy: PreferDualStack
  ports:
  # xDS and certificates, over TLS. There is no plaintext port, and no webhook that needs one.
  - {name: https-dns, port: 15012, targetPort: grpc, appProtocol: tls}
  - {name: http-monitoring, port: 15014, targetPort: http, appProtocol: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: istiod
  namespace: istio-system
  labels: {app: istiod}
spec:
  # With no replica, traffic continues, but new pods get no certificate.
  minAvailable: 1
  selector:
    matchLabels: {app: istiod}
---
# If the cluster enforces NetworkPolicy: proxies can reach the authenticated port, and only this namespace and the peers in
# `istiod.scrapeFrom` can reach metrics. Kubelets probe from the node and need no rule.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: istiod
  namespace: istio-system
  labels: {app: istiod}
spec:
  podSelector:
    matchLabels: {app: istiod}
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
  name: istiod
  namespace: istio-system
  labels: {app: istiod, istio: pilot, istio.io/rev: default}
spec:
  # All replicas serve; only the leader writes.
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  selector:
    matchLabels: {app: istiod}
  template:
    metadata:
      labels:
        app: istiod
        istio: pilot
        istio.io/rev: default
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations: {"prometheus.io/port":"15014","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: istiod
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
      - {"labelSelector":{"matchLabels":{"app":"istiod"}},"matchLabelKeys":["pod-template-hash"],"maxSkew":1,"topologyKey":"kubernetes.io/hostname","whenUnsatisfiable":"ScheduleAnyway"}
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
