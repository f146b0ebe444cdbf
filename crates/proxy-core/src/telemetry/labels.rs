// SPDX-License-Identifier: Apache-2.0
//! The source, destination and service labels of Istio's standard metrics.
//!
//! They are hashable values, so that the counters of a label set are looked up once. The name and value pairs are built
//! only when the counters are registered.

use std::sync::Arc;

use hbone::wire::Baggage;
use mesh::{Service, Workload};
use spiffe::SpiffeId;

const SOURCE_NAMES: [&str; 8] = [
    "source_workload",
    "source_canonical_service",
    "source_canonical_revision",
    "source_workload_namespace",
    "source_principal",
    "source_app",
    "source_version",
    "source_cluster",
];

const DESTINATION_NAMES: [&str; 8] = [
    "destination_workload",
    "destination_canonical_service",
    "destination_canonical_revision",
    "destination_workload_namespace",
    "destination_principal",
    "destination_app",
    "destination_version",
    "destination_cluster",
];

/// The labels of a source or a destination. An empty string is reported as `unknown`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct WorkloadLabels {
    pub workload: Arc<str>,
    pub namespace: Arc<str>,
    pub canonical_service: Arc<str>,
    pub canonical_revision: Arc<str>,
    /// `None`: the canonical service.
    pub app: Option<Arc<str>>,
    pub cluster: Arc<str>,
    pub principal: Option<SpiffeId>,
}

impl WorkloadLabels {
    /// The labels of a workload. The caller sets the principal, which must come from TLS or be a deliberate choice.
    pub fn from_workload(workload: &Workload) -> Self {
        Self {
            workload: workload.workload_name.clone(),
            namespace: workload.namespace.clone(),
            canonical_service: workload.canonical_name.clone(),
            canonical_revision: workload.canonical_revision.clone(),
            app: None,
            cluster: workload.cluster_id.clone(),
            principal: None,
        }
    }

    /// The labels from a peer's baggage, which is unverified and fit only for telemetry. As in Istio's ztunnel, `app`
    /// is the workload name.
    pub fn from_baggage(baggage: &Baggage) -> Self {
        let text = |value: &Option<String>| Arc::from(value.as_deref().unwrap_or_default());
        let workload = Arc::<str>::from(baggage.workload.as_ref().map_or("", |(_, name)| name));
        Self {
            app: Some(workload.clone()),
            workload,
            namespace: text(&baggage.namespace),
            canonical_service: text(&baggage.service),
            canonical_revision: text(&baggage.revision),
            cluster: text(&baggage.cluster),
            principal: None,
        }
    }

    /// The labels of an authenticated peer that xDS does not describe. The namespace is the certificate's if the
    /// baggage has none.
    pub fn from_peer(baggage: Option<&Baggage>, identity: &SpiffeId) -> Self {
        let mut labels = baggage.map(Self::from_baggage).unwrap_or_default();
        if labels.namespace.is_empty() {
            labels.namespace = identity.namespace().into();
        }
        labels.with_principal(identity.clone())
    }

    pub fn with_principal(self, principal: SpiffeId) -> Self {
        let principal = Some(principal);
        Self { principal, ..self }
    }

    /// The `source_*` labels.
    pub fn as_source(&self) -> impl Iterator<Item = (&str, &str)> {
        SOURCE_NAMES.into_iter().zip(self.values())
    }

    /// In the order of [`SOURCE_NAMES`] and [`DESTINATION_NAMES`].
    fn values(&self) -> [&str; 8] {
        [
            &*self.workload,
            &self.canonical_service,
            &self.canonical_revision,
            &self.namespace,
            self.principal.as_ref().map_or("", SpiffeId::as_str),
            self.app.as_ref().unwrap_or(&self.canonical_service),
            &self.canonical_revision,
            &self.cluster,
        ]
        .map(or_unknown)
    }
}

/// The service that a connection or request was addressed to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ServiceName {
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

/// The 20 labels that every standard metric starts with, in a fixed order.
pub fn standard_labels<'l>(
    reporter: &'l str,
    source: &'l WorkloadLabels,
    service: Option<&'l ServiceName>,
    destination: &'l WorkloadLabels,
) -> impl Iterator<Item = (&'l str, &'l str)> {
    let names = service.map(|service| [&*service.hostname, &service.namespace, &service.name]);
    let [hostname, namespace, name] = names.unwrap_or_default().map(or_unknown);
    std::iter::once(("reporter", reporter))
        .chain(source.as_source())
        .chain([
            ("destination_service", hostname),
            ("destination_service_namespace", namespace),
            ("destination_service_name", name),
        ])
        .chain(DESTINATION_NAMES.into_iter().zip(destination.values()))
}

/// A label value, with Istio's placeholder for an empty one.
pub fn or_unknown(text: &str) -> &str {
    if text.is_empty() { "unknown" } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn app_is_the_canonical_service_unless_only_baggage_is_known() {
        let identity: SpiffeId = "spiffe://cluster.local/ns/shop/sa/db".parse().unwrap();
        let mut workload = Workload::new("uid", "shop", identity.clone());
        workload.workload_name = "db-v2".into();
        workload.canonical_name = "db".into();
        workload.canonical_revision = "v2".into();
        workload.cluster_id = "east".into();
        let destination = WorkloadLabels::from_workload(&workload).with_principal(identity);
        let baggage = "k8s.deployment.name=web-v1,service.name=web,service.version=v1";
        let source = WorkloadLabels::from_baggage(&Baggage::parse(baggage));
        let labels = standard_labels("waypoint", &source, None, &destination);
        let labels: Vec<_> = labels
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        assert_eq!(
            labels.join(" "),
            "reporter=waypoint source_workload=web-v1 source_canonical_service=web source_canonical_revision=v1 \
             source_workload_namespace=unknown source_principal=unknown source_app=web-v1 source_version=v1 \
             source_cluster=unknown destination_service=unknown destination_service_namespace=unknown \
             destination_service_name=unknown destination_workload=db-v2 destination_canonical_service=db \
             destination_canonical_revision=v2 destination_workload_namespace=shop \
             destination_principal=spiffe://cluster.local/ns/shop/sa/db destination_app=db destination_version=v2 \
             destination_cluster=east"
        );
    }
}
