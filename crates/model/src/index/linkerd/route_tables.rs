// SPDX-License-Identifier: Apache-2.0
//! Adds Linkerd's annotations and ServiceProfiles to the route tables that a waypoint gets for a service.
//!
//! ```text
//!  client's namespace ─► its ServiceProfile, else the service's ─► has routes or overrides? ─► the profile's table
//!                                                                   └─► its routes and the service's, else one rule
//!                                                                       to the service; each with the annotations
//! ```

use std::collections::{BTreeMap, HashMap};

use kinds::Kind;
use proto::waypoint as wire;
use proto::waypoint::gateway_route::Route as WireRoute;
use proto::waypoint::http_backend::Target;

use super::egress::{add_traffic_policy, other_egress_ports};
use super::routes::linkerd_profile;
use super::workload::follows_linkerd;
use crate::index::routes::backends::WaypointResolver;
use crate::index::state::State;
use crate::index::workloads::hosts::service_of_host;
use crate::input::linkerd::route::restrict_to_hosts;
use crate::input::linkerd::traffic::Annotations;
use crate::input::route::tables::{AttachedRoute, RouteResolver, ServedService};
use crate::input::route::{ParentKey, RouteId, tables};
use crate::object::NamespacedName;

/// One port of a Service or an EgressNetwork.
pub(crate) struct ParentPort<'a> {
    pub(crate) kind: Kind,
    pub(crate) name: &'a NamespacedName,
    pub(crate) annotations: &'a Annotations,
    /// The port itself, as a backend.
    pub(crate) destination: wire::Destination,
    /// The mesh's retry policy for requests that no route applies to.
    pub(crate) default_retry: Option<wire::Retry>,
}

impl ParentPort<'_> {
    /// A route that ranks after all others.
    pub(crate) fn last_route(&self, rule: wire::HttpRule) -> wire::HttpRoute {
        wire::HttpRoute {
            policies: Vec::new(),
            kind: self.kind.as_str().to_owned(),
            namespace: self.name.namespace.to_string(),
            name: self.name.name.to_string(),
            created: i64::MAX,
            rules: vec![rule],
            rate_limit: None,
        }
    }

    /// Sends all requests to the port itself.
    pub(crate) fn default_route(&self) -> wire::HttpRoute {
        let mut rule = wire::HttpRule {
            name: "default".to_owned(),
            ..wire::HttpRule::default()
        };
        self.complete(&mut rule, None);
        rule.retry = rule.retry.or_else(|| self.default_retry.clone());
        self.last_route(rule)
    }

    pub(crate) fn tcp_backends(&self) -> Vec<wire::TcpBackend> {
        vec![wire::TcpBackend {
            weight: 1,
            target: Some(wire::tcp_backend::Target::Destination(
                self.destination.clone(),
            )),
        }]
    }

    fn default_backend(&self, rule: &mut wire::HttpRule) {
        if rule.backends.is_empty() {
            rule.backends.push(wire::HttpBackend {
                weight: 1,
                target: Some(Target::Destination(self.destination.clone())),
                filters: Vec::new(),
            });
        }
    }

    /// Applies a route's annotations to one of its rules, and the parent's where neither sets anything.
    fn complete(&self, rule: &mut wire::HttpRule, route: Option<&Annotations>) {
        if !rule.invalid.is_empty() {
            return;
        }
        self.default_backend(rule);
        let timeouts = route.map_or(rule.timeouts, |route| route.timeouts(rule.timeouts));
        rule.timeouts = timeouts.or_else(|| self.annotations.timeouts(None));
        let retry = route
            .and_then(Annotations::retry)
            .or_else(|| self.annotations.retry());
        let is_annotated = rule.retry.is_none() && retry.is_some();
        rule.retry = rule.retry.take().or(retry);

        for backend in &mut rule.backends {
            let Some(Target::Destination(destination)) = &mut backend.target else {
                continue;
            };
            // An EgressNetwork has no other endpoint to use.
            if !destination
                .hostname
                .ends_with(crate::input::linkerd::egress::HOST_SUFFIX)
            {
                self.add_accrual(&mut destination.traffic_policy);
            }
            if is_annotated {
                // Linkerd limits these retries only per request.
                let policy = destination.traffic_policy.get_or_insert_default();
                policy.retry_budget.get_or_insert(wire::RetryBudget {
                    percent: 100,
                    least: 3,
                });
            }
        }
    }

    /// A DestinationRule's outlier detection wins.
    fn add_accrual(&self, policy: &mut Option<Box<wire::TrafficPolicy>>) {
        if let Some(accrual) = &self.annotations.accrual {
            let detection = &mut policy.get_or_insert_default().outlier_detection;
            detection.get_or_insert(accrual.to_proto());
        }
    }
}

/// Applies Linkerd's configuration of a Service or an EgressNetwork to its message.
pub(crate) fn add_linkerd_routes(
    state: &State,
    parent: &ParentKey,
    served: &ServedService<'_>,
    profiles: &[AttachedRoute<'_>],
    message: &mut wire::Service,
) {
    let (kind, name) = match parent {
        ParentKey::Service(name) => (Kind::Service, name),
        ParentKey::EgressNetwork(name) => (Kind::EgressNetwork, name),
        ParentKey::ServiceEntry(_) => return,
    };
    let none = Annotations::default();
    let annotations = state.linkerd.outbound.annotations(&name.key(kind));
    let routes = served.routes.iter().map(|route| {
        let RouteId { kind, name } = route.id;
        ((kind.as_str(), &*name.namespace, &*name.name), route)
    });
    let routes: HashMap<_, _> = routes.collect();

    for port in &mut message.ports {
        let number = u16::try_from(port.number).unwrap_or_default();
        // The port is blocked.
        if tables::Resolver::policy(state, served, number).is_err() {
            continue;
        }
        let own = ParentPort {
            kind,
            name,
            annotations: annotations.unwrap_or(&none),
            destination: wire::Destination {
                namespace: message.namespace.clone(),
                hostname: message.hostname.clone(),
                port: port.number,
                protocol: port.protocol,
                traffic_policy: port.traffic_policy.clone(),
            },
            default_retry: message.default_retry.clone(),
        };

        for route in port.tables.iter_mut().flat_map(|table| &mut table.http) {
            if let Some(attached) = routes
                .get(&(&*route.kind, &*route.namespace, &*route.name))
                .copied()
            {
                complete_route(state, &own, attached, &mut route.rules);
            }
        }

        if kind == Kind::EgressNetwork {
            add_traffic_policy(state, &own, port);
            continue;
        }
        own.add_accrual(&mut port.traffic_policy);
        let needs_rule = own.annotations.has_timeouts() || own.annotations.retry().is_some();
        let has_table = port
            .tables
            .iter()
            .any(|table| table.client_namespace.is_empty());
        if needs_rule && !has_table && !is_opaque(port.protocol()) {
            port.tables.push(wire::RouteTable {
                http: vec![own.default_route()],
                ..wire::RouteTable::default()
            });
        }

        add_profiles(&WaypointResolver::new(state, served), profiles, &own, port);
        for table in &mut port.tables {
            complete_splits(state, &name.namespace, table);
        }
    }
    if kind == Kind::EgressNetwork {
        message.other_ports = Some(Box::new(other_egress_ports(state, name)));
    }
}

/// As in Linkerd, a split leaves out the backends that are unavailable. Istio's routes keep sending them their share.
fn complete_splits(state: &State, namespace: &str, table: &mut wire::RouteTable) {
    let follows = follows_linkerd(state, namespace);
    let is_linkerds = |kind: &str| {
        [Kind::LinkerdHTTPRoute, Kind::ServiceProfile]
            .map(Kind::as_str)
            .contains(&kind)
            || follows && kind != Kind::VirtualService.as_str()
    };
    let routes = table
        .http
        .iter_mut()
        .filter(|route| is_linkerds(&route.kind));
    let splits = routes
        .flat_map(|route| &mut route.rules)
        .map(|rule| &mut rule.backends);
    for backend in splits.filter(|backends| backends.len() > 1).flatten() {
        if let Some(Target::Destination(destination)) = &mut backend.target {
            skip_if_unavailable(state, destination);
        }
    }

    let tcp = table.tcp.iter_mut().map(|route| &mut route.backends);
    let splits = tcp.chain(table.tls.iter_mut().map(|route| &mut route.backends));
    for backend in splits
        .filter(|backends| follows && backends.len() > 1)
        .flatten()
    {
        if let Some(wire::tcp_backend::Target::Destination(destination)) = &mut backend.target {
            skip_if_unavailable(state, destination);
        }
    }
}

/// The backend's own failure accrual applies if the parent has none.
fn skip_if_unavailable(state: &State, backend: &mut wire::Destination) {
    let policy = backend.traffic_policy.get_or_insert_default();
    policy.skipped_if_unavailable = true;

    let service = service_of_host(state, &backend.hostname);
    let annotations =
        service.and_then(|name| state.linkerd.outbound.annotations(&name.key(Kind::Service)));
    if let Some(accrual) = annotations.and_then(|annotations| annotations.accrual.as_ref()) {
        policy.outlier_detection.get_or_insert(accrual.to_proto());
    }
}

fn complete_route(
    state: &State,
    own: &ParentPort<'_>,
    attached: &AttachedRoute<'_>,
    rules: &mut [wire::HttpRule],
) {
    let id = attached.id;

    // In the Gateway API, hostnames have no effect on a route of a Service.
    let is_for_linkerd = id.kind == Kind::LinkerdHTTPRoute
        || attached
            .parents
            .iter()
            .any(|parent| parent.reference.group.as_deref() != Some(""));
    let hostnames = state.linkerd.outbound.hostnames(id);
    let annotations = state.linkerd.outbound.annotations(&id.name.key(id.kind));
    for rule in rules {
        own.complete(rule, annotations);
        if is_for_linkerd && !hostnames.is_empty() {
            restrict_to_hosts(rule, hostnames);
        }
    }
}

/// Replaces the tables of the clients that a ServiceProfile applies to.
fn add_profiles(
    resolver: &WaypointResolver<'_>,
    profiles: &[AttachedRoute<'_>],
    own: &ParentPort<'_>,
    port: &mut wire::Port,
) {
    if profiles.is_empty() {
        return;
    }
    let by_clients = std::mem::take(&mut port.tables).into_iter();
    let mut tables: BTreeMap<_, _> = by_clients
        .map(|table| (table.client_namespace.clone(), table))
        .collect();
    let mut from_profiles = BTreeMap::new();
    for attached in profiles {
        let clients = tables::client_namespace(attached.id, &own.name.namespace);
        from_profiles.insert(clients, profile_table(resolver, own, attached));
    }
    let replaces_routes = matches!(from_profiles.get(""), Some(Some(_)));

    let mut result = BTreeMap::new();
    for (clients, table) in from_profiles {
        // An empty profile in the client's namespace hides the service's, so that routes apply again.
        let of_routes = || {
            let table = tables.get(clients).or(tables.get("")).cloned();
            table.unwrap_or_else(|| direct_table(own))
        };
        if let Some(table) = table.or_else(|| replaces_routes.then(of_routes)) {
            let client_namespace = clients.to_owned();
            result.insert(
                clients.to_owned(),
                wire::RouteTable {
                    client_namespace,
                    ..table
                },
            );
        }
    }

    if replaces_routes {
        tables.clear();
    }
    tables.extend(result);
    port.tables = tables.into_values().collect();
    port.tables
        .sort_by_key(|table| table.client_namespace.is_empty());
}

/// `None` if the profile leaves the port to the routes.
fn profile_table(
    resolver: &WaypointResolver<'_>,
    own: &ParentPort<'_>,
    attached: &AttachedRoute<'_>,
) -> Option<wire::RouteTable> {
    let id = attached.id;
    let (_, profile) = linkerd_profile(resolver.state, own.name, &id.name.namespace)?;
    let port = u16::try_from(own.destination.port).ok()?;
    let is_listed = profile
        .opaque_ports
        .iter()
        .any(|range| range.contains(&port));
    let mut table = wire::RouteTable::default();
    if is_listed || is_opaque(own.destination.protocol()) {
        let resolver = RouteResolver { id, port, resolver };

        let backends = if !profile.overrides.is_empty() {
            // The route has the overrides as they are admitted.
            resolver.tcp_backends(String::new(), &attached.route.http_rules().next()?.backends)
        } else if is_listed {
            own.tcp_backends()
        } else {
            return None;
        };

        table.tcp.push(wire::TcpRoute {
            namespace: id.name.namespace.to_string(),
            name: id.name.name.to_string(),
            created: 0,
            backends,
        });
        return Some(table);
    }

    let route = tables::route(id, attached.route, port, resolver);
    let Some(WireRoute::Http(mut route)) = route.filter(|_| profile.takes_precedence()) else {
        return None;
    };
    let mut default = route.rules.pop()?;
    own.default_backend(&mut default);
    route.rules = profile.rules(&default);
    route.rules.push(default);
    table.http = vec![route];
    table.in_order = true;
    Some(table)
}

fn is_opaque(protocol: wire::Protocol) -> bool {
    matches!(protocol, wire::Protocol::Tcp | wire::Protocol::Tls)
}

/// A table that has the effect of having none.
fn direct_table(own: &ParentPort<'_>) -> wire::RouteTable {
    let mut table = wire::RouteTable::default();
    if is_opaque(own.destination.protocol()) {
        table.tcp.push(wire::TcpRoute {
            namespace: own.name.namespace.to_string(),
            name: own.name.name.to_string(),
            created: 0,
            backends: own.tcp_backends(),
        });
    } else {
        table.http.push(own.default_route());
    }
    table
}
