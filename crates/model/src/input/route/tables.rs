// SPDX-License-Identifier: Apache-2.0
//! Builds the waypoint config of a service: its ports and, for each port, one route table per client namespace.

mod other_names;
mod virtual_services;

use std::collections::{BTreeMap, HashMap};

use proto::waypoint as wire;
use proto::waypoint::gateway_route::Route as WireRoute;

use super::ParentKey;
use super::{
    Backend, BackendRef, Filter, HttpRule, Parent, Reachability, Reference, ResolveError, Route,
    RouteId, Rules, TrafficKind, tcp_ports, weighted,
};
use crate::input::kubernetes::service::ServicePort;
use crate::object::NamespacedName;
use crate::status::summarize;

/// A service that a waypoint serves.
#[derive(Debug, Clone)]
pub(crate) struct ServedService<'a> {
    pub namespace: &'a str,
    /// Its waypoint; the first one, if there are several.
    pub waypoint: &'a NamespacedName,
    /// Its host name.
    pub hostname: &'a str,
    pub ports: &'a [ServicePort],
    /// The routes that are attached to it.
    pub routes: &'a [AttachedRoute<'a>],
    /// Whether a client with routes of its own also has those of the service's namespace, as in Linkerd.
    pub merges_routes: bool,
    /// The policies that target only this service.
    pub policies: Vec<wire::Policy>,
    /// The VirtualServices that match its host.
    pub virtual_services: &'a [AttachedRoute<'a>],
    /// The JWT rules that target only this service.
    pub token_rules: Vec<wire::TokenRule>,
}

/// A route that is attached to a service.
#[derive(Debug, Clone)]
pub(crate) struct AttachedRoute<'a> {
    pub id: &'a RouteId,
    pub route: &'a Route,
    /// Its references to this service.
    pub parents: Vec<&'a Parent>,
}

/// Resolves the references of routes.
pub(crate) trait Resolver {
    /// Resolves a backend reference, given the port that the client connected to and the kind of traffic.
    ///
    /// # Errors
    /// The backend does not exist, or this kind of route cannot use it.
    fn resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError>;

    /// Whether the routes are an ingress gateway's.
    fn is_at_gateway(&self) -> bool;

    /// The traffic policy for a port of the service itself.
    ///
    /// # Errors
    /// Traffic to the port is blocked.
    fn policy(
        &self,
        service: &ServedService<'_>,
        port: u16,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError>;
}

/// At a waypoint, a client's namespace could avoid the filter with a route of its own.
pub(crate) fn external_auth_at_waypoint() -> ResolveError {
    let message = "is not supported at a waypoint, only at an ingress gateway; use a CUSTOM policy";
    ResolveError::new(ResolveError::INVALID_KIND, message)
}

/// Blocks traffic because of a resource that cannot be enforced.
#[derive(Debug, Clone)]
pub(crate) struct TrafficBlock {
    /// The kind of that resource.
    pub kind: &'static str,
    pub name: NamespacedName,
    /// Why traffic is blocked.
    pub reason: String,
    /// The blocked ports; empty for all.
    pub ports: Vec<u16>,
    /// Whether only HTTP requests are blocked, and other connections are not.
    pub requests_only: bool,
}

impl TrafficBlock {
    /// The message that blocks traffic addressed to a workload.
    pub(crate) fn into_proto(self) -> wire::Closure {
        wire::Closure {
            why: self.reason,
            ports: self.ports.into_iter().map(u32::from).collect(),
            requests_only: self.requests_only,
            ..wire::Closure::default()
        }
    }

    /// Replaces the routes of the blocked ports with one that returns an error.
    pub(crate) fn apply(&self, service: &mut wire::Service) {
        for port in &mut service.ports {
            let is_blocked = self.ports.is_empty()
                || u16::try_from(port.number).is_ok_and(|number| self.ports.contains(&number));
            if is_blocked {
                self.apply_to_port(port);
            }
        }
    }

    fn apply_to_port(&self, port: &mut wire::Port) {
        let mut table = wire::RouteTable::default();
        let (namespace, name) = (self.name.namespace.to_string(), self.name.name.to_string());
        let is_http = match port.protocol() {
            wire::Protocol::Tcp | wire::Protocol::Tls => false,
            // The protocol is only known at runtime. A TCP route blocks every protocol.
            wire::Protocol::Detect => self.requests_only,
            _ => true,
        };
        if is_http {
            table.http.push(wire::HttpRoute {
                policies: Vec::new(),
                rate_limit: None,
                kind: self.kind.to_owned(),
                namespace,
                name,
                created: 0,
                rules: vec![wire::HttpRule {
                    invalid: self.reason.clone(),
                    ..wire::HttpRule::default()
                }],
            });
        } else if self.requests_only {
            return;
        } else {
            table.tcp.push(wire::TcpRoute {
                namespace,
                name,
                created: 0,
                backends: vec![wire::TcpBackend {
                    weight: 1,
                    target: Some(wire::tcp_backend::Target::Invalid(self.reason.clone())),
                }],
            });
        }
        port.tables = vec![table];
    }
}

/// Builds the waypoint config of a service.
pub(crate) fn service_config(
    service: &ServedService<'_>,
    resolver: &impl Resolver,
) -> wire::Service {
    let ports = tcp_ports(service.ports).map(|(port, protocol)| {
        let mut message = wire::Port {
            number: port.port.into(),
            protocol: protocol.into(),
            tables: port_tables(service, port, protocol, resolver),
            ..wire::Port::default()
        };
        match resolver.policy(service, port.port) {
            Ok(policy) => message.traffic_policy = policy,
            Err(error) => {
                let block = TrafficBlock {
                    kind: "TrafficPolicy",
                    name: NamespacedName::new(service.namespace, service.hostname),
                    reason: error.message,
                    ports: Vec::new(),
                    requests_only: false,
                };
                block.apply_to_port(&mut message);
            }
        }
        message
    });
    wire::Service {
        namespace: service.namespace.to_owned(),
        hostname: service.hostname.to_owned(),
        ports: ports.collect(),
        policies: service.policies.clone(),
        token_rules: service.token_rules.clone(),
        telemetry: None,
        default_retry: None,
        backends: Vec::new(),
        plugins: Vec::new(),
        other_ports: None,
        any_upgrade: false,
    }
}

fn port_tables(
    service: &ServedService<'_>,
    port: &ServicePort,
    protocol: wire::Protocol,
    resolver: &impl Resolver,
) -> Vec<wire::RouteTable> {
    let mut groups: BTreeMap<&str, Vec<&AttachedRoute<'_>>> = BTreeMap::new();
    for attached in service.routes {
        if attached.applies_to(port, protocol) {
            let clients = client_namespace(attached.id, service.namespace);
            groups.entry(clients).or_default().push(attached);
        }
    }
    if service.merges_routes
        && let Some(shared) = groups.get("").cloned()
    {
        for routes in groups.values_mut().skip(1) {
            routes.extend(&shared);
        }
    }

    let mut tables: Vec<_> = groups
        .into_iter()
        .map(|(clients, routes)| table(clients, routes, port.port, resolver))
        .collect();
    let vs_tables = virtual_services::tables(service, port.port, protocol, &tables, resolver);
    tables.extend(vs_tables);
    for table in &mut tables {
        other_names::add_default(table, service, port.port, protocol, resolver);
    }

    // The table for all clients comes last.
    tables.sort_by_key(|table| table.client_namespace.is_empty());
    tables
}

impl AttachedRoute<'_> {
    /// Whether the route applies to a port, regardless of other routes.
    pub(crate) fn applies_to(&self, port: &ServicePort, protocol: wire::Protocol) -> bool {
        self.supports(protocol) && self.parents.iter().any(|parent| parent.selects(port))
    }

    pub(crate) fn supports(&self, protocol: wire::Protocol) -> bool {
        self.id.precedence().supports(protocol)
            || protocol == wire::Protocol::Tcp && self.takes_any_connection()
    }

    /// Whether it is a TLSRoute without hostnames. Istio gives that every connection, and Linkerd only those with TLS.
    fn takes_any_connection(&self) -> bool {
        let is_egress = |parent: &&Parent| matches!(parent.object, ParentKey::EgressNetwork(_));
        matches!(&self.route.rules, Rules::Tls { hostnames, .. } if hostnames.is_empty())
            && !self.parents.iter().any(is_egress)
    }
}

/// The client namespace that a route applies to: its own for a consumer route, or empty (all clients) for a producer
/// route.
pub(crate) fn client_namespace<'a>(route: &'a RouteId, service_namespace: &str) -> &'a str {
    match &*route.name.namespace {
        own if own == service_namespace => "",
        other => other,
    }
}

fn table(
    clients: &str,
    mut routes: Vec<&AttachedRoute<'_>>,
    port: u16,
    resolver: &impl Resolver,
) -> wire::RouteTable {
    let highest = routes.iter().map(|attached| attached.id.precedence()).max();
    routes.retain(|attached| Some(attached.id.precedence()) == highest);
    routes.sort_by_key(|attached| (attached.route.created, &attached.id.name));
    let mut table = wire::RouteTable {
        client_namespace: clients.to_owned(),
        ..wire::RouteTable::default()
    };

    let needs_server_name = !routes
        .iter()
        .all(|attached| attached.takes_any_connection());
    for attached in routes {
        match route(attached.id, attached.route, port, resolver) {
            Some(WireRoute::Http(route)) => table.http.push(route),
            Some(WireRoute::Tls(mut route)) if needs_server_name => {
                if route.hostnames.is_empty() {
                    route.hostnames.push("*".to_owned());
                }
                table.tls.push(route);
            }
            Some(WireRoute::Tls(route)) => table.tcp.push(wire::TcpRoute {
                namespace: route.namespace,
                name: route.name,
                created: route.created,
                backends: route.backends,
            }),
            Some(WireRoute::Tcp(route)) => table.tcp.push(route),
            Some(WireRoute::Udp(_)) | None => {}
        }
    }
    table
}

/// Resolves a Gateway API route for clients of a port. `None` for a VirtualService, which attaches by host.
pub(crate) fn route(
    id: &RouteId,
    route: &Route,
    port: u16,
    resolver: &impl Resolver,
) -> Option<WireRoute> {
    let route_resolver = RouteResolver { id, port, resolver };
    let (namespace, name) = (id.name.namespace.to_string(), id.name.name.to_string());
    let created = route.created;
    Some(match &route.rules {
        Rules::Http(rules) => WireRoute::Http(wire::HttpRoute {
            policies: Vec::new(),
            rate_limit: route.rate_limit.clone(),
            kind: id.kind.as_str().to_owned(),
            namespace,
            name,
            created,
            rules: rules
                .iter()
                .filter(|rule| rule.reachability == Reachability::Reachable)
                .map(|rule| route_resolver.rule(rule))
                .collect(),
        }),
        Rules::Tls {
            hostnames,
            backends,
        } => WireRoute::Tls(wire::TlsRoute {
            namespace,
            name,
            created,
            hostnames: hostnames.clone(),
            backends: route_resolver.l4_route_backends(route, backends),
        }),
        Rules::Tcp(backends) if id.kind == kinds::Kind::UDPRoute => {
            WireRoute::Udp(wire::UdpRoute {
                namespace,
                name,
                created,
                backends: route_resolver.l4_route_backends(route, backends),
            })
        }
        Rules::Tcp(backends) => WireRoute::Tcp(wire::TcpRoute {
            namespace,
            name,
            created,
            backends: route_resolver.l4_route_backends(route, backends),
        }),
        Rules::VirtualService(_) => return None,
    })
}

/// The field path and the error of each reference of a route that cannot be resolved.
pub(crate) fn unresolved(
    id: &RouteId,
    route: &Route,
    resolver: &impl Resolver,
) -> Vec<(String, ResolveError)> {
    // Many rules share a backend, which is costly to resolve.
    let mut errors = HashMap::new();
    let targets = route.targets().filter_map(|(traffic, target)| {
        let resolve = || {
            resolver
                .resolve(id, &target.reference, (None, traffic))
                .err()
        };
        let error = errors
            .entry((traffic, &target.reference))
            .or_insert_with(resolve)
            .clone()?;
        Some((target.field.clone(), error))
    });
    let extensions = route.extensions().map(|(field, name)| {
        let message = format!("{name} is not a known extension");
        (
            field.to_owned(),
            ResolveError::new(ResolveError::INVALID_KIND, message),
        )
    });
    targets.chain(extensions).collect()
}

/// Resolves the references of one route for one service port.
pub(crate) struct RouteResolver<'a, R> {
    pub id: &'a RouteId,
    pub port: u16,
    pub resolver: &'a R,
}

impl<R: Resolver> RouteResolver<'_, R> {
    fn resolve(
        &self,
        target: &BackendRef,
        traffic: TrafficKind,
    ) -> Result<wire::Destination, ResolveError> {
        self.resolver
            .resolve(self.id, &target.reference, (Some(self.port), traffic))
    }

    pub(crate) fn rule(&self, rule: &HttpRule) -> wire::HttpRule {
        if !rule.message.invalid.is_empty() {
            return rule.message.clone();
        }
        wire::HttpRule {
            filters: self.filters(&rule.filters),
            backends: weighted(&rule.backends)
                .map(|backend| self.backend(backend))
                .collect(),
            ..rule.message.clone()
        }
    }

    fn filters(&self, filters: &[Filter]) -> Vec<wire::HttpFilter> {
        use wire::http_filter::Kind;
        let filter = |filter: &Filter| {
            let kind = match filter {
                Filter::Resolved(resolved) => return resolved.clone(),
                Filter::RedirectToRequestPort(redirect) => Kind::Redirect(wire::Redirect {
                    port: self.port.into(),
                    ..redirect.clone()
                }),
                Filter::Mirror {
                    target,
                    numerator,
                    denominator,
                } => Kind::Mirror(wire::Mirror {
                    destination: self.resolve(target, TrafficKind::Http).ok(),
                    numerator: *numerator,
                    denominator: *denominator,
                }),
                Filter::ExternalAuth { target, authorizer } => {
                    Kind::ExternalAuth(Box::new(self.external_auth(target, authorizer)))
                }
                Filter::Extension { field, name } => Kind::Unknown(format!("{field}: {name}")),
            };
            wire::HttpFilter { kind: Some(kind) }
        };
        filters.iter().map(filter).collect()
    }

    fn external_auth(
        &self,
        target: &BackendRef,
        settings: &wire::Authorizer,
    ) -> wire::ExternalAuth {
        let mut authorizer = settings.clone();
        let destination = if self.resolver.is_at_gateway() {
            self.resolve(target, TrafficKind::Http)
        } else {
            Err(external_auth_at_waypoint())
        };
        match &destination {
            Ok(to) => {
                authorizer.name = format!("{}:{}", to.hostname, to.port);
                authorizer.namespace.clone_from(&to.namespace);
                authorizer.hostname.clone_from(&to.hostname);
                authorizer.port = to.port;
            }
            Err(error) => authorizer.invalid = format!("{}: {}", target.field, error.message),
        }
        wire::ExternalAuth {
            authorizer: Some(authorizer),
            destination: destination.ok(),
        }
    }

    fn backend(&self, backend: &Backend) -> wire::HttpBackend {
        use wire::http_backend::Target;
        let target = match self.resolve(&backend.target, TrafficKind::Http) {
            Ok(destination) => Target::Destination(destination),
            Err(error) => Target::Invalid(format!("{}: {}", backend.target.field, error.message)),
        };
        wire::HttpBackend {
            weight: backend.weight,
            target: Some(target),
            filters: self.filters(&backend.filters),
        }
    }

    /// The TCP backends. An invalid route, or one without backends, gets a single backend that rejects all connections.
    fn l4_route_backends(&self, route: &Route, backends: &[Backend]) -> Vec<wire::TcpBackend> {
        let invalid = match route.errors.as_slice() {
            [] => String::new(),
            errors => summarize(errors),
        };
        self.tcp_backends(invalid, backends)
    }

    pub(crate) fn tcp_backends(
        &self,
        invalid: String,
        backends: &[Backend],
    ) -> Vec<wire::TcpBackend> {
        use wire::tcp_backend::Target;
        let error = if !invalid.is_empty() {
            Some(invalid)
        } else if weighted(backends).next().is_none() {
            Some("has no backend with a non-zero weight".to_owned())
        } else {
            None
        };
        if let Some(reason) = error {
            return vec![wire::TcpBackend {
                weight: 1,
                target: Some(Target::Invalid(reason)),
            }];
        }
        let backend = |backend: &Backend| wire::TcpBackend {
            weight: backend.weight,
            target: Some(match self.resolve(&backend.target, TrafficKind::Tcp) {
                Ok(destination) => Target::Destination(destination),
                Err(error) => {
                    Target::Invalid(format!("{}: {}", backend.target.field, error.message))
                }
            }),
        };
        weighted(backends).map(backend).collect()
    }
}
