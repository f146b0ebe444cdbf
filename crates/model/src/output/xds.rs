// SPDX-License-Identifier: Apache-2.0
//! The xDS output: the types, keys and versions of resources, and the messages that are built from several input kinds.

pub(crate) mod bypass;
pub mod describe;
pub(crate) mod linkerd_policy;
pub(crate) mod network_gateway;
pub(crate) mod network_policies;
pub(crate) mod ports;
pub(crate) mod service;
pub(crate) mod workload;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use proto::{
    ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL, CALLER_CLUSTERS_TYPE_URL, CLUSTERS_TYPE_URL,
    CONNECTION_LOGS_TYPE_URL, GATEWAY_ROUTE_TYPE_URL, GATEWAY_SECRET_TYPE_URL, GATEWAY_TYPE_URL,
    PLUGIN_TYPE_URL, REVOCATION_LISTS_TYPE_URL, WAYPOINT_SERVICE_TYPE_URL, WAYPOINT_TYPE_URL,
};
use xxhash_rust::xxh64::xxh64;

use crate::object::NamespacedName;

/// The types that are served.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ResourceType {
    /// Workloads and services.
    Address,
    /// Policies.
    Authorization,
    /// Configuration of a whole waypoint. Sent only to that waypoint.
    Waypoint,
    /// A waypoint's configuration for one service. Sent only to that waypoint.
    WaypointService,
    /// Access log configuration for node proxies.
    ConnectionLogs,
    /// A certificate and its private key. Sent only to a gateway that references it.
    GatewaySecret,
    /// The listeners of an ingress gateway. Sent only to that gateway.
    Gateway,
    /// A route on one port of an ingress gateway. Sent only to that gateway.
    GatewayRoute,
    /// A Wasm plugin, with its pull credentials. Sent only to the waypoints and gateways that it applies to.
    Plugin,
    /// How proxies reach a service that they call themselves.
    Clusters,
    /// Replaces [`Self::Clusters`] for one calling namespace. Sent to [`proxies_of`] one namespace.
    CallerClusters,
    /// The CA's revocation lists, for machines.
    RevocationLists,
}

/// The recipient that stands for all waypoints and ingress gateways of a namespace.
pub fn proxies_of(namespace: &str) -> NamespacedName {
    NamespacedName::new(namespace, "*")
}

impl ResourceType {
    /// All served types, each after those that it may reference.
    pub const ALL: [Self; 12] = [
        Self::RevocationLists,
        Self::CallerClusters,
        Self::Clusters,
        Self::Authorization,
        Self::Address,
        Self::Plugin,
        Self::Waypoint,
        Self::WaypointService,
        Self::ConnectionLogs,
        Self::GatewaySecret,
        Self::Gateway,
        Self::GatewayRoute,
    ];

    /// Whether each resource of this type belongs to one waypoint or ingress gateway.
    pub fn is_per_gateway(self) -> bool {
        !matches!(
            self,
            Self::Address
                | Self::Authorization
                | Self::ConnectionLogs
                | Self::Clusters
                | Self::RevocationLists
        )
    }

    /// The type that a URL names.
    pub fn from_url(url: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.url() == url)
    }

    pub fn url(self) -> &'static str {
        match self {
            Self::Address => ADDRESS_TYPE_URL,
            Self::Authorization => AUTHORIZATION_TYPE_URL,
            Self::Waypoint => WAYPOINT_TYPE_URL,
            Self::WaypointService => WAYPOINT_SERVICE_TYPE_URL,
            Self::ConnectionLogs => CONNECTION_LOGS_TYPE_URL,
            Self::GatewaySecret => GATEWAY_SECRET_TYPE_URL,
            Self::Gateway => GATEWAY_TYPE_URL,
            Self::GatewayRoute => GATEWAY_ROUTE_TYPE_URL,
            Self::Plugin => PLUGIN_TYPE_URL,
            Self::Clusters => CLUSTERS_TYPE_URL,
            Self::CallerClusters => CALLER_CLUSTERS_TYPE_URL,
            Self::RevocationLists => REVOCATION_LISTS_TYPE_URL,
        }
    }

    /// Its name in logs and metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Address => "address",
            Self::Authorization => "authorization",
            Self::Waypoint => "waypoint",
            Self::WaypointService => "waypoint_service",
            Self::ConnectionLogs => "connection_logs",
            Self::GatewaySecret => "gateway_secret",
            Self::Gateway => "gateway",
            Self::GatewayRoute => "gateway_route",
            Self::Plugin => "plugin",
            Self::Clusters => "clusters",
            Self::CallerClusters => "caller_clusters",
            Self::RevocationLists => "revocation_lists",
        }
    }
}

/// The version of a resource: a hash of its bytes, so that versions survive a restart of the control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResourceVersion(u64);

impl ResourceVersion {
    /// The version of these bytes.
    pub fn from_body(body: &[u8]) -> Self {
        Self(xxh64(body, 0))
    }

    /// The number of hexadecimal digits in its text form.
    pub fn text_len(self) -> usize {
        (self.0 | 1).ilog2() as usize / 4 + 1
    }

    /// The version to show or store. For a plugin it is the generation, because a weak password could be guessed from
    /// the hash of its bytes.
    pub fn public(self, kind: ResourceType, body: &[u8]) -> String {
        if kind != ResourceType::Plugin {
            return self.to_string();
        }
        let plugin = proto::waypoint::Plugin::decode(body).unwrap_or_default();
        plugin.generation.to_string()
    }
}

impl fmt::Display for ResourceVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// Uniquely identifies a resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceKey {
    /// Its type.
    pub kind: ResourceType,
    /// The waypoint or ingress gateway that receives it, or `None` if all clients do.
    pub waypoint: Option<NamespacedName>,
    pub name: Arc<str>,
}

impl ResourceKey {
    pub fn new(
        kind: ResourceType,
        waypoint: Option<NamespacedName>,
        name: impl Into<Arc<str>>,
    ) -> Self {
        Self {
            kind,
            waypoint,
            name: name.into(),
        }
    }
}

/// The new state of one resource.
#[derive(Debug, Clone)]
pub struct ResourceChange {
    pub key: ResourceKey,
    pub content: Content,
}

/// What the control plane knows of a resource.
#[derive(Clone, PartialEq, Eq)]
pub enum Content {
    /// The serialized resource.
    Present(Bytes),
    /// It should exist, but its input is unreadable. Proxies keep the copy that they have.
    Unknown,
    /// Proxies remove it.
    Absent,
}

impl Content {
    /// The serialized resource, if it is present.
    pub fn body(&self) -> Option<&Bytes> {
        match self {
            Self::Present(body) => Some(body),
            Self::Unknown | Self::Absent => None,
        }
    }

    /// A value that differs whenever the content does.
    pub(crate) fn version(&self) -> ResourceVersion {
        match self {
            Self::Present(body) => ResourceVersion::from_body(body),
            Self::Unknown => ResourceVersion(0),
            Self::Absent => ResourceVersion(1),
        }
    }
}

/// Omits the body, which may hold a private key.
impl fmt::Debug for Content {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Present(_) => write!(f, "Present({})", self.version()),
            Self::Unknown => f.write_str("Unknown"),
            Self::Absent => f.write_str("Absent"),
        }
    }
}

/// The reason for each rejected resource.
pub type Rejections = BTreeMap<(ResourceType, String), String>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_public_version_of_a_plugin_does_not_depend_on_a_secret() {
        for secret in ["hush-1", "hush-2"] {
            let mut plugin = proto::waypoint::Plugin {
                generation: 7,
                ..Default::default()
            };
            plugin.credentials.get_or_insert_default().password = secret.to_owned();
            let body = plugin.encode_to_vec();
            let version = ResourceVersion::from_body(&body);
            assert_eq!(version.public(ResourceType::Plugin, &body), "7");
        }
    }
}
