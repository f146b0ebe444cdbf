// SPDX-License-Identifier: Apache-2.0
//! The source and destination labels of Istio's standard metrics, as a waypoint reports them.

use std::sync::Arc;

use hbone::wire::Baggage;
use mesh::{Service, Workload};
use spiffe::SpiffeId;

/// The labels of a source or a destination. An empty string is reported as `unknown`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct PeerLabels {
    pub workload: Arc<str>,
    pub namespace: Arc<str>,
    pub canonical_service: Arc<str>,
    pub canonical_revision: Arc<str>,
    pub cluster: Arc<str>,
    pub principal: Option<SpiffeId>,
}

impl PeerLabels {
    /// Labels from xDS workload data. The caller sets the principal, which must come from TLS.
    pub fn from_workload(workload: &Workload) -> Self {
        Self {
            workload: workload.workload_name.clone(),
            namespace: workload.namespace.clone(),
            canonical_service: workload.canonical_name.clone(),
            canonical_revision: workload.canonical_revision.clone(),
            cluster: workload.cluster_id.clone(),
            principal: None,
        }
    }

    /// Labels from the client's baggage header, which is unverified and fit only for telemetry.
    pub fn from_baggage(baggage: &Baggage) -> Self {
        let text =
            |value: &Option<String>| -> Arc<str> { value.as_deref().unwrap_or_default().into() };
        let name = baggage.workload.as_ref().map(|(_, name)| name.clone());
        Self {
            workload: text(&name),
            namespace: text(&baggage.namespace),
            canonical_service: text(&baggage.service),
            canonical_revision: text(&baggage.revision),
            cluster: text(&baggage.cluster),
            principal: None,
        }
    }

    pub fn with_principal(self, principal: SpiffeId) -> Self {
        Self {
            principal: Some(principal),
            ..self
        }
    }
}

/// The `connection_security_policy` label: how the upstream connection is secured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ConnectionSecurity {
    MutualTls,
    None,
}

/// Hostname, namespace and short name of a service.
pub type ServiceNames = [Arc<str>; 3];

/// The labels that all standard metrics share.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MetricLabels {
    pub source: PeerLabels,
    pub destination: PeerLabels,
    /// The destination service.
    pub service: Option<ServiceNames>,
    pub security: ConnectionSecurity,
}

impl MetricLabels {
    pub(crate) fn service_names(service: &Service) -> ServiceNames {
        [
            service.hostname.clone(),
            service.namespace.clone(),
            service.name.clone(),
        ]
    }

    /// Calls `f` with the labels under Istio's names, in a fixed order, followed by the metric-specific `extra` ones.
    pub(crate) fn with_pairs<T>(
        &self,
        extra: &[(&str, &str)],
        f: impl FnOnce(&[(&str, &str)]) -> T,
    ) -> T {
        let [host, namespace, name] = match &self.service {
            Some(names) => [&*names[0], &*names[1], &*names[2]],
            None => [""; 3],
        };
        let (source, destination) = (&self.source, &self.destination);
        let mut labels = vec![
            ("reporter", "waypoint"),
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
            ("source_app", or_unknown(&source.canonical_service)),
            ("source_version", or_unknown(&source.canonical_revision)),
            ("source_cluster", or_unknown(&source.cluster)),
            ("destination_service", or_unknown(host)),
            ("destination_service_namespace", or_unknown(namespace)),
            ("destination_service_name", or_unknown(name)),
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
            (
                "destination_app",
                or_unknown(&destination.canonical_service),
            ),
            (
                "destination_version",
                or_unknown(&destination.canonical_revision),
            ),
            ("destination_cluster", or_unknown(&destination.cluster)),
            (
                "connection_security_policy",
                match self.security {
                    ConnectionSecurity::MutualTls => "mutual_tls",
                    ConnectionSecurity::None => "none",
                },
            ),
        ];
        labels.extend_from_slice(extra);
        f(&labels)
    }
}

fn or_unknown(text: &str) -> &str {
    if text.is_empty() { "unknown" } else { text }
}

fn principal(peer: &PeerLabels) -> &str {
    peer.principal.as_ref().map_or("unknown", SpiffeId::as_str)
}
