// SPDX-License-Identifier: Apache-2.0
//! Routing: compiles the routes of a service once, and selects the action for each request or connection.
//!
//! A [`proto::waypoint::Service`] is compiled into a route table per port and client namespace. Matching a request
//! yields a [`RouteAction`]. It does not allocate, and its cost depends on the path, not on the number of routes. An
//! invalid or unsupported rule returns 500 with the reason; the other rules keep working.
//!
//! ```text
//! Service ─ port ─► Port ─ client namespace ─► Table ─┬─ http ─ request ─► RouteMatch ─ weights, session ─► RouteAction
//!                                                     ├─ tls ─ SNI ─► TcpTarget
//!                                                     └─ tcp ─► TcpTarget
//! ```
//!
//! If no table applies to a client ([`Port::table`] returns `None`), its requests go to the service itself.

mod conditions;
mod error;
mod expression;
mod fault;
pub(crate) mod filters;
mod http_table;
pub mod inbound;
pub(crate) mod merged;
mod paths;
mod rule;
pub mod session;
pub(crate) mod split;
mod tcp;
mod variables;

use std::borrow::Cow;
use std::sync::{Arc, LazyLock};

pub use error::RouteError;
pub use fault::{Abort, DirectResponse};
pub use filters::ExternalAuth;
use foldhash::HashMap;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
pub use http_table::{Comparison, HttpTable, RouteMatch};
use mesh::NamespacedHostname;
pub use rule::{ForwardAction, ResponseEdits, Rule};
use serde_json::{Map, Value};
pub use tcp::{TcpTable, TcpTarget, TlsTable};
pub use variables::{Arrival, ConnectionSource, DownstreamInfo};

use crate::authz::jwt::{JwtRule, JwtRuleError, keep_keys};
use crate::authz::rbac::{Policy, PolicyError};
pub use crate::pattern::RegexPool;
use crate::plugin::{PluginError, PluginList};
pub use crate::rule_name::RuleName;
use crate::telemetry::Telemetry;
use crate::traffic::TrafficPolicy;
use crate::traffic::retry::RetryPolicy;
use crate::{pattern, telemetry};

/// The request attributes that routes match on.
#[derive(Debug, Clone, Copy)]
pub struct RouteRequest<'r> {
    /// As sent; case-sensitive.
    pub method: &'r Method,
    /// `http` or `https`, from the client's point of view.
    pub scheme: &'r str,
    /// `Host` or `:authority`, with a port if it has one.
    pub authority: &'r str,
    /// The port of the service or the listener that the client connected to.
    pub port: u16,
    /// Normalized, without the query (see [`crate::validate::path::normalize`]).
    pub path: &'r str,
    /// The query string, without the `?`.
    pub query: Option<&'r str>,
    /// The remaining headers. A condition on `host` uses the authority.
    pub headers: &'r HeaderMap,
    /// The claims of a verified JWT.
    pub claims: Option<&'r Map<String, Value>>,
    /// `None` for the synthetic requests of the admin explain endpoint.
    pub downstream: Option<DownstreamInfo<'r>>,
}

/// An HTTP/2 pseudo-header that routes can refer to like a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PseudoHeader {
    Authority,
    Method,
    Path,
    Scheme,
}

impl PseudoHeader {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        Some(match name {
            ":authority" => Self::Authority,
            ":method" => Self::Method,
            ":path" => Self::Path,
            ":scheme" => Self::Scheme,
            _ => return None,
        })
    }

    pub(crate) fn value<'r>(self, request: &RouteRequest<'r>) -> Cow<'r, str> {
        match (self, request.query) {
            (Self::Authority, _) => request.authority.into(),
            (Self::Method, _) => request.method.as_str().into(),
            (Self::Path, None) => request.path.into(),
            (Self::Path, Some(query)) => format!("{}?{query}", request.path).into(),
            (Self::Scheme, _) => request.scheme.into(),
        }
    }
}

/// The routing decision for a request.
#[derive(Debug)]
pub enum RouteAction<'t> {
    Forward(ForwardAction<'t>),
    /// Reply locally, without contacting a backend.
    Local(LocalAction<'t>),
}

/// A response that the waypoint generates itself.
#[derive(Debug)]
pub enum LocalAction<'t> {
    Redirect {
        rule: &'t Rule,
        /// 301, 302, 303, 307 or 308.
        status: StatusCode,
        location: HeaderValue,
        /// Changes to the other response headers.
        edits: ResponseEdits<'t>,
    },
    /// Respond to a CORS preflight.
    Preflight {
        /// 204, or 200 for a VirtualService.
        status: StatusCode,
        rule: &'t Rule,
        /// All response headers.
        headers: HeaderMap,
    },
    /// Send the rule's direct response.
    Direct {
        rule: &'t Rule,
        response: &'t DirectResponse,
        /// Changes to the response headers.
        edits: ResponseEdits<'t>,
    },
    Reject {
        /// The matching rule; `None` if no rule matched.
        rule: Option<&'t Rule>,
        /// The cause, which determines the status and response flag.
        reason: RouteError<'t>,
    },
}

impl<'t> RouteAction<'t> {
    /// The matching rule; `None` if no rule matched.
    pub fn rule(&self) -> Option<&'t Rule> {
        match self {
            Self::Forward(ForwardAction { rule, .. })
            | Self::Local(
                LocalAction::Redirect { rule, .. }
                | LocalAction::Preflight { rule, .. }
                | LocalAction::Direct { rule, .. },
            ) => Some(rule),
            Self::Local(LocalAction::Reject { rule, .. }) => *rule,
        }
    }

    /// The authorizers that must allow the request first. A browser sends no credentials with a CORS preflight.
    pub fn authorizers(&self) -> impl Iterator<Item = &'t ExternalAuth> + use<'t> {
        let authorizers = match self {
            Self::Forward(forward) => forward.response_edits().authorizers(),
            Self::Local(
                LocalAction::Redirect { edits, .. } | LocalAction::Direct { edits, .. },
            ) => edits.authorizers(),
            Self::Local(LocalAction::Preflight { .. } | LocalAction::Reject { .. }) => [None, None],
        };
        authorizers.into_iter().flatten()
    }

    /// The CORS headers for an error that the waypoint makes itself, so that the script can read it.
    pub fn cors_headers(&self, headers: &HeaderMap) -> Option<HeaderMap> {
        let cors = match self {
            Self::Forward(forward) => forward.cors(),
            Self::Local(_) => self.rule()?.cors(),
        };
        cors?.headers_for(headers)
    }
}

/// A service port that a route sends traffic to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    pub namespace: Arc<str>,
    /// The service's FQDN.
    pub hostname: Arc<str>,
    /// The service port, not the target port.
    pub port: u16,
    /// The port's declared protocol.
    pub protocol: Protocol,
    /// Load balancing, outlier detection and connection limits for its endpoints.
    pub policy: Arc<TrafficPolicy>,
}

/// The application protocol of a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// Not declared.
    Detect,
    Http1,
    /// HTTP/2 by prior knowledge.
    Http2,
    /// gRPC, on HTTP/2.
    Grpc,
    /// Opaque TCP.
    Tcp,
    /// TLS passthrough.
    Tls,
    /// HTTP/1.1 with a WebSocket upgrade.
    WebSocket,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0} is not a port")]
pub struct InvalidPort(pub u32);

/// Why a destination is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DestinationError {
    #[error(transparent)]
    Port(#[from] InvalidPort),
    #[error("traffic_policy.{0}")]
    Policy(String),
}

/// Why a whole service resource is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ServiceError {
    /// The namespace or hostname is empty.
    #[error("{0} is empty")]
    Unnamed(&'static str),
    #[error("ports: {0}")]
    Port(#[from] InvalidPort),
    #[error("policies: {0}")]
    Authorization(#[from] PolicyError),
    #[error("token_rules: {0}")]
    JwtRule(#[from] JwtRuleError),
    #[error("{0}")]
    Plugin(#[from] PluginError),
    #[error("ports: duplicate port {0}")]
    DuplicatePort(u16),
    /// The resource was generated for a newer waypoint.
    #[error("port {port}: protocol {protocol} is not supported")]
    Protocol { port: u16, protocol: i32 },
    #[error("port {port}: two tables for clients of {client_namespace:?}")]
    DuplicateTable {
        port: u16,
        /// The client namespace; empty for the default table.
        client_namespace: String,
    },
    #[error("port {port}: traffic_policy.{reason}")]
    Policy { port: u16, reason: String },
    #[error("default_{0}")]
    Retry(String),
    /// One table mixes HTTP, TLS and TCP routes.
    #[error("port {port}: a table mixes route kinds")]
    Mixed { port: u16 },
}

/// A service that the waypoint serves.
#[derive(Debug)]
pub struct Service {
    pub namespace: Arc<str>,
    /// Its FQDN.
    pub hostname: Arc<str>,
    ports: HashMap<u16, Port>,
    /// Applies to every port that is not in `ports`.
    other_ports: Option<Box<Port>>,
    /// Whether a request may upgrade to protocols that the proxy does not list.
    pub any_upgrade: bool,
    policies: Box<[Policy]>,
    jwt_rules: Box<[JwtRule]>,
    /// The policies and JWT rules of its cross-namespace routes' backends that other waypoints serve.
    backends: HashMap<NamespacedHostname, Arc<Self>>,
    /// Its plugins, including those of the whole waypoint.
    pub plugins: PluginList,
    /// Its telemetry configuration; `None` to use the waypoint's.
    pub telemetry: Option<Arc<Telemetry>>,
}

/// A port of a service.
#[derive(Debug)]
pub struct Port {
    /// The declared protocol.
    pub protocol: Protocol,
    /// The traffic policy for requests that go to the service itself.
    pub policy: Arc<TrafficPolicy>,
    /// The retry policy for requests that no route applies to.
    pub retry: RetryPolicy,
    by_namespace: HashMap<Box<str>, Table>,
    default_table: Option<Table>,
}

/// The routes for one group of clients.
#[derive(Debug)]
pub enum Table {
    /// HTTPRoutes and GRPCRoutes.
    Http(HttpTable),
    Tls(TlsTable),
    Tcp(TcpTable),
}

impl Service {
    /// Compiles a resource. An invalid rule fails only its own requests ([`Self::problems`] lists such rules).
    ///
    /// # Errors
    /// If the resource itself is malformed or ambiguous. It is then rejected as a whole.
    pub fn compile(service: &proto::waypoint::Service) -> Result<Self, ServiceError> {
        pattern::with_budgets(|| Self::compile_parts(service))
    }

    /// As [`Self::compile`], for the resource `name` of a waypoint whose services share `pool`.
    ///
    /// # Errors
    /// As [`Self::compile`].
    pub fn compile_in(
        pool: &mut RegexPool,
        name: &str,
        service: &proto::waypoint::Service,
    ) -> Result<Self, ServiceError> {
        pattern::with_pool(pool, name, &service.namespace, || Self::compile(service))
    }

    fn compile_parts(service: &proto::waypoint::Service) -> Result<Self, ServiceError> {
        if service.namespace.is_empty() {
            return Err(ServiceError::Unnamed("namespace"));
        }
        if service.hostname.is_empty() {
            return Err(ServiceError::Unnamed("hostname"));
        }
        let policies = service.policies.iter().map(Policy::compile);
        let jwt_rules = service.token_rules.iter().map(JwtRule::compile);
        let retry =
            RetryPolicy::compile(service.default_retry.as_ref()).map_err(ServiceError::Retry)?;
        let mut ports = HashMap::default();
        for port in &service.ports {
            let number = port_number(port.number)?;
            let port = Port::compile(number, port, retry.clone())?;
            if ports.insert(number, port).is_some() {
                return Err(ServiceError::DuplicatePort(number));
            }
        }
        let other_ports = service.other_ports.as_deref();
        let other_ports = other_ports.map(|port| Port::compile(0, port, retry).map(Box::new));
        // Invalid configuration in another namespace must not reject this service. Requests to an omitted backend are
        // denied.
        let backends = service.backends.iter().filter_map(|backend| {
            let key = NamespacedHostname::new(&*backend.namespace, &*backend.hostname);
            Some((key, Arc::new(Self::compile(backend).ok()?)))
        });
        Ok(Self {
            backends: backends.collect(),
            namespace: service.namespace.as_str().into(),
            hostname: service.hostname.as_str().into(),
            ports,
            other_ports: other_ports.transpose()?,
            any_upgrade: service.any_upgrade,
            policies: policies.collect::<Result<_, _>>()?,
            jwt_rules: jwt_rules.collect::<Result<_, _>>()?,
            plugins: PluginList::compile(&service.plugins)?,
            telemetry: telemetry::compile_or_warn(service.telemetry.as_ref(), &service.hostname),
        })
    }

    /// The JWT rules that target this service.
    pub fn jwt_rules(&self) -> &[JwtRule] {
        &self.jwt_rules
    }

    /// Takes the keys that the control plane does not know from the service's previous configuration.
    pub fn keep_jwt_keys(&mut self, previous: &Self) {
        keep_keys(&mut self.jwt_rules, &previous.jwt_rules);
    }

    /// The authorization policies that target this service.
    pub fn policies(&self) -> &[Policy] {
        &self.policies
    }

    /// The policies of a cross-namespace route's backend that another waypoint serves.
    pub fn backend(&self, key: &NamespacedHostname) -> Option<&Arc<Self>> {
        self.backends.get(key)
    }

    pub fn port(&self, number: u16) -> Option<&Port> {
        self.ports.get(&number).or(self.other_ports.as_deref())
    }

    /// Its ports by number, in arbitrary order.
    pub fn ports(&self) -> impl Iterator<Item = (u16, &Port)> {
        self.ports.iter().map(|(number, port)| (*number, port))
    }

    /// The invalid rules and their errors, for the log and the admin API.
    pub fn problems(&self) -> impl Iterator<Item = (&RuleName, &str)> {
        let tables = self.ports.values().flat_map(Port::tables);
        let http = tables.filter_map(|table| match table {
            Table::Http(table) => Some(table),
            Table::Tls(_) | Table::Tcp(_) => None,
        });
        http.flat_map(HttpTable::problems)
    }
}

impl Port {
    fn compile(
        number: u16,
        port: &proto::waypoint::Port,
        retry: RetryPolicy,
    ) -> Result<Self, ServiceError> {
        let unknown = |protocol| ServiceError::Protocol {
            port: number,
            protocol,
        };
        let mut by_namespace = HashMap::default();
        let mut default_table = None;
        let tables = port.with_plugins.as_ref();
        for table in tables.map_or(&port.tables, |with_plugins| &with_plugins.tables) {
            let compiled = Table::compile(table).ok_or(ServiceError::Mixed { port: number })?;
            let previous = match table.client_namespace.as_str() {
                "" => default_table.replace(compiled),
                namespace => by_namespace.insert(namespace.into(), compiled),
            };
            if previous.is_some() {
                return Err(ServiceError::DuplicateTable {
                    port: number,
                    client_namespace: table.client_namespace.clone(),
                });
            }
        }
        let policy = TrafficPolicy::compile(port.traffic_policy.as_deref());
        let policy = policy.map_err(|reason| ServiceError::Policy {
            port: number,
            reason,
        })?;
        Ok(Self {
            policy: Arc::new(policy),
            retry,
            protocol: Protocol::from_proto(port.protocol).ok_or_else(|| unknown(port.protocol))?,
            by_namespace,
            default_table,
        })
    }

    /// The route table for clients in a namespace: that namespace's own, or else the default one. With `None`, traffic
    /// goes to the service itself. Clients without an identity use the namespace "".
    pub fn table(&self, client_namespace: &str) -> Option<&Table> {
        let specific = self.by_namespace.get(client_namespace);
        specific.or(self.default_table.as_ref())
    }

    /// The service's own HTTP routes, if the clients in a namespace have others.
    pub fn replaced_table(&self, client_namespace: &str) -> Option<&HttpTable> {
        match &self.default_table {
            Some(Table::Http(table)) if self.by_namespace.contains_key(client_namespace) => {
                Some(table)
            }
            _ => None,
        }
    }

    /// Whether its routes reject all traffic, as when a plugin is invalid or a traffic policy is unsupported.
    pub fn rejects_all(&self) -> bool {
        self.by_namespace.is_empty()
            && match &self.default_table {
                Some(Table::Http(table)) => {
                    table.rules().next().is_some() && table.rules().all(Rule::is_invalid)
                }
                Some(Table::Tcp(table)) => table.is_invalid(),
                Some(Table::Tls(_)) | None => false,
            }
    }

    fn tables(&self) -> impl Iterator<Item = &Table> {
        self.by_namespace.values().chain(&self.default_table)
    }
}

impl Table {
    /// Returns `None` if route kinds are mixed. An empty table counts as HTTP and returns 404 for every request.
    fn compile(table: &proto::waypoint::RouteTable) -> Option<Self> {
        match (&*table.http, &*table.tls, &*table.tcp) {
            ([], [], [first, ..]) => Some(Self::Tcp(TcpTable::compile(first))),
            ([], tls @ [_, ..], []) => Some(Self::Tls(TlsTable::compile(tls))),
            (http, [], []) if table.in_order => Some(Self::Http(HttpTable::in_order(http))),
            (http, [], []) => Some(Self::Http(HttpTable::compile(http))),
            _ => None,
        }
    }
}

impl Destination {
    /// An unknown protocol is treated as undeclared.
    pub(crate) fn compile(
        destination: &proto::waypoint::Destination,
    ) -> Result<Self, DestinationError> {
        static DEFAULT: LazyLock<Arc<TrafficPolicy>> = LazyLock::new(Arc::default);
        let policy = TrafficPolicy::compile(destination.traffic_policy.as_deref());
        let policy = policy.map_err(DestinationError::Policy)?;
        Ok(Self {
            policy: match policy == **DEFAULT {
                true => Arc::clone(&DEFAULT),
                false => Arc::new(policy),
            },
            namespace: destination.namespace.as_str().into(),
            hostname: destination.hostname.as_str().into(),
            port: port_number(destination.port)?,
            protocol: Protocol::from_proto(destination.protocol).unwrap_or(Protocol::Detect),
        })
    }
}

impl Protocol {
    fn from_proto(protocol: i32) -> Option<Self> {
        use proto::waypoint::Protocol as Wire;
        Some(match Wire::try_from(protocol).ok()? {
            Wire::Detect => Self::Detect,
            Wire::Http1 => Self::Http1,
            Wire::Http2 => Self::Http2,
            Wire::Grpc => Self::Grpc,
            Wire::Tcp => Self::Tcp,
            Wire::Tls => Self::Tls,
            Wire::Websocket => Self::WebSocket,
        })
    }
}

fn port_number(number: u32) -> Result<u16, InvalidPort> {
    match u16::try_from(number) {
        Ok(0) | Err(_) => Err(InvalidPort(number)),
        Ok(port) => Ok(port),
    }
}

#[cfg(test)]
pub(crate) mod tests;
