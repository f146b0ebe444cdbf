// SPDX-License-Identifier: Apache-2.0
//! The source, destination and service labels of the `istio_tcp_*` metrics.
//!
//! A label set is a hashable value, so that its counters are looked up once. The label strings are built only when the
//! counters are registered.

use std::sync::Arc;

use hbone::wire::Baggage;
use mesh::{Service, Workload};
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

    /// The access log's `transport` field, set only if the addresses alone would be misleading.
    pub(super) fn transport(self) -> Option<&'static str> {
        match self {
            Self::SameNode => Some("same-node"),
            Self::MutualTls | Self::Unknown => None,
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
    pub pod: Arc<str>,
    pub workload: Arc<str>,
    pub namespace: Arc<str>,
    pub canonical_service: Arc<str>,
    pub canonical_revision: Arc<str>,
    pub app: Arc<str>,
    pub version: Arc<str>,
    pub cluster: Arc<str>,
    pub region: Arc<str>,
    pub zone: Arc<str>,
    pub principal: Option<SpiffeId>,
}

impl PeerLabels {
    /// The labels of a workload. The caller sets the principal, which must come from TLS or be a deliberate choice.
    pub(crate) fn from_workload(workload: &Workload) -> Self {
        Self {
            pod: workload.name.clone(),
            workload: workload.workload_name.clone(),
            namespace: workload.namespace.clone(),
            canonical_service: workload.canonical_name.clone(),
            canonical_revision: workload.canonical_revision.clone(),
            app: workload.canonical_name.clone(),
            version: workload.canonical_revision.clone(),
            cluster: workload.cluster_id.clone(),
            region: workload.locality.region.clone(),
            zone: workload.locality.zone.clone(),
            principal: None,
        }
    }

    /// The labels from a peer's baggage. They are unverified, so use them only for telemetry.
    pub(crate) fn from_baggage(baggage: &Baggage) -> Self {
        let text =
            |value: &Option<String>| -> Arc<str> { value.as_deref().unwrap_or_default().into() };
        let workload: Arc<str> = baggage
            .workload
            .as_ref()
            .map_or("", |(_, name)| name)
            .into();
        let revision = text(&baggage.revision);
        Self {
            pod: Arc::default(),
            app: workload.clone(),
            workload,
            namespace: text(&baggage.namespace),
            canonical_service: text(&baggage.service),
            version: revision.clone(),
            canonical_revision: revision,
            cluster: text(&baggage.cluster),
            region: text(&baggage.region),
            zone: text(&baggage.zone),
            principal: None,
        }
    }

    pub(crate) fn with_principal(self, principal: Option<SpiffeId>) -> Self {
        Self { principal, ..self }
    }

    /// The name in the access log: the pod, or else the canonical service.
    pub(crate) fn log_name(&self) -> Option<&str> {
        [&self.pod, &self.canonical_service]
            .into_iter()
            .map(|name| &**name)
            .find(|name| !name.is_empty())
    }
}

/// The service that a connection was addressed to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct ServiceName {
    pub hostname: Arc<str>,
    pub namespace: Arc<str>,
    pub name: Arc<str>,
}

impl From<&Service> for ServiceName {
    fn from(service: &Service) -> Self {
        Self {
            hostname: service.hostname.clone(),
            namespace: service.namespace.clone(),
            name: service.name.clone(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionLabels {
    pub reporter: Reporter,
    pub source: PeerLabels,
    pub destination: PeerLabels,
    pub service: Option<ServiceName>,
    pub security: Security,
}

impl ConnectionLabels {
    /// The source identity, if it is authenticated.
    pub(crate) fn source_identity(&self) -> Option<&SpiffeId> {
        self.authenticated_identity(&self.source)
    }

    pub(crate) fn destination_identity(&self) -> Option<&SpiffeId> {
        self.authenticated_identity(&self.destination)
    }

    fn authenticated_identity<'a>(&self, peer: &'a PeerLabels) -> Option<&'a SpiffeId> {
        let principal = peer.principal.as_ref();
        principal.filter(|_| self.security.is_authenticated())
    }

    /// Whether both label sets map to the same metric series.
    pub(super) fn same_series(&self, other: &Self) -> bool {
        let series = |labels: &Self| {
            let mut labels = labels.clone();
            labels.source.pod = Arc::default();
            labels.destination.pod = Arc::default();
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
        let none = ServiceName::default();
        let service = self.service.as_ref().unwrap_or(&none);
        let (source, destination) = (&self.source, &self.destination);
        f(&[
            ("reporter", self.reporter.as_str()),
            ("source_workload", or_unknown(&source.workload)),
            (
                "source_canonical_service",
                or_unknown(&source.canonical_service),
            ),
            (
                "source_canonical_revision",
                or_unknown(&source.canonical_revision),
            ),
            ("source_workload_namespace", or_unknown(&source.namespace)),
            ("source_principal", principal(source)),
            ("source_app", or_unknown(&source.app)),
            ("source_version", or_unknown(&source.version)),
            ("source_cluster", or_unknown(&source.cluster)),
            ("destination_service", or_unknown(&service.hostname)),
            (
                "destination_service_namespace",
                or_unknown(&service.namespace),
            ),
            ("destination_service_name", or_unknown(&service.name)),
            ("destination_workload", or_unknown(&destination.workload)),
            (
                "destination_canonical_service",
                or_unknown(&destination.canonical_service),
            ),
            (
                "destination_canonical_revision",
                or_unknown(&destination.canonical_revision),
            ),
            (
                "destination_workload_namespace",
                or_unknown(&destination.namespace),
            ),
            ("destination_principal", principal(destination)),
            ("destination_app", or_unknown(&destination.app)),
            ("destination_version", or_unknown(&destination.version)),
            ("destination_cluster", or_unknown(&destination.cluster)),
            ("request_protocol", "tcp"),
            ("response_flags", flag.as_str()),
            ("connection_security_policy", self.security.as_str()),
            ("source_region", or_unknown(&source.region)),
            ("source_zone", or_unknown(&source.zone)),
            ("destination_region", or_unknown(&destination.region)),
            ("destination_zone", or_unknown(&destination.zone)),
        ])
    }
}

fn or_unknown(text: &str) -> &str {
    if text.is_empty() { "unknown" } else { text }
}

fn principal(peer: &PeerLabels) -> &str {
    peer.principal.as_ref().map_or("unknown", SpiffeId::as_str)
}
