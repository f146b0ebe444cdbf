// SPDX-License-Identifier: Apache-2.0
//! What the proxy knows of a client's connection, and what it learns while it handles a request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::HeaderMap;
use mesh::workload::Locality;
use serde_json::{Map, Value as Json};
use spiffe::SpiffeId;

use super::TlsSession;
use crate::rule_name::RuleName;

/// The headers or trailers of a message.
pub trait Headers {
    /// Names are in lower case.
    fn pairs(&self) -> Box<dyn Iterator<Item = (&[u8], &[u8])> + '_>;

    fn bytes(&self) -> u64 {
        self.pairs()
            .map(|(name, value)| (name.len() + value.len()) as u64)
            .sum()
    }

    /// All values of a header, separated by commas.
    fn joined(&self, name: &str) -> Option<Vec<u8>> {
        let matching = self
            .pairs()
            .filter(|(other, _)| other.eq_ignore_ascii_case(name.as_bytes()));
        let values = Vec::from_iter(matching.map(|(_, value)| value));
        (!values.is_empty()).then(|| values.join(&b','))
    }
}

impl Headers for HeaderMap {
    fn pairs(&self) -> Box<dyn Iterator<Item = (&[u8], &[u8])> + '_> {
        Box::new(
            self.iter()
                .map(|(name, value)| (name.as_ref(), value.as_bytes())),
        )
    }
}

/// The values that plugins have set, by name.
pub type Properties = Vec<(Box<str>, Box<[u8]>)>;

/// A client's connection.
#[derive(Debug)]
pub struct Connection {
    /// The proxy, as Envoy's `Node` message.
    pub node: Arc<Json>,
    pub id: u64,
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub peer: Peer,
    pub local_identity: SpiffeId,
    pub server_name: Option<Box<str>>,
    /// Set at an ingress gateway.
    pub listener: Option<Arc<str>>,
    /// Set if that listener terminates TLS.
    pub tls: Option<Arc<TlsSession>>,
}

/// A client or an endpoint, as in Istio's peer metadata.
#[derive(Debug, Clone, Default)]
pub struct Peer {
    /// Set only if it is verified.
    pub identity: Option<SpiffeId>,
    pub workload: Arc<str>,
    pub namespace: Arc<str>,
    pub service: Arc<str>,
    pub revision: Arc<str>,
    pub cluster: Arc<str>,
}

/// What is known of a request so far.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// Of the verified JWT.
    pub claims: Option<Arc<Map<String, Json>>>,
    pub route: Option<Arc<Route>>,
    pub upstream: Option<Upstream>,
    pub response_trailers: Option<Box<HeaderMap>>,
}

/// The result of routing.
#[derive(Debug)]
pub struct Route {
    /// `None` if the destination has no routes.
    pub rule: Option<RuleName>,
    /// `None` for a TCP connection.
    pub virtual_host: Option<String>,
    pub backend: Option<Backend>,
}

#[derive(Debug)]
pub struct Backend {
    pub service: Arc<mesh::Service>,
    pub port: u16,
    pub subset: Option<Arc<str>>,
    /// Whether this proxy is the service's waypoint.
    pub is_served: bool,
    pub endpoints: usize,
}

/// The last attempt to reach an endpoint.
#[derive(Debug, Clone)]
pub struct Upstream {
    pub address: SocketAddr,
    pub peer: Peer,
    pub locality: Arc<Locality>,
    pub attempts: u32,
    pub started_at: Instant,
    /// How long it waited for a connection, once it has one.
    pub connect_time: Option<Duration>,
    pub socket: Option<Arc<UpstreamSocket>>,
}

/// A connection to an endpoint.
#[derive(Debug)]
pub struct UpstreamSocket {
    /// `None` in a tunnel.
    pub local_address: Option<SocketAddr>,
    /// Set if the proxy originates TLS.
    pub tls: Option<Arc<TlsSession>>,
}

impl Route {
    /// The name that Istio gives to the rule's route in Envoy.
    pub(super) fn name(&self) -> String {
        let Some(RuleName {
            kind,
            namespace,
            route,
            rule,
        }) = &self.rule
        else {
            return "default".to_owned();
        };
        match rule.strip_prefix('#') {
            None => rule.to_string(),
            Some(index) if kind.ends_with("Route") => format!("{namespace}.{route}.{index}"),
            Some(_) => String::new(),
        }
    }

    pub(super) fn cluster_name(&self) -> Option<String> {
        let Backend {
            service,
            port,
            subset,
            is_served,
            ..
        } = self.backend.as_ref()?;
        let host = &service.hostname;
        let protocol = self.virtual_host.as_ref().map_or("tcp", |_| "http");
        Some(match subset.as_deref() {
            subset if !is_served => {
                format!("outbound|{port}|{}|{host}", subset.unwrap_or_default())
            }
            None => format!("inbound-vip|{port}|{protocol}|{host}"),
            Some(subset) => format!("inbound-vip|{port}|{protocol}/{subset}|{host}"),
        })
    }
}
