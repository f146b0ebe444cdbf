// SPDX-License-Identifier: Apache-2.0
//! The client, server and service of a tap event, and the selectors that filter on them.

use std::net::SocketAddr;

use admin_api::tap;

use crate::telemetry::{ServiceName, WorkloadLabels};

pub type Peer<'e> = tap::Peer<&'e str>;
pub type Peers<'e> = tap::Peers<&'e str>;

/// A client or a server, from its metric labels.
pub fn peer<'e>(
    address: Option<SocketAddr>,
    labels: &'e WorkloadLabels,
    pod: &'e str,
    identity: Option<&'e spiffe::SpiffeId>,
) -> Peer<'e> {
    Peer {
        address,
        namespace: &labels.namespace,
        workload: &labels.workload,
        pod,
        identity: identity.map_or("", spiffe::SpiffeId::as_str),
    }
}

/// The ends of traffic whose server is not a waypoint.
pub fn peers<'e>(
    client: Peer<'e>,
    server: Peer<'e>,
    service: Option<&'e ServiceName>,
) -> Peers<'e> {
    Peers {
        client,
        server,
        service_namespace: service.map_or("", |service| &service.namespace),
        service_name: service.map_or("", |service| &service.name),
        via_waypoint: false,
    }
}

/// `namespace/NAME`, or `workload`, `pod` or `service` followed by `/NAMESPACE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Selector {
    Namespace(String),
    Workload(String, String),
    Pod(String, String),
    Service(String, String),
}

impl Selector {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let parts: Vec<&str> = text.split('/').collect();
        match parts[..] {
            _ if parts.contains(&"") => None,
            ["namespace", name] => Some(Self::Namespace(name.into())),
            ["workload", namespace, name] => Some(Self::Workload(namespace.into(), name.into())),
            ["pod", namespace, name] => Some(Self::Pod(namespace.into(), name.into())),
            ["service", namespace, name] => Some(Self::Service(namespace.into(), name.into())),
            _ => None,
        }
    }

    pub(super) fn matches_client(&self, peers: &Peers<'_>) -> bool {
        self.matches(&peers.client)
    }

    /// A service and its namespace match even if no endpoint was picked.
    pub(super) fn matches_server(&self, peers: &Peers<'_>) -> bool {
        let is_service = match self {
            Self::Namespace(name) => name == peers.service_namespace,
            Self::Service(namespace, name) => {
                namespace == peers.service_namespace && name == peers.service_name
            }
            Self::Workload(..) | Self::Pod(..) => false,
        };
        is_service || self.matches(&peers.server)
    }

    fn matches(&self, peer: &Peer<'_>) -> bool {
        match self {
            Self::Namespace(name) => name == peer.namespace,
            Self::Workload(namespace, name) => namespace == peer.namespace && name == peer.workload,
            Self::Pod(namespace, name) => namespace == peer.namespace && name == peer.pod,
            Self::Service(..) => false,
        }
    }
}
