// SPDX-License-Identifier: Apache-2.0
//! What to watch, and the URL paths of kinds and objects.

use kinds::{Kind, ObjectKey};

/// Selects the objects of one [`Kind`] or [`Resource`] to watch, and whether to fetch them in full.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchSpec<K = Kind> {
    pub(super) kind: K,
    pub(super) filter: Filter,
    is_required: bool,
}

/// A resource of the API server, which need not be one of the mesh's kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Resource {
    /// The API group; empty for the core group.
    pub group: &'static str,
    /// The API versions to try, in order of preference. Not empty.
    pub versions: &'static [&'static str],
    /// The kind of its objects.
    pub kind: &'static str,
    /// Its name in URL paths.
    pub plural: &'static str,
}

impl From<Kind> for Resource {
    fn from(kind: Kind) -> Self {
        Self {
            group: kind.group(),
            versions: kind.versions(),
            kind: kind.name(),
            plural: kind.plural(),
        }
    }
}

/// The parts of an object to request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Projection {
    /// The whole object.
    #[default]
    Full,
    /// Its metadata only.
    Metadata,
}

/// Which objects of a resource to watch. The default is all of them, in full.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Filter {
    /// The only namespace to watch.
    pub(super) namespace: Option<String>,
    /// A field selector.
    pub(super) fields: Option<String>,
    /// A label selector.
    pub(super) labels: Option<String>,
    /// The parts of each object.
    pub(super) projection: Projection,
}

impl<K> WatchSpec<K> {
    /// All objects of a kind.
    pub fn all(kind: K) -> Self {
        Self {
            kind,
            filter: Filter::default(),
            is_required: false,
        }
    }

    /// All objects of a kind, metadata only: spec and status stay empty.
    pub fn metadata(kind: K) -> Self {
        let mut spec = Self::all(kind);
        spec.filter.projection = Projection::Metadata;
        spec
    }

    /// Restricts the watch to one namespace, which needs no cluster-wide permission.
    pub fn in_namespace(mut self, namespace: impl Into<String>) -> Self {
        self.filter.namespace = Some(namespace.into());
        self
    }

    /// Sets a field selector, such as `spec.nodeName=a`.
    pub fn with_fields(mut self, fields: impl Into<String>) -> Self {
        self.filter.fields = Some(fields.into());
        self
    }

    /// Sets a label selector, such as `app=web`. An object that stops matching counts as deleted.
    pub fn with_labels(mut self, labels: impl Into<String>) -> Self {
        self.filter.labels = Some(labels.into());
        self
    }
}

impl WatchSpec {
    /// Makes the initial sync wait for the kind, even if it is one of [`Kind::ADVISORY`].
    pub fn required(mut self) -> Self {
        self.is_required = true;
        self
    }

    pub(super) fn is_advisory(&self) -> bool {
        self.kind.is_advisory() && !self.is_required
    }

    /// The watched kind.
    pub fn kind(&self) -> Kind {
        self.kind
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
        for (kind, is_custom) in [
            (Kind::Pod, false),
            (Kind::Deployment, false),
            (Kind::EndpointSlice, false),
            (Kind::Ingress, false),
            (Kind::HTTPRoute, true),
            (Kind::ServiceEntry, true),
            (Kind::GatewayPolicy, true),
        ] {
            assert_eq!(crd_path(kind).is_some(), is_custom, "{kind}");
        }
    }
}
