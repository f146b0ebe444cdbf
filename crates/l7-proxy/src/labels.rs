// SPDX-License-Identifier: Apache-2.0
//! The source and destination labels of Istio's standard metrics, as a waypoint or an ingress gateway reports them.

use proxy_core::telemetry::{ServiceName, WorkloadLabels, standard_labels};

/// The `connection_security_policy` label: how the upstream connection is secured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ConnectionSecurity {
    MutualTls,
    None,
}

/// The kind of proxy that reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reporter {
    Waypoint,
    /// It is the source of the traffic that it reports.
    Gateway,
    /// The proxies at both ends report the same connection, so it has a `reporter` value of its own.
    EastWest,
}

impl Reporter {
    /// The `direction` field of the access log.
    pub(crate) fn direction(self) -> &'static str {
        match self {
            Self::Waypoint => "waypoint",
            Self::Gateway => "gateway",
            Self::EastWest => "east-west",
        }
    }
}

/// The labels that all standard metrics share.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MetricLabels {
    pub source: WorkloadLabels,
    pub destination: WorkloadLabels,
    pub service: Option<ServiceName>,
    pub security: ConnectionSecurity,
}

impl MetricLabels {
    /// The host name of the destination service.
    pub(crate) fn service_host(&self) -> Option<&str> {
        self.service.as_ref().map(|service| &*service.hostname)
    }

    /// The source and destination cluster for the access log, if they differ.
    pub(crate) fn clusters(&self) -> Option<(&str, &str)> {
        let (source, destination) = (&*self.source.cluster, &*self.destination.cluster);
        let are_known = !source.is_empty() && !destination.is_empty();
        (are_known && source != destination).then_some((source, destination))
    }

    /// Calls `f` with the labels under Istio's names, in a fixed order, followed by the metric-specific `extra` ones.
    pub(crate) fn with_pairs<T>(
        &self,
        reporter: Reporter,
        extra: &[(&str, &str)],
        f: impl FnOnce(&[(&str, &str)]) -> T,
    ) -> T {
        let (reporter, security) = match (reporter, self.security) {
            (Reporter::Waypoint, ConnectionSecurity::MutualTls) => ("waypoint", "mutual_tls"),
            (Reporter::Waypoint, ConnectionSecurity::None) => ("waypoint", "none"),
            // As in Istio, a source does not report the security policy.
            (Reporter::Gateway, _) => ("source", "unknown"),
            (Reporter::EastWest, ConnectionSecurity::MutualTls) => ("east-west", "mutual_tls"),
            (Reporter::EastWest, ConnectionSecurity::None) => ("east-west", "none"),
        };
        let service = self.service.as_ref();
        let standard = standard_labels(reporter, &self.source, service, &self.destination);
        let labels = standard.chain([("connection_security_policy", security)]);
        f(&labels.chain(extra.iter().copied()).collect::<Vec<_>>())
    }
}

/// A workload, as attributes show it.
pub(crate) fn peer_attributes(labels: &WorkloadLabels) -> l7_rules::attributes::Peer {
    l7_rules::attributes::Peer {
        identity: labels.principal.clone(),
        workload: labels.workload.clone(),
        namespace: labels.namespace.clone(),
        service: labels.canonical_service.clone(),
        revision: labels.canonical_revision.clone(),
        cluster: labels.cluster.clone(),
    }
}
