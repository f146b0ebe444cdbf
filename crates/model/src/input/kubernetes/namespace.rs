// SPDX-License-Identifier: Apache-2.0
//! Model of a Namespace and of a Node's locality.

use k8s_openapi::api::core::v1 as core;
use kinds::linkerd::annotations::Annotations;

use crate::input::kubernetes::service::{Distribution, parse_distribution};
use crate::input::waypoint::{Bypass, Canary, IngressUse, WaypointChoice, parse_ingress_use};
use crate::object::{Labels, annotation};
use crate::wellknown;

/// A namespace and the defaults that its objects inherit.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Namespace {
    /// Its labels. Gateway listeners may select namespaces by them.
    pub labels: Labels,
    /// The default waypoint of its objects.
    pub waypoint: WaypointChoice,
    /// The default canary waypoint of its services.
    pub canary: Option<Canary>,
    /// Whether ingress traffic goes through the waypoint.
    pub ingress: Option<IngressUse>,
    /// Whether its pods accept traffic that bypasses their waypoints. The root namespace sets the mesh-wide default.
    pub bypass: Option<Bypass>,
    /// The default traffic distribution of its services.
    pub distribution: Option<Distribution>,
    /// The value of its network label. That of the control plane's namespace is the cluster's network.
    pub network: String,
    /// Empty while Linkerd support is off.
    pub linkerd: Annotations,
}

pub(crate) fn parse(namespace: &core::Namespace) -> Namespace {
    let meta = &namespace.metadata;
    let labels = meta.labels.clone().unwrap_or_default();
    Namespace {
        waypoint: WaypointChoice::parse(&labels),
        canary: Canary::parse(meta),
        ingress: parse_ingress_use(&labels),
        bypass: Bypass::parse(meta),
        distribution: annotation(meta, wellknown::TRAFFIC_DISTRIBUTION).map(parse_distribution),
        network: labels.get(wellknown::NETWORK).cloned().unwrap_or_default(),
        labels,
        linkerd: Annotations::default(),
    }
}

/// The locality of a node or workload.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Locality {
    pub region: String,
    /// Zone in the region.
    pub zone: String,
    /// Subzone in the zone.
    pub subzone: String,
}

/// Parses a Node's locality. Returns `None` if it has none of the three topology labels.
pub(crate) fn parse_node(node: &core::Node) -> Option<Locality> {
    let labels = node.metadata.labels.as_ref()?;
    let text = |key: &str| labels.get(key).cloned().unwrap_or_default();
    let locality = Locality {
        region: text(wellknown::REGION),
        zone: text(wellknown::ZONE),
        subzone: text(wellknown::SUBZONE),
    };
    (locality != Locality::default()).then_some(locality)
}
