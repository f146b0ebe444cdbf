// SPDX-License-Identifier: Apache-2.0
//! The workloads, services and policies in a proxy's `/config_dump`, in the format of Istio's ztunnel.
//!
//! The type parameters let a proxy serialize its own store one entry at a time, without a copy.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;

use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::open::open_enums;

/// What a proxy knows of the mesh.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(bound(deserialize = "W: Deserialize<'de>, S: Deserialize<'de>, P: Deserialize<'de>"))]
pub struct Mesh<W = Workload, S = Service, P = Policy> {
    /// Ordered by uid.
    #[serde(default, deserialize_with = "list_or_map")]
    pub workloads: Vec<W>,
    /// Ordered by host name.
    #[serde(default, deserialize_with = "list_or_map")]
    pub services: Vec<S>,
    /// Ordered by namespace and name.
    #[serde(default, deserialize_with = "list_or_map")]
    pub policies: Vec<P>,
}

/// A pod, or a machine outside the cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Workload<L = Linkerd> {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    pub name: String,
    pub namespace: String,
    pub workload_ips: Vec<String>,
    /// The name of its Deployment or other owner.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub workload_name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub hostname: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub trust_domain: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub service_account: String,
    pub protocol: Protocol,
    pub network_mode: NetworkMode,
    pub status: HealthStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waypoint: Option<GatewayAddress>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linkerd: Option<L>,
    /// NAMESPACE/NAME of the policies that select it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub authorization_policies: Vec<String>,
}

/// How a workload is reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    Tcp,
    Hbone,
    #[serde(untagged)]
    Other(String),
}

/// Whether a workload has its own address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkMode {
    Standard,
    HostNetwork,
    #[serde(untagged)]
    Other(String),
}

/// Whether a workload is ready for traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HealthStatus {
    Healthy,
    Unhealthy,
    #[serde(untagged)]
    Other(String),
}

/// A reference to a waypoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GatewayAddress {
    /// NAMESPACE/HOSTNAME or NETWORK/ADDRESS.
    pub destination: String,
    pub hbone_mtls_port: u16,
}

/// A workload's Linkerd settings. The proxies write their own type, which has more keys.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Linkerd {
    pub sidecar: bool,
}

/// A Service, or one host of a ServiceEntry.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Service<E = BTreeMap<String, Endpoint>> {
    pub name: String,
    pub namespace: String,
    pub hostname: String,
    /// As NETWORK/ADDRESS.
    pub vips: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waypoint: Option<GatewayAddress>,
    /// By workload uid. A service of the static configuration has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoints: Option<E>,
}

impl Service {
    /// The uids of the workloads that are its endpoints.
    pub fn endpoint_uids(&self) -> impl Iterator<Item = &str> {
        let endpoints = self.endpoints.iter().flat_map(BTreeMap::values);
        endpoints.map(|endpoint| &*endpoint.workload_uid)
    }
}

/// A workload as an endpoint of one service.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Endpoint {
    pub workload_uid: Arc<str>,
    pub status: HealthStatus,
}

/// An L4 authorization policy.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Policy<R = Vec<Rule>> {
    pub name: String,
    pub namespace: String,
    pub scope: PolicyScope,
    pub action: Action,
    pub rules: R,
    pub dry_run: bool,
}

/// A rule matches if all its clauses do, a clause if any of its entries does, and an entry if all its conditions do.
pub type Rule = Vec<Vec<Conditions>>;

/// The values of each attribute, such as `notPrincipals`.
pub type Conditions = BTreeMap<String, Vec<MatchValue>>;

/// A value of a condition. The proxies write their rules themselves, and a test in `mesh` reads them with this type.
#[derive(Debug, Clone, PartialEq, Deserialize)]
pub enum MatchValue {
    Exact(Arc<str>),
    Prefix(Arc<str>),
    Suffix(Arc<str>),
    Presence([(); 0]),
    /// A port, an address range or a service account.
    #[serde(untagged)]
    Other(Value),
}

/// Which workloads a policy applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PolicyScope {
    Global,
    Namespace,
    WorkloadSelector,
    #[serde(untagged)]
    Other(String),
}

/// What a policy does with a connection that matches.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    Allow,
    Deny,
    #[serde(untagged)]
    Other(String),
}

open_enums!(Protocol, NetworkMode, HealthStatus, PolicyScope, Action);

/// Reads the elements of a list or the values of a map: Istio's ztunnel has used both forms.
pub(crate) fn list_or_map<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    struct Entries<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Entries<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list or a map")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            std::iter::from_fn(|| list.next_element().transpose()).collect()
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<T>, A::Error> {
            let entries = std::iter::from_fn(|| map.next_entry::<IgnoredAny, T>().transpose());
            entries.map(|entry| Ok(entry?.1)).collect()
        }
    }

    deserializer.deserialize_any(Entries(PhantomData))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::Protocol;

    #[test]
    fn a_known_protocol_is_displayed_as_in_json() {
        assert_eq!(Protocol::Hbone.to_string(), "HBONE");
    }

    #[test]
    fn an_unknown_protocol_is_kept() {
        let protocol: Protocol = from_value(json!("QUIC")).unwrap();
        assert_eq!(protocol.to_string(), "QUIC");
    }
}
