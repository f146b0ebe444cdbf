// SPDX-License-Identifier: Apache-2.0
//! Linkerd's annotations, and how a pod inherits them from its namespace.

use std::collections::BTreeMap;

use crate::kubernetes::ObjectMeta;

pub const INJECT: &str = "linkerd.io/inject";
pub const PROXY_VERSION: &str = "linkerd.io/proxy-version";
pub const OPAQUE_PORTS: &str = "config.linkerd.io/opaque-ports";
pub const SKIP_INBOUND_PORTS: &str = "config.linkerd.io/skip-inbound-ports";
pub const SKIP_OUTBOUND_PORTS: &str = "config.linkerd.io/skip-outbound-ports";
pub const SKIP_SUBNETS: &str = "config.linkerd.io/skip-subnets";
pub const DEFAULT_INBOUND_POLICY: &str = "config.linkerd.io/default-inbound-policy";
pub const REQUIRE_IDENTITY: &str = "config.linkerd.io/proxy-require-identity-inbound-ports";

/// The annotations of an object whose prefix is `linkerd.io` or one of its subdomains.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Annotations(pub BTreeMap<String, String>);

impl Annotations {
    pub fn of(metadata: &ObjectMeta) -> Self {
        metadata
            .annotations
            .as_ref()
            .map(Self::from_map)
            .unwrap_or_default()
    }

    pub fn from_map(all: &BTreeMap<String, String>) -> Self {
        let own = all.iter().filter(|(key, _)| {
            let domain = key
                .split_once('/')
                .and_then(|(prefix, _)| prefix.strip_suffix("linkerd.io"));
            domain.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        });
        Self(
            own.map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
        )
    }

    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// The object's own value, even if it is empty, or else its namespace's.
    pub fn inherited<'a>(&'a self, namespace: &'a Self, key: &str) -> Option<&'a str> {
        self.get(key).or_else(|| namespace.get(key))
    }
}

/// Later entries of a list are ignored, because each may become a packet filter rule.
pub const MAX_ENTRIES: usize = 256;

/// The first [`MAX_ENTRIES`] entries of a comma-separated list.
pub fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .take(MAX_ENTRIES)
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
}

/// A valid value of [`INJECT`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inject {
    Unset,
    /// `enabled` or `ingress`.
    Enabled,
    Disabled,
}

impl Inject {
    /// Returns `None` for an invalid value.
    pub fn parse(value: Option<&str>) -> Option<Self> {
        match value.unwrap_or_default() {
            "" => Some(Self::Unset),
            "enabled" | "ingress" => Some(Self::Enabled),
            "disabled" => Some(Self::Disabled),
            _ => None,
        }
    }
}

/// Whether these values of [`INJECT`] ask for a pod to be in the mesh. The pod's value wins. An invalid value on either
/// object keeps the pod out.
pub fn requests_mesh(pod: Option<&str>, namespace: Option<&str>) -> bool {
    matches!(
        (Inject::parse(pod), Inject::parse(namespace)),
        (Some(Inject::Enabled), Some(_)) | (Some(Inject::Unset), Some(Inject::Enabled))
    )
}
