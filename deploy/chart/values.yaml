# SPDX-License-Identifier: Apache-2.0
# With the default values, the chart equals deploy/base. values.schema.json validates the values and rejects unknown keys.

# eks, gke, aks, k3s, k3d, microk8s, minikube or openshift: sets the host directories and security settings that the
# platform needs (docs/platforms.md). GKE is also detected from its Kubernetes version or its APIs.
platform: ""

image:
  # Images are REGISTRY/culvert/{istiod-lite,redirect,ztunnel,waypoint,ipam}. Also applies to the waypoints that the control
  # plane deploys. Default: the registry of the release. A checkout has none.
  registry: ""
  # Tag of all images. Default: the chart's version.
  tag: ""
  # By image, such as {ztunnel: "sha256:…"}. A digest takes precedence over the tag. A release has its own in digests.yaml.
  digests: {}
  # Always, IfNotPresent or Never. If empty, the Kubernetes default applies.
  pullPolicy: ""
  # Names of Secrets. Each has to exist in istio-system and in every namespace that has a waypoint.
  pullSecrets: []

# Whether the chart installs the CRDs of Istio's kinds. Set to false to keep Istio's own CRDs.
crds: true

# Whether the control plane deploys and configures ingress gateways. With false, it cannot read Secrets other than its CA's,
# so a Wasm plugin cannot use imagePullSecret.
ingress: true

# Revisions (istio.io/rev) by which Gateways and Istio resources select this control plane. Default: `default`.
revision: ""
# Install beside Istio, with names that end in -culvert (docs/guides/migrating-from-istio.md). `auto` does so when the first
# revision is `culvert`, unless this release is already installed under the plain names.
sideBySide: auto
# In a side-by-side install, run the DaemonSets on every node instead of only the labelled ones.
allNodes: false
# The cluster's DNS domain. Default: `cluster.local`.
clusterDomain: ""
# The SPIFFE trust domain. Default: `cluster.local`. A root certificate is issued for one trust domain, so a change needs a
# new root.
trustDomain: ""
# What issues the mesh's certificates (docs/guides/certificates.md).
signer:
  # built-in, istio-csr or spire. With the last two, the control plane has no CA.
  type: built-in
  istioCsr:
    # Default: cert-manager-istio-csr.cert-manager.svc:443.
    address: ""
  spire:
    # The agent's admin socket on each node, for ztunnel. Default: /run/spire/agent/sockets/csi.spiffe.io/admin/admin.sock.
    adminSocket: ""
    # The driver that gives pods the Workload API, and the socket's name in its volume. Default: csi.spiffe.io, spire-agent.sock.
    csiDriver: ""
    socketName: ""
# This cluster's name in a multicluster mesh. Default: `Kubernetes`.
clusterId: ""
# The network of this cluster's pods. The label topology.istio.io/network of the namespace istio-system must be the same.
network: ""
multiCluster:
  # Whether the control plane reads the clusters that remote Secrets name, and deploys east-west gateways. It may then list
  # the Secrets of istio-system. Also creates the account with which other clusters read this one.
  enabled: false
  # The linked clusters that have another trust domain than this one, such as {west: west.example}.
  trustDomains: {}
networkPolicy:
  # Whether ztunnels and waypoints enforce Kubernetes NetworkPolicies on the ports and peers inside tunnels
  # (docs/guides/network-policy.md). On Culvert's pod network they do in any case, except in an install beside Istio.
  enforce: false
capture:
  # The namespaces whose pods may exempt ports and addresses from capture, and so from policy, with Istio's
  # traffic.sidecar.istio.io/exclude* annotations (docs/application-behaviour.md).
  trafficExclusionNamespaces: []
egress:
  # What ztunnel does with a TCP connection that leaves the cluster, unless a ServiceEntry lists its destination: allow, audit
  # or deny. The label culvert.io/egress of a namespace can only be stricter (docs/guides/egress-and-dns.md).
  mode: allow
  # The namespaces whose ServiceEntries count for all pods, and may lead their calls elsewhere, besides the root namespace.
  serviceEntryNamespaces: []
udp:
  # Whether namespaces and pods with the label culvert.io/udp=enabled have their UDP tunnelled (docs/guides/udp.md).
  enabled: false
linkerd:
  # Whether the mesh reads Linkerd's resources and annotations, signs with its issuer and serves its sidecars
  # (docs/guides/migrating-from-linkerd.md).
  enabled: false
  # Whether `linkerd.io/inject` enrols new pods in the ambient mesh. The injector then adds no sidecar.
  injectEnrols: false
  # Linkerd's namespace, if it is not `linkerd`.
  namespace: ""
  # Each of the following replaces a value in Linkerd's ConfigMap linkerd-config. `ambient check` fails if it is weaker.
  # identityTrustDomain
  trustDomain: ""
  # proxy.defaultInboundPolicy
  defaultInboundPolicy: ""
  # clusterNetworks, separated by commas
  clusterNetworks: ""
  # proxy.opaquePorts, separated by commas
  opaquePorts: ""
# Mesh-wide settings, written to the key `mesh` of the ConfigMap `istio`: extensionProviders, trustDomainAliases, …
# If empty, the chart creates no such ConfigMap and leaves an existing one unchanged.
meshConfig: {}
# Patches for the objects of all waypoints (istio-waypoint) or ingress gateways (istio), as in Istio's chart:
#   istio-waypoint:
#     deployment: {spec: {replicas: 2}}
#     podDisruptionBudget: {spec: {minAvailable: 1}}
# The other keys are service, serviceAccount and horizontalPodAutoscaler.
gatewayClasses: {}
podMonitor:
  # Whether to create PodMonitors for the Prometheus Operator, whose CRD must exist.
  enabled: false
  # The labels by which your Prometheus selects them, such as {release: prometheus}.
  labels: {}
  # Default: that of your Prometheus.
  interval: ""

# Log level of all components, in RUST_LOG syntax.
logLevel: info
# For the node agent and ztunnel; {type: spc_t} on OpenShift.
seLinuxOptions: {}

# Istio's `global.*` values: docs/install-options.md lists the supported ones. Helm prints a warning for every other one.

# A `nodeSelector` adds to kubernetes.io/os=linux. The `tolerations` of a DaemonSet replace its default, which tolerates all
# taints. A pod of the mesh must not run on a node that lacks the node agent or ztunnel. `env` sets environment variables
# (docs/reference/settings.md), such as the node agent's AMBIENT_DNS_CAPTURE, and replaces the chart's own of the same name.
istiod:
  # All replicas serve; only the leader writes. With one replica, the PodDisruptionBudget does not block node drains.
  replicas: 2
  # Whether a HorizontalPodAutoscaler sets the number of replicas instead. It needs the cluster's metrics API.
  autoscaleEnabled: false
  # autoscaleMin: 2
  # autoscaleMax: 5
  # autoscaleBehavior: {}
  # cpu: {targetAverageUtilization: 80}
  # memory: {}
  # Numbers or percentages. With a required podAntiAffinity and several replicas, rollingMaxUnavailable defaults to 1.
  # rollingMaxSurge: 1
  # rollingMaxUnavailable: 0
  # The replicas prefer different nodes; a constraint with the key kubernetes.io/hostname replaces that. One without a
  # labelSelector counts the replicas of the same version.
  topologySpreadConstraints: []
  # Default: system-cluster-critical.
  priorityClassName: ""
  # The start-up taint that the node agent removes from its node (docs/platforms.md).
  taint: {name: cni.istio.io/not-ready}
  # NetworkPolicy peers that may read the metrics port, besides the pods of istio-system:
  #   - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  scrapeFrom: []
  # PEM certificates to trust, besides the system's, when fetching JWKS and Wasm modules.
  jwksResolverExtraRootCA: ""
  # Whether the Secrets that Gateways and plugins refer to are watched instead of polled. The control plane then has the
  # right to watch all Secrets (docs/security.md).
  watchSecrets: false
  volumes: []
  volumeMounts: []
  requests: {cpu: 100m, memory: 256Mi}
  # With the default memory request, the memory limit defaults to 1Gi, meant for up to 50,000 pods and 500 proxies. With another
  # request there is none unless you set one.
  limits: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  env: {}

cni:
  # The nodes' CNI configuration and binary directories. `platform` overrides a directory that is left at its default.
  netDir: /etc/cni/net.d
  binDir: /opt/cni/bin
  # Where the runtime keeps the network namespaces of pods.
  netnsDir: /var/run/netns
  # With the host network, the two ports below must be free on every node. With false, the agent uses no host ports.
  hostNetwork: true
  healthPort: 8000
  metricsPort: 15014
  # maxUnavailable is a number or a percentage. A node starts no pods while its agent is replaced. With the type OnDelete, an
  # upgrade replaces no pod.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxUnavailable: 1}}
  # Default: system-node-critical.
  priorityClassName: ""
  requests: {cpu: 100m, memory: 100Mi}
  limits: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  podLabels: {}
  podAnnotations: {}
  env: {}

ztunnel:
  # The time that a terminating pod has to move its connections to the new pod, and to drain those that cannot move.
  gracePeriodSeconds: 30
  # maxSurge is the number or percentage of nodes that are upgraded at a time. Connections move only to a pod that already
  # runs, so with `maxSurge: 0` or the type OnDelete, replacing a pod resets those of its node.
  updateStrategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  # Default: system-node-critical.
  priorityClassName: ""
  # The pod's resolver settings, which ztunnel also uses for the DNS queries that it forwards.
  dnsPolicy: ""
  dnsConfig: {}
  volumes: []
  volumeMounts: []
  requests: {cpu: 200m, memory: 512Mi}
  limits: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  # With `networking.istio.io/tunnel: http`, pods of the mesh read ztunnel's metrics through HBONE.
  podLabels: {}
  podAnnotations: {}
  env: {}

# Address management (docs/reference/ipam.md). The names are those of Cilium's chart. Its top-level values are read
# there and under `ipam`; the reference lists them all. Every other setting is a variable in a workload's `env`.
ipam:
  # Whether to run the operator and, unless the mode is `none`, the agent that provides the pod network. If it is unset, a mode,
  # a pod range or a top-level value of Cilium's turns it on.
  # enabled: false
  # cluster-pool, multi-pool, kubernetes, crd, delegated-plugin, eni, azure or alibabacloud. `none` manages only the addresses of
  # Services, on a cluster that has a pod network.
  # mode: cluster-pool
  # Whether to take the settings that no value gives from the ConfigMap cilium-config in kube-system.
  readCiliumConfig: false
  # Keys of that ConfigMap. They override values.
  extraConfig: {}
  # Whether to install the CRDs that the cluster lacks. `helm template` cannot see Cilium's own: set this to false to keep them.
  crds: true
  ipv4: {enabled: true}
  ipv6: {enabled: false}
  # Whether the agent enforces NetworkPolicies. If it is unset, it does in a new installation. Cilium's
  # `policyEnforcementMode: never` also turns it off.
  # k8sNetworkPolicy: {enabled: true}
  operator:
    # They must not overlap the nodes' network, nor before Kubernetes 1.33 the Service range. CIDRs may be added later; the mask
    # sizes cannot change.
    clusterPoolIPv4PodCIDRList: [10.0.0.0/8]
    clusterPoolIPv4MaskSize: 24
    clusterPoolIPv6PodCIDRList: ["fd00::/104"]
    clusterPoolIPv6MaskSize: 120
    # For multi-pool, such as {default: {ipv4: {cidrs: [10.10.0.0/16], maskSize: 24}}}. An existing pool stays unchanged.
    autoCreateCiliumPodIPPools: {}
    # At most one on each node.
    replicas: 1
    requests: {cpu: 10m, memory: 32Mi}
    limits: {}
    nodeSelector: {}
    # Added to those for a node without a pod network.
    tolerations: []
    affinity: {}
    podLabels: {}
    podAnnotations: {}
    env: {}
  agent:
    requests: {cpu: 10m, memory: 32Mi}
    limits: {}
    nodeSelector: {}
    tolerations: []
    affinity: {}
    podLabels: {}
    podAnnotations: {}
    env: {}
  cni:
    # Whether you provide the nodes' CNI configuration, for example to use ipam-cni with `bridge`. Needed for delegated-plugin.
    customConf: false
  ciliumNodeUpdateRate: 15s
  # Spare addresses for each pool, such as "default=8,mars=4".
  multiPoolPreAllocation: ""
  # tunnel, native, or auto: VXLAN only to the nodes that no direct route reaches. A new installation uses auto.
  routingMode: ""
  # Without direct routes or the tunnel, your network must route each node's blocks.
  autoDirectNodeRoutes: true
  # If unset, on in a new installation, except in the mode eni.
  # enableIPv4Masquerade: true
  # enableIPv6Masquerade: true
  ipv4NativeRoutingCIDR: ""
  ipv6NativeRoutingCIDR: ""
  # Of the network between the nodes. 0 detects it.
  MTU: 0
  # For the mode eni.
  eni:
    # The ARN of the role for the operator's service account.
    iamRole: ""
    ec2APIEndpoint: ""
    awsEnablePrefixDelegation: false
    awsReleaseExcessIPs: false
    eniTags: {}
    gcInterval: 5m
    gcTags: {}
    subnetIDsFilter: []
    # Such as [key=value].
    subnetTagsFilter: []
  # Whether LoadBalancer Services get addresses from CiliumLoadBalancerIPPools.
  enableLBIPAM: true
  # What serves a LoadBalancer Service that has no class: lbipam, nodeipam or none.
  defaultLBServiceIPAM: lbipam
  nodeIPAM: {enabled: false}
  # Runs the DaemonSet ipam-l2.
  l2announcements:
    enabled: false
    leaseDuration: 15s
    leaseRenewDeadline: 5s
    leaseRetryPeriod: 2s
    requests: {cpu: 10m, memory: 32Mi}
    limits: {}
    nodeSelector: {}
    tolerations: []
    affinity: {}
    podLabels: {}
    podAnnotations: {}
    env: {}
  # The interfaces that may announce, such as [eth+]. All by default.
  devices: []
  # Runs the DaemonSet ipam-bgp.
  bgpControlPlane:
    enabled: false
    secretsNamespace: {name: kube-system}
    # The Secrets with passwords that it may read.
    secretNames: [bgp-auth-secret]
    requests: {cpu: 10m, memory: 32Mi}
    limits: {}
    nodeSelector: {}
    tolerations: []
    affinity: {}
    podLabels: {}
    podAnnotations: {}
    env: {}
  cidrGroups:
    # Whether AuthorizationPolicies may refer to CiliumCIDRGroups. It does not need `ipam.enabled`.
    enabled: false
