// SPDX-License-Identifier: Apache-2.0
//! The control plane's debug pages. `/debug/problems` and `/debug/connections` are here, and `/debug/policy` is in
//! [`crate::dry_run`].

pub mod ca;
pub mod clusters;
pub mod resources;

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// `/debug/linkerd`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Linkerd {
    /// The number of sidecars' open streams, by API.
    pub streams: BTreeMap<String, usize>,
    /// The number of clients that have one.
    pub identities: usize,
    /// The number of distinct queries.
    pub queries: usize,
    pub default_policy: String,
    pub preserves_requests: Option<bool>,
    /// Settings that are weaker than Linkerd's or out of date, and webhook configurations that cannot be updated.
    pub problems: Vec<String>,
}

/// `/debug/problems`. An object is named as in `Service shop/web`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Problems {
    /// What is not being watched or cannot be read.
    pub source: Vec<String>,
    /// The kinds that the cluster lacks.
    pub notes: Vec<String>,
    /// The misconfigurations of all objects, of every severity.
    pub findings: Vec<Finding>,
    /// The traffic that each of those objects applies to.
    pub affects: BTreeMap<String, AffectedTraffic>,
    /// Why proxies of this replica are not served, by proxy.
    pub clients: BTreeMap<String, String>,
    /// What this replica cannot read. Proxies go on with the last value of each, if there is one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unknown: Vec<UnknownInput>,
}

/// A misconfiguration of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    pub object: String,
    pub field: String,
    pub message: String,
    pub code: String,
    /// `error`, `warning` or `info`.
    pub severity: String,
    pub fix: String,
    /// Set if the object is right, and this node cannot do what it asks for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

impl Finding {
    pub fn is_info(&self) -> bool {
        self.severity == "info"
    }

    /// The object's namespace, or the name of a Namespace.
    pub fn namespace(&self) -> &str {
        self.object.split([' ', '/']).nth(1).unwrap_or_default()
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &*self.field {
            "" => write!(f, "{}: {}", self.object, self.message),
            field => write!(f, "{}: {field}: {}", self.object, self.message),
        }
    }
}

/// A Secret, ConfigMap, JWKS, remote cluster or Wasm module that cannot be read.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct UnknownInput {
    pub kind: String,
    pub name: String,
    /// For how long it has been unreadable. That may include the time before a restart.
    pub age_seconds: u64,
    pub error: String,
}

/// The traffic that an object applies to.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AffectedTraffic {
    /// Traffic to the services with these host names, which may start with `*`.
    pub hosts: Vec<String>,
    /// Traffic to any service or pod of the object's namespace.
    pub namespace: bool,
    /// Traffic from any pod of the object's namespace.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub clients: bool,
}

/// `/debug/network_policy?source=IP&destination=IP:PORT`: the NetworkPolicies that block this TCP connection, if the CNI
/// enforces them. There are none if the mesh enforces them itself.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BlockingPolicies {
    /// `ingress` or `egress`.
    pub direction: String,
    pub policies: Vec<crate::cause::ObjectRef>,
}

/// `/debug/connections`: a replica's open xDS streams, by id.
pub type Streams = BTreeMap<u64, Stream>;

/// One xDS stream.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Stream {
    /// The client's node id.
    pub node: String,
    /// Its Kubernetes node.
    pub node_name: Option<String>,
    /// Its address.
    pub peer: Option<String>,
    /// Seconds since the Unix epoch.
    pub opened: u64,
    /// The sent and ACKed state of each type.
    pub types: BTreeMap<Cow<'static, str>, TypeReport>,
    /// The types of the responses that it has not ACKed or NACKed yet.
    #[serde(rename = "unanswered")]
    pub in_flight: Vec<Cow<'static, str>>,
    /// The namespace of its token.
    pub namespace: String,
    /// The bytes that all streams of its pod or machine count towards their budget.
    pub client_bytes: usize,
}

impl Stream {
    /// POD.NAMESPACE, from a node ID `KIND~ADDRESS~POD.NAMESPACE~DOMAIN`.
    pub fn client(&self) -> &str {
        self.node.split('~').nth(2).unwrap_or(&self.node)
    }
}

/// The state of one type's subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TypeReport {
    /// `*`, the number of names, or empty if not subscribed.
    pub subscribed: String,
    /// The generation last sent.
    pub sent_generation: u64,
    /// The generation last ACKed.
    pub acked_generation: u64,
    /// Resources sent so far.
    pub resources: u64,
    /// The message of the last NACK, unless an ACK followed.
    pub rejected: Option<String>,
}
