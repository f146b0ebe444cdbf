// SPDX-License-Identifier: Apache-2.0
//! The references to resources that all commands take.

use std::str::FromStr;

use crate::client::kubectl::name;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Namespace,
    Workload,
    Pod,
    Service,
}

impl Kind {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let text = text.to_ascii_lowercase();
        let singular = text.strip_suffix('s').filter(|kind| kind.len() > 2);
        match singular.unwrap_or(&text) {
            "ns" | "namespace" => Some(Self::Namespace),
            "deploy" | "deployment" | "sts" | "statefulset" | "ds" | "daemonset" | "workload" => {
                Some(Self::Workload)
            }
            "po" | "pod" => Some(Self::Pod),
            "svc" | "service" => Some(Self::Service),
            _ => None,
        }
    }

    /// As the proxies name it.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Namespace => "namespace",
            Self::Workload => "workload",
            Self::Pod => "pod",
            Self::Service => "service",
        }
    }
}

/// `KIND/NAME`, `KIND/NAMESPACE/NAME`, `NAMESPACE/KIND/NAME`, or a workload's `NAME` or `NAMESPACE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Resource {
    pub(crate) kind: Kind,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
}

impl Resource {
    pub(crate) fn namespace(name: &str) -> Self {
        Self {
            kind: Kind::Namespace,
            namespace: None,
            name: name.to_owned(),
        }
    }
}

impl std::fmt::Display for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{}/{namespace}/{}", self.kind.as_str(), self.name),
            None => write!(f, "{}/{}", self.kind.as_str(), self.name),
        }
    }
}

impl FromStr for Resource {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = "expected ns/NAME, or deploy, pod or svc with /[NAMESPACE/]NAME";
        let namespaced = |text| Kind::parse(text).filter(|kind| *kind != Kind::Namespace);
        let (kind, namespace, resource) = match text.split('/').collect::<Vec<_>>()[..] {
            [resource] => (Kind::Workload, None, resource),
            ["route" | "routes", _] => return Err(expected.to_owned()),
            [first, resource] => match Kind::parse(first) {
                Some(kind) => (kind, None, resource),
                None => (Kind::Workload, Some(first), resource),
            },
            [first, second, resource] => match (namespaced(first), namespaced(second)) {
                (Some(kind), _) => (kind, Some(second), resource),
                (None, Some(kind)) => (kind, Some(first), resource),
                (None, None) => return Err(expected.to_owned()),
            },
            _ => return Err(expected.to_owned()),
        };
        Ok(Self {
            kind,
            namespace: namespace.map(name).transpose()?,
            name: name(resource)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_namespace_may_precede_or_follow_the_kind() {
        for (text, kind, namespace) in [
            ("svc/shop/web", Kind::Service, Some("shop")),
            ("shop/services/web", Kind::Service, Some("shop")),
            ("svc/ds/web", Kind::Service, Some("ds")),
            ("ns/po/web", Kind::Pod, Some("ns")),
            ("shop/web", Kind::Workload, Some("shop")),
            ("sts/web", Kind::Workload, None),
            ("web", Kind::Workload, None),
            ("ns/web", Kind::Namespace, None),
        ] {
            let (namespace, name) = (namespace.map(str::to_owned), "web".to_owned());
            assert_eq!(
                text.parse(),
                Ok(Resource {
                    kind,
                    namespace,
                    name
                }),
                "{text}"
            );
        }
    }
}
