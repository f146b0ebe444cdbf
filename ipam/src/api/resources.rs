// SPDX-License-Identifier: Apache-2.0
//! The resources that this program uses.

pub use cluster::Resource;

pub const NODES: Resource = resource("", &["v1"], "Node", "nodes");
pub const PODS: Resource = resource("", &["v1"], "Pod", "pods");
pub const NAMESPACES: Resource = resource("", &["v1"], "Namespace", "namespaces");
pub const SERVICES: Resource = resource("", &["v1"], "Service", "services");
pub const SECRETS: Resource = resource("", &["v1"], "Secret", "secrets");
pub const CONFIG_MAPS: Resource = resource("", &["v1"], "ConfigMap", "configmaps");
pub const DEPLOYMENTS: Resource = resource("apps", &["v1"], "Deployment", "deployments");
pub const EVENTS: Resource = resource("", &["v1"], "Event", "events");
pub const ENDPOINT_SLICES: Resource = resource(
    "discovery.k8s.io",
    &["v1"],
    "EndpointSlice",
    "endpointslices",
);
pub const SERVICE_CIDRS: Resource = resource(
    "networking.k8s.io",
    &["v1", "v1beta1"],
    "ServiceCIDR",
    "servicecidrs",
);
pub const NETWORK_POLICIES: Resource = resource(
    "networking.k8s.io",
    &["v1"],
    "NetworkPolicy",
    "networkpolicies",
);
pub const LEASES: Resource = resource("coordination.k8s.io", &["v1"], "Lease", "leases");
pub const CILIUM_NODES: Resource = resource("cilium.io", &["v2"], "CiliumNode", "ciliumnodes");
pub const CILIUM_NETWORK_POLICIES: Resource = resource(
    "cilium.io",
    &["v2"],
    "CiliumNetworkPolicy",
    "ciliumnetworkpolicies",
);
pub const CIDR_GROUPS: Resource = resource(
    "cilium.io",
    &["v2", "v2alpha1"],
    "CiliumCIDRGroup",
    "ciliumcidrgroups",
);
pub const POD_IP_POOLS: Resource = resource(
    "cilium.io",
    &["v2", "v2alpha1"],
    "CiliumPodIPPool",
    "ciliumpodippools",
);
pub const LOAD_BALANCER_IP_POOLS: Resource = resource(
    "cilium.io",
    &["v2", "v2alpha1"],
    "CiliumLoadBalancerIPPool",
    "ciliumloadbalancerippools",
);
pub const L2_ANNOUNCEMENT_POLICIES: Resource = resource(
    "cilium.io",
    &["v2", "v2alpha1"],
    "CiliumL2AnnouncementPolicy",
    "ciliuml2announcementpolicies",
);
pub const BGP_CLUSTER_CONFIGS: Resource = resource(
    "cilium.io",
    &["v2"],
    "CiliumBGPClusterConfig",
    "ciliumbgpclusterconfigs",
);
pub const BGP_PEER_CONFIGS: Resource = resource(
    "cilium.io",
    &["v2"],
    "CiliumBGPPeerConfig",
    "ciliumbgppeerconfigs",
);
pub const BGP_ADVERTISEMENTS: Resource = resource(
    "cilium.io",
    &["v2"],
    "CiliumBGPAdvertisement",
    "ciliumbgpadvertisements",
);
pub const BGP_NODE_OVERRIDES: Resource = resource(
    "cilium.io",
    &["v2"],
    "CiliumBGPNodeConfigOverride",
    "ciliumbgpnodeconfigoverrides",
);

const fn resource(
    group: &'static str,
    versions: &'static [&'static str],
    kind: &'static str,
    plural: &'static str,
) -> Resource {
    Resource {
        group,
        versions,
        kind,
        plural,
    }
}
