// SPDX-License-Identifier: Apache-2.0
//! The labels of ztunnel's `istio_tcp_*` metrics: the standard ones, the transport security and the locality.

use std::sync::Arc;

use hbone::wire::Baggage;
use mesh::{Workload, WorkloadName};
use network_policy::Protocol;
use proxy_core::telemetry::{ServiceName, WorkloadLabels, or_unknown, standard_labels};
use spiffe::SpiffeId;

use crate::failure::ResponseFlag;

/// Which proxy reports the metric: the client's or the server's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum Reporter {
    Source,
    Destination,
}

impl Reporter {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Destination => "destination",
        }
    }

    /// The traffic direction from the pod's view.
    pub(crate) fn direction(self) -> &'static str {
        match self {
            Self::Source => "outbound",
            Self::Destination => "inbound",
        }
    }
}

/// The transport security of a connection: the `connection_security_policy` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Security {
    MutualTls,
    /// Plaintext between two pods of this node, through this process, which holds the certificates of both.
    SameNode,
    Unknown,
}

impl Security {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::MutualTls => "mutual_tls",
            Self::SameNode => "none",
            Self::Unknown => "unknown",
        }
    }

    /// Whether both identities are authenticated.
    pub(crate) fn is_authenticated(self) -> bool {
        match self {
            Self::MutualTls | Self::SameNode => true,
            Self::Unknown => false,
        }
    }
}

/// The labels of a connection's source or destination. An empty string means unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct PeerLabels {
    /// The pod, for the access log only.
    pub pod: WorkloadName,
    pub standard: WorkloadLabels,
    pub region: Arc<str>,
    pub zone: Arc<str>,
}

impl PeerLabels {
    /// The labels of a workload, with the identity that the control plane gives it.
    pub(crate) fn with_identity_of(workload: &Workload) -> Self {
        Self::from_workload(workload).with_principal(Some(workload.identity.clone()))
    }

    /// The labels of a workload. The caller sets the principal, which must come from TLS or be a deliberate choice.
    pub(crate) fn from_workload(workload: &Workload) -> Self {
        Self {
            pod: workload.name.clone(),
            standard: WorkloadLabels::from_workload(workload),
            region: workload.locality.region.clone(),
            zone: workload.locality.zone.clone(),
        }
    }

    /// The labels from a peer's identity and baggage. The baggage is unverified, so use them only for telemetry.
    pub(crate) fn from_peer(baggage: Option<&Baggage>, identity: &SpiffeId) -> Self {
        let text = |value: Option<&String>| Arc::from(value.map_or("", String::as_str));
        Self {
            pod: WorkloadName::default(),
            standard: WorkloadLabels::from_peer(baggage, identity),
            region: text(baggage.and_then(|baggage| baggage.region.as_ref())),
            zone: text(baggage.and_then(|baggage| baggage.zone.as_ref())),
        }
    }

    pub(crate) fn with_principal(mut self, principal: Option<SpiffeId>) -> Self {
        self.standard.principal = principal;
        self
    }

    /// The name in the access log: the pod, or else the canonical service.
    pub(crate) fn log_name(&self) -> Option<&str> {
        [&*self.pod, &*self.standard.canonical_service]
            .into_iter()
            .find(|name| !name.is_empty())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionLabels {
    pub reporter: Reporter,
    pub source: PeerLabels,
    pub destination: PeerLabels,
    pub service: Option<ServiceName>,
    pub security: Security,
    /// A UDP flow counts as a connection.
    pub protocol: Protocol,
    /// Whether it is a leg of a detour. Only the connection that takes the detour is counted, apart from failures.
    pub is_detour: bool,
}

impl ConnectionLabels {
    /// `None` for TCP, which Istio's logs do not name.
    pub(super) fn other_protocol(&self) -> Option<&'static str> {
        (self.protocol == Protocol::Udp).then_some("udp")
    }

    /// The access log's `transport` field, set only if the addresses alone would be misleading.
    pub(super) fn transport(&self) -> Option<&'static str> {
        match self.security {
            _ if self.is_detour => Some("detour"),
            Security::SameNode => Some("same-node"),
            Security::MutualTls | Security::Unknown => None,
        }
    }

    /// The source identity, if it is authenticated.
    pub(crate) fn source_identity(&self) -> Option<&SpiffeId> {
        self.authenticated_identity(&self.source)
    }

    pub(crate) fn destination_identity(&self) -> Option<&SpiffeId> {
        self.authenticated_identity(&self.destination)
    }

    fn authenticated_identity<'a>(&self, peer: &'a PeerLabels) -> Option<&'a SpiffeId> {
        let principal = peer.standard.principal.as_ref();
        principal.filter(|_| self.security.is_authenticated())
    }

    /// Whether both label sets map to the same metric series.
    pub(super) fn same_series(&self, other: &Self) -> bool {
        let series = |labels: &Self| {
            let mut labels = labels.clone();
            labels.source.pod = WorkloadName::default();
            labels.destination.pod = WorkloadName::default();
            labels
        };
        series(self) == series(other)
    }

    /// Calls `f` with the labels under Istio's names, in a fixed order. Pod names are omitted because of their
    /// cardinality.
    pub(super) fn with_flag<T>(
        &self,
        flag: ResponseFlag,
        f: impl FnOnce(&[(&str, &str)]) -> T,
    ) -> T {
        let (source, destination) = (&self.source, &self.destination);
        let (reporter, service) = (self.reporter.as_str(), self.service.as_ref());
        let standard = standard_labels(reporter, &source.standard, service, &destination.standard);
        let mut labels = standard.chain([
            ("request_protocol", self.other_protocol().unwrap_or("tcp")),
            ("response_flags", flag.as_str()),
            ("connection_security_policy", self.security.as_str()),
            ("source_region", or_unknown(&source.region)),
            ("source_zone", or_unknown(&source.zone)),
            ("destination_region", or_unknown(&destination.region)),
            ("destination_zone", or_unknown(&destination.zone)),
        ]);
        // An array, because every failed connection gets here.
        f(&[(); 27].map(|()| labels.next().unwrap_or_default()))
    }
}
