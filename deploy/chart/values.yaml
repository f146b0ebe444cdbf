# SPDX-License-Identifier: Apache-2.0
# Without any change the chart is deploy/base. values.schema.json says what each may be; what is not here is refused.

# eks, gke, aks, k3s, k3d, microk8s, minikube or openshift: sets the node folders and security settings that the platform
# needs (deploy/README.md). GKE is also recognised by its Kubernetes version.
platform: ""

image:
  # REGISTRY of REGISTRY/culvert/{istiod-lite,redirect,ztunnel,waypoint}; the waypoints' too, which the control plane runs.
  registry: ""
  # Of all four; the chart's own version where it is empty.
  tag: ""
  # Always, IfNotPresent or Never; Kubernetes' default where it is empty.
  pullPolicy: ""
  # Names of Secrets. Each has to exist in istio-system and in every namespace that has a waypoint.
  pullSecrets: []

# Whether Istio's kinds are defined by this chart. false where Istio's own definitions are: those stay.
crds: true

# Names by which Gateways and Istio's objects ask for this control plane (istio.io/rev); `default` where it is empty.
revision: ""
# Install beside Istio, with names that end in -culvert (docs/migrating-from-istio.md). `auto` does so when the first
# revision is `culvert`, unless this release is already installed under the plain names.
sideBySide: auto
# Side by side, run the DaemonSets on every node instead of the labelled ones.
allNodes: false
# The cluster's DNS domain; `cluster.local` where it is empty.
clusterDomain: ""
# Realm of the identities; `cluster.local` where it is empty. A root is made for one: another needs another root.
trustDomain: ""
# What this cluster is called among others; `Kubernetes` where it is empty.
clusterId: ""
# Mesh-wide settings, as the ConfigMap `istio` holds them under `mesh`: extensionProviders, trustDomainAliases, …
# Nothing here means no such ConfigMap, and one that somebody else made stays.
meshConfig: {}

# Of all three programs, as RUST_LOG takes it.
logLevel: info
# For the node agent and ztunnel; {type: spc_t} on OpenShift.
seLinuxOptions: {}

# Istio's `global.*` values: deploy/README.md lists those that are honoured. Helm prints a warning for every other one.

# A `nodeSelector` adds to kubernetes.io/os=linux. The `tolerations` of a DaemonSet replace its default, which tolerates all
# taints. A pod of the mesh must not run on a node that lacks the node agent or ztunnel. `env` adds environment variables
# that have no value of their own here, such as the node agent's AMBIENT_DNS_CAPTURE.
istiod:
  # All serve, one writes. With one, no disruption budget holds its node.
  replicas: 2
  requests: {cpu: 100m, memory: 256Mi}
  limits: {}
  nodeSelector: {}
  tolerations: []
  env: {}

cni:
  # Where the nodes' runtime looks for network configurations and plugins; `platform` replaces a folder left at its default.
  netDir: /etc/cni/net.d
  binDir: /opt/cni/bin
  # Where the runtime keeps the network namespaces of pods.
  netnsDir: /var/run/netns
  # In the node's network, the two ports below have to be free on every node. With false the agent uses none of the node's.
  hostNetwork: true
  healthPort: 8000
  metricsPort: 15014
  requests: {cpu: 100m, memory: 100Mi}
  limits: {}
  nodeSelector: {}
  tolerations: []
  env: {}

ztunnel:
  # How long open connections may go on after the next process has taken over.
  gracePeriodSeconds: 30
  requests: {cpu: 200m, memory: 512Mi}
  limits: {}
  nodeSelector: {}
  tolerations: []
  env: {}
