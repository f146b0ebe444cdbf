// SPDX-License-Identifier: Apache-2.0
//! What to watch, and the URL paths of kinds and objects.

use kinds::{Kind, ObjectKey};

/// Selects the objects of one kind to watch, and whether to fetch them in full.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchSpec {
    pub(crate) kind: Kind,
    pub(crate) namespace: Option<String>,
    pub(crate) fields: Option<String>,
    pub(crate) labels: Option<String>,
    pub(crate) projection: Projection,
}

/// The parts of an object to request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Projection {
    /// The whole object.
    #[default]
    Full,
    /// Its metadata only.
    Metadata,
}

/// Which objects of a resource to watch. The default is all of them, in full.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// The only namespace to watch.
    pub namespace: Option<String>,
    /// A field selector.
    pub fields: Option<String>,
    /// A label selector.
    pub labels: Option<String>,
    /// The parts of each object.
    pub projection: Projection,
}

impl WatchSpec {
    /// All objects of a kind.
    pub fn all(kind: Kind) -> Self {
        Self {
            kind,
            namespace: None,
            fields: None,
            labels: None,
            projection: Projection::Full,
        }
    }

    /// All objects of a kind, metadata only: spec and status stay empty.
    pub fn metadata(kind: Kind) -> Self {
        Self {
            projection: Projection::Metadata,
            ..Self::all(kind)
        }
    }

    pub(super) fn filter(&self) -> Filter {
        Filter {
            namespace: self.namespace.clone(),
            fields: self.fields.clone(),
            labels: self.labels.clone(),
            projection: self.projection,
        }
    }

    /// The watched kind.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Restricts the watch to one namespace, which needs no cluster-wide permission.
    pub fn in_namespace(self, namespace: impl Into<String>) -> Self {
        Self {
            namespace: Some(namespace.into()),
            ..self
        }
    }

    /// Sets a field selector, such as `spec.nodeName=a`.
    pub fn with_fields(self, fields: impl Into<String>) -> Self {
        Self {
            fields: Some(fields.into()),
            ..self
        }
    }

    /// Sets a label selector, such as `app=web`. An object that stops matching counts as deleted.
    pub fn with_labels(self, labels: impl Into<String>) -> Self {
        Self {
            labels: Some(labels.into()),
            ..self
        }
    }

    /// The URL path of an object, in the kind's preferred API version.
    pub fn path_of(&self, key: &ObjectKey) -> String {
        self.object_path(self.kind.versions()[0], key)
    }

    /// The URL path of one object in the given API version. Its name and namespace must be valid.
    pub(crate) fn object_path(&self, version: &str, object: &ObjectKey) -> String {
        let group = group_path(self.kind, version);
        let (plural, name) = (self.kind.plural(), percent_encode(&object.name));
        match &object.namespace {
            Some(namespace) => format!(
                "{group}/namespaces/{}/{plural}/{name}",
                percent_encode(namespace)
            ),
            None => format!("{group}/{plural}/{name}"),
        }
    }
}

/// The URL path of the kind's API group and version.
pub(crate) fn group_path(kind: Kind, version: &str) -> String {
    match kind.group() {
        "" => format!("/api/{version}"),
        group => format!("/apis/{group}/{version}"),
    }
}

/// The URL path of the kind's CRD; None for built-in kinds.
pub(crate) fn crd_path(kind: Kind) -> Option<String> {
    let built_in = matches!(
        kind.group(),
        "" | "apps" | "autoscaling" | "discovery.k8s.io" | "networking.k8s.io" | "policy"
    );
    const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    (!built_in).then(|| format!("{CRDS}/{}.{}", kind.plural(), kind.group()))
}

/// Encodes a segment of a URL path.
pub fn percent_encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                encoded.push(char::from(byte));
            }
            _ => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_custom_kinds_have_a_crd() {
        let custom = |kind: &&Kind| crd_path(**kind).is_some();
        let custom: Vec<_> = Kind::ALL.iter().filter(custom).collect();
        assert_eq!(
            custom,
            [
                &Kind::GatewayClass,
                &Kind::Gateway,
                &Kind::ListenerSet,
                &Kind::ServiceEntry,
                &Kind::WorkloadEntry,
                &Kind::ReferenceGrant,
                &Kind::HTTPRoute,
                &Kind::GRPCRoute,
                &Kind::TLSRoute,
                &Kind::TCPRoute,
                &Kind::BackendTLSPolicy,
                &Kind::PeerAuthentication,
                &Kind::AuthorizationPolicy,
                &Kind::DestinationRule,
                &Kind::IstioGateway,
                &Kind::VirtualService,
                &Kind::RequestAuthentication,
                &Kind::Telemetry,
                &Kind::WasmPlugin,
                &Kind::TrafficExtension,
            ]
        );
    }
}
