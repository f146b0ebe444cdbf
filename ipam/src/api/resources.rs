// SPDX-License-Identifier: Apache-2.0
//! The resources that this program uses.

pub use cluster::Resource;

pub const NODES: Resource = resource("", &["v1"], "Node", "nodes");
pub const PODS: Resource = resource("", &["v1"], "Pod", "pods");
pub const NAMESPACES: Resource = resource("", &["v1"], "Namespace", "namespaces");
pub const SERVICES: Resource = resource("", &["v1"], "Service", "services");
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
pub const LEASES: Resource = resource("coordination.k8s.io", &["v1"], "Lease", "leases");
pub const CILIUM_NODES: Resource = resource("cilium.io", &["v2"], "CiliumNode", "ciliumnodes");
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
