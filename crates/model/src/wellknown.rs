// SPDX-License-Identifier: Apache-2.0
//! The well-known Kubernetes and Istio labels and annotations that the control plane uses.

pub(crate) use kinds::restriction::{
    DRY_RUN, INGRESS_USE_WAYPOINT, NOT_REMOTE_CIDR_GROUPS, NOT_SOURCE_CIDR_GROUPS, RATE_LIMIT,
    REMOTE_CIDR_GROUPS, REQUIRE_WAYPOINT, SOURCE_CIDR_GROUPS, is_cidr_group_key,
};

/// The field manager name. Status writes of a non-default revision add a suffix.
pub const FIELD_MANAGER: &str = "istiod-lite";

/// The Secrets with the keys of the mesh's CA, and with those of the control plane under an external signer. No proxy may have them.
pub const CA_SECRETS: [&str; 5] = [
    "cacerts",
    DELAYED_CA_SECRET,
    "istio-ca-secret",
    "istiod-tls",
    SEALING_KEY_SECRET,
];
/// The Secret with the active CA, while a step of a root rotation is delayed.
pub const DELAYED_CA_SECRET: &str = "istiod-lite-delayed-ca";
/// The Secret from which replicas without a CA derive their common keys.
pub const SEALING_KEY_SECRET: &str = "istiod-lite-sealing-key";

/// Annotation set by the node agent: `enabled` once the pod's traffic is captured.
pub(crate) const REDIRECTION: &str = "ambient.istio.io/redirection";
/// Annotation set by the node agent: `enabled` while the pod's UDP is captured too.
pub(crate) const UDP_REDIRECTION: &str = "culvert.io/udp-redirection";
/// Label of a Namespace or Pod: `ambient` puts pods in the mesh, `none` keeps them out.
pub(crate) const DATAPLANE_MODE: &str = "istio.io/dataplane-mode";
/// Label of a Namespace: its egress mode.
pub const EGRESS: &str = "culvert.io/egress";
/// The GatewayClass of waypoints.
pub(crate) const WAYPOINT_CLASS: &str = "istio-waypoint";
/// The GatewayClass of east-west gateways.
pub const EAST_WEST_CLASS: &str = "istio-east-west";
/// The class of Gateways that describe the gateway of another network.
pub(crate) const REMOTE_CLASS: &str = "istio-remote";
/// The default GatewayClass of ingress gateways.
pub const GATEWAY_CLASS: &str = "istio";
/// The controller name of ingress GatewayClasses, and of the status entries for their Gateways.
pub const GATEWAY_CONTROLLER: &str = "istio.io/gateway-controller";
/// Label: `http` means that the pod terminates HBONE itself.
pub(crate) const TUNNEL: &str = "networking.istio.io/tunnel";
/// Label: which waypoint an object's traffic goes through, or `none`.
pub(crate) const USE_WAYPOINT: &str = "istio.io/use-waypoint";
/// Label: the namespace of that waypoint, if it differs from the object's.
pub(crate) const USE_WAYPOINT_NAMESPACE: &str = "istio.io/use-waypoint-namespace";
/// Label: a canary waypoint, which receives a share of the connections.
pub(crate) const CANARY_WAYPOINT: &str = "istio.io/use-waypoint-canary";
/// Label: the namespace of the canary waypoint, if it differs from the object's.
pub(crate) const CANARY_WAYPOINT_NAMESPACE: &str = "istio.io/use-waypoint-canary-namespace";
/// Annotation: the share of the canary waypoint, in percent.
pub(crate) const CANARY_WEIGHT: &str = "istio.io/use-waypoint-canary-weight";
/// Label of a Gateway or GatewayClass: the traffic type that the waypoint serves.
pub(crate) const WAYPOINT_FOR: &str = "istio.io/waypoint-for";
/// Annotation of a Gateway or GatewayClass: how ztunnel hands traffic to a waypoint that it captures.
pub(crate) const INBOUND_BINDING: &str = "ambient.istio.io/waypoint-inbound-binding";
/// On a waypoint's Gateway: hosts outside the cluster learn the client's identity and address too.
pub(crate) const XFCC_CLIENT_IDENTITY: &str = "ambient.istio.io/xfcc-include-client-identity";
/// Label of a pod: the Gateway that it belongs to.
pub const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";
/// Annotation of a Gateway: the service account that it runs as.
pub(crate) const GATEWAY_SERVICE_ACCOUNT: &str = "gateway.istio.io/service-account";
/// Annotation of a Gateway: the name of its generated objects.
pub(crate) const GATEWAY_NAME_OVERRIDE: &str = "gateway.istio.io/name-override";
/// Annotation of a Gateway: the version of the gateway controller that manages it.
pub(crate) const CONTROLLER_VERSION: &str = "gateway.istio.io/controller-version";
/// Label of a ConfigMap in the root namespace: the GatewayClass that it provides defaults for.
pub const CLASS_DEFAULTS: &str = "gateway.istio.io/defaults-for-class";
/// Label of an object or its namespace: the control plane revision that handles it.
pub(crate) const REVISION: &str = "istio.io/rev";
/// Annotation of a Gateway: the type of its Service.
pub(crate) const SERVICE_TYPE: &str = "networking.istio.io/service-type";
/// Label of objects that a mesh controller manages.
pub const GATEWAY_MANAGED: &str = "gateway.istio.io/managed";
/// The controller that writes the status of routes for services.
pub(crate) const MESH_CONTROLLER: &str = "istio.io/mesh-controller";
/// The value of [`GATEWAY_MANAGED`] for the objects of a waypoint.
pub(crate) const WAYPOINT_MANAGED: &str = "istio.io-mesh-controller";
/// Values of [`GATEWAY_MANAGED`] whose services never have a waypoint, to avoid loops.
pub(crate) const MESH_CONTROLLERS: [&str; 2] = [WAYPOINT_MANAGED, EAST_WEST_MANAGED];
/// Label of the root namespace: the network of this cluster's pods. Label of a Gateway: the network that it gives
/// access to.
pub(crate) const NETWORK: &str = "topology.istio.io/network";
/// Every endpoint has it for subsets. On a Gateway of class `istio-remote`, it names the linked cluster behind it.
pub(crate) const CLUSTER: &str = "topology.istio.io/cluster";
/// Label of a Service: `true` merges its endpoints across clusters, unless `serviceScopeConfigs` has other rules.
pub(crate) const GLOBAL: &str = "istio.io/global";
/// Linkerd's label of a Service: other clusters see it as `<service>-<cluster>`.
pub(crate) const EXPORTED: &str = "mirror.linkerd.io/exported";
/// Linkerd's label of a Service: `member` adds its endpoints to `<service>-federated`.
pub(crate) const FEDERATED: &str = "mirror.linkerd.io/federated";
/// The value of [`GATEWAY_MANAGED`] for the objects of an east-west gateway.
pub const EAST_WEST_MANAGED: &str = "istio.io-eastwest-controller";
/// Label of a node.
pub(crate) const REGION: &str = "topology.kubernetes.io/region";
/// Label of a node.
pub(crate) const ZONE: &str = "topology.kubernetes.io/zone";
/// Label of a node.
pub(crate) const SUBZONE: &str = "topology.istio.io/subzone";
/// Label of an EndpointSlice: the Service that it belongs to.
pub(crate) const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Annotation of a Service or Namespace: which endpoints are preferred.
pub(crate) const TRAFFIC_DISTRIBUTION: &str = "networking.istio.io/traffic-distribution";
/// Label of a ServiceEntry: `false` disables address allocation for its hosts.
pub(crate) const AUTO_ALLOCATE: &str = "networking.istio.io/enable-autoallocate-ip";
/// Annotation of a ServiceEntry: how a waypoint connects to its endpoints.
pub(crate) const CONNECT_STRATEGY: &str = "istio.io/connect-strategy";
/// Annotation of a WorkloadEntry: the WorkloadGroup that it was auto-registered from.
pub const REGISTRATION_GROUP: &str = "istio.io/autoRegistrationGroup";
/// Annotation of a WorkloadEntry: what its machine last reported, as a [`crate::MachineStatus`].
pub const MACHINE_STATUS: &str = "culvert.io/machine-status";
/// Label that each namespace has, with its name as value.
pub(crate) const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";
/// The ConfigMap of the root namespace that holds the mesh's configuration under [`MESH_KEY`].
pub const MESH_CONFIG: &str = "istio";
/// The key of the mesh configuration in [`MESH_CONFIG`].
pub(crate) const MESH_KEY: &str = "mesh";
/// Annotation of a Gateway: `true` makes its waypoints report the deciding policy and rule in each response.
pub(crate) const EXPLAIN_POLICIES: &str = "culvert.io/explain-policies";

/// Annotation of a waypoint's Gateway: the service accounts whose `X-Forwarded-For` it trusts, as comma-separated
/// `namespace/name`.
pub(crate) const TRUSTED_GATEWAYS: &str = "culvert.io/trusted-gateways";

/// Labels that name a workload, the first that is set wins.
pub(crate) const WORKLOAD_NAME: [&str; 1] = ["service.istio.io/workload-name"];
/// Labels that name the canonical service, the first that is set wins.
pub(crate) const CANONICAL_NAME: [&str; 3] = [
    "service.istio.io/canonical-name",
    "app.kubernetes.io/name",
    "app",
];
/// Labels that name the canonical revision, the first that is set wins.
pub(crate) const CANONICAL_REVISION: [&str; 3] = [
    "service.istio.io/canonical-revision",
    "app.kubernetes.io/version",
    "version",
];

/// With the value `true`, lets traffic pass without an object's access restrictions that Culvert cannot run.
pub const IGNORE_GUARD: &str = "culvert.io/ignore-guard";
