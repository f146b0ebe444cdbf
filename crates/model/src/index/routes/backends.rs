// SPDX-License-Identifier: Apache-2.0
//! Resolves the backend references of routes to destinations.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::HashMap;
use std::iter;
use std::sync::Arc;

use proto::waypoint as wire;

use super::destination_rule::DestinationPort;
use crate::index::linkerd::workload::follows_linkerd;
use crate::index::state::State;
use crate::index::workloads::hosts::{ResolvedHost, exported_entry, resolve_host, service_of_host};
use crate::input::kubernetes::service::ServicePort;
use crate::input::linkerd::egress;
use crate::input::route::tables::{Resolver, ServedService};
use crate::input::route::{Host, Reference, ResolveError, RouteId, TrafficKind, tcp_ports};
use crate::object::NamespacedName;

/// The host that a reference names, whether it exists or not.
pub(crate) fn backend_host(state: &State, reference: &Reference) -> Option<Host> {
    match reference {
        Reference::Service { name, .. } => {
            Some(state.mesh().hostname(&name.namespace, &name.name).into())
        }
        Reference::Host { host, .. } | Reference::Destination { host, .. } => Some(host.clone()),
        Reference::EgressNetwork { .. } | Reference::Invalid(_) => None,
    }
}

/// Resolves backends for the waypoint of one service.
pub(crate) struct WaypointResolver<'a> {
    pub(crate) state: &'a State,
    served: &'a ServedService<'a>,
    subsets: SubsetCache,
}

/// The resolved subsets of one proxy. Many rules share a subset, whose members are costly to find.
#[derive(Default)]
pub(crate) struct SubsetCache(
    RefCell<HashMap<BackendKey, Result<wire::Destination, ResolveError>>>,
);

impl SubsetCache {
    pub(crate) fn get_or_resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
        resolve: impl FnOnce() -> Result<wire::Destination, ResolveError>,
    ) -> Result<wire::Destination, ResolveError> {
        if !matches!(
            reference,
            Reference::Destination {
                subset: Some(_),
                ..
            }
        ) {
            return resolve();
        }

        let key = BackendKey {
            route_namespace: route.name.namespace.clone(),
            reference: reference.clone(),
            traffic,
        };
        self.0
            .borrow_mut()
            .entry(key)
            .or_insert_with(resolve)
            .clone()
    }
}

/// A backend as the proxies that use the DestinationRules of one namespace see it.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct BackendKey {
    pub(super) route_namespace: Arc<str>,
    pub(super) reference: Reference,
    pub(super) traffic: (Option<u16>, TrafficKind),
}

impl<'a> WaypointResolver<'a> {
    pub(crate) fn new(state: &'a State, served: &'a ServedService<'a>) -> Self {
        Self {
            state,
            served,
            subsets: SubsetCache::default(),
        }
    }
}

impl Resolver for WaypointResolver<'_> {
    fn is_at_gateway(&self) -> bool {
        false
    }

    fn policy(
        &self,
        service: &ServedService<'_>,
        port: u16,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError> {
        Resolver::policy(self.state, service, port)
    }

    fn resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError> {
        let namespace = &route.name.namespace;
        let resolve = || {
            resolve_from(
                self.state,
                namespace,
                Some(self.served),
                route,
                reference,
                traffic,
            )
        };
        self.subsets
            .get_or_resolve(route, reference, traffic, resolve)
    }
}

/// Resolves backends for a waypoint in the route's own namespace, which is enough for statuses and estimates.
impl Resolver for State {
    fn is_at_gateway(&self) -> bool {
        false
    }

    fn policy(
        &self,
        service: &ServedService<'_>,
        port: u16,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError> {
        let destination = DestinationPort {
            client: &service.waypoint.namespace,
            waypoint: Some(&service.waypoint.namespace),
            is_served: true,
            namespace: service.namespace,
            host: service.hostname,
            port,
        };
        destination.traffic_policy(self)
    }

    fn resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError> {
        resolve_from(self, &route.name.namespace, None, route, reference, traffic)
    }
}

/// The Service or ServiceEntry that a reference leads to.
pub(crate) struct Backend<'s> {
    pub(crate) namespace: &'s str,
    pub(crate) host: String,
    ports: Cow<'s, [ServicePort]>,
}

/// Follows a reference and its aliases, for a proxy in the namespace `client`. `None` for a reference that names no host.
pub(crate) fn find_backend<'s>(
    state: &'s State,
    route: &RouteId,
    reference: &'s Reference,
    client: &str,
) -> Option<Result<Backend<'s>, ResolveError>> {
    match reference {
        Reference::Service { name, .. } => Some(service_backend(state, name, route, client)),
        Reference::Host { host, .. } | Reference::Destination { host, .. } => {
            Some(host_backend(state, host, route, client))
        }
        Reference::EgressNetwork { .. } | Reference::Invalid(_) => None,
    }
}

/// Resolves a backend with the DestinationRules that are visible in the namespace `client`.
fn resolve_from(
    state: &State,
    client: &str,
    served: Option<&ServedService<'_>>,
    route: &RouteId,
    reference: &Reference,
    traffic: (Option<u16>, TrafficKind),
) -> Result<wire::Destination, ResolveError> {
    if route.kind == kinds::Kind::UDPRoute {
        return udp_destination(state, reference);
    }

    let (requested_port, traffic) = traffic;
    let mut subset_name = None;
    let (backend, port) = match reference {
        Reference::Invalid(error) => return Err(error.clone()),
        Reference::EgressNetwork { name, port } => {
            return Ok(wire::Destination {
                namespace: name.namespace.to_string(),
                hostname: egress::hostname(name),
                port: port.or(requested_port).unwrap_or_default().into(),
                ..wire::Destination::default()
            });
        }
        Reference::Service { name, port } => (service_backend(state, name, route, client)?, *port),
        Reference::Host { host, port } => (host_backend(state, host, route, client)?, *port),
        Reference::Destination { host, port, subset } => {
            let backend = host_backend(state, host, route, client)?;
            subset_name = subset.as_deref();
            let mut numbers = tcp_ports(&backend.ports).map(|(port, _)| port.port);
            let first = numbers.next();
            let only_port = first.filter(|_| numbers.next().is_none());
            drop(numbers);

            // Without a requested port, the caller only checks that some port exists.
            let port = port.or(only_port).or(requested_port).or(first);
            (backend, port.unwrap_or_default())
        }
    };

    let Backend {
        namespace,
        host,
        ports,
    } = backend;
    let Some((_, port_protocol)) = tcp_ports(&ports).find(|(candidate, _)| candidate.port == port)
    else {
        return Err(not_found(format!("{host} has no TCP port {port}")));
    };

    let destination = DestinationPort {
        client,
        waypoint: served.map(|served| &*served.waypoint.namespace),
        is_served: served
            .is_some_and(|served| (served.namespace, served.hostname) == (namespace, &*host)),
        namespace,
        host: &host,
        port,
    };
    let traffic_policy = match subset_name {
        Some(subset) => Some(destination.subset_policy(state, subset)?),
        None => destination.traffic_policy(state)?,
    };

    let originates_tls = traffic_policy.as_deref().is_some_and(originates_tls);
    if !originates_tls && let Some(written) = backend_host(state, reference) {
        destination.check_aliases(state, &written)?;
    }

    let ignores_port_name = follows_linkerd(state, namespace)
        && service_of_host(state, &host)
            .and_then(|name| state.workloads.services.get(&name))
            .is_some_and(|service| !service.app_protocols.contains_key(&port));
    let protocol = match (traffic, port_protocol) {
        (TrafficKind::Http, named)
            if ignores_port_name && (served.is_some() || named == wire::Protocol::Tls) =>
        {
            wire::Protocol::Detect
        }

        (TrafficKind::Http, wire::Protocol::Tls) if !originates_tls => {
            let message = format!(
                "port {port} of {host} expects TLS, which waypoints originate only if a DestinationRule configures it"
            );
            return Err(ResolveError::new(ResolveError::PROTOCOL, message));
        }

        // The client's protocol is used inside the TLS connection.
        (TrafficKind::Http, wire::Protocol::Tls) => wire::Protocol::Detect,
        (_, port_protocol) => port_protocol,
    };
    Ok(wire::Destination {
        namespace: namespace.to_owned(),
        hostname: host,
        port: port.into(),
        protocol: protocol.into(),
        traffic_policy,
    })
}

/// Only a Service has UDP ports, and no traffic policy applies to them.
fn udp_destination(
    state: &State,
    reference: &Reference,
) -> Result<wire::Destination, ResolveError> {
    let (name, port) = match reference {
        Reference::Service { name, port } => (name, *port),
        Reference::Invalid(error) => return Err(error.clone()),
        _ => {
            return Err(ResolveError::new(
                ResolveError::INVALID_KIND,
                "the backend of a UDPRoute must be a Service".to_owned(),
            ));
        }
    };

    let hostname = state.mesh().hostname(&name.namespace, &name.name);
    let Some(service) = state.workloads.services.get(name) else {
        return Err(not_found(format!(
            "there is no Service {name}, or it has the type ExternalName"
        )));
    };
    if service.udp_ports.iter().all(|listed| listed.port != port) {
        return Err(not_found(format!("{hostname} has no UDP port {port}")));
    }
    Ok(wire::Destination {
        namespace: name.namespace.to_string(),
        hostname,
        port: port.into(),
        ..wire::Destination::default()
    })
}

/// Like [`resolve_from`]. As in Istio, a gateway sends plain HTTP to a Service's port that is named `https`: charts keep
/// that name when the server's TLS is off. Such a destination has the protocol TLS.
pub(crate) fn resolve_at_gateway(
    state: &State,
    client: &str,
    route: &RouteId,
    reference: &Reference,
    traffic: (Option<u16>, TrafficKind),
) -> Result<wire::Destination, ResolveError> {
    let resolved =
        resolve_from(state, client, None, route, reference, traffic).or_else(|error| {
            let opaque = resolve_from(
                state,
                client,
                None,
                route,
                reference,
                (traffic.0, TrafficKind::Tcp),
            )?;
            let service = service_of_host(state, &opaque.hostname)
                .and_then(|name| state.workloads.services.get(&name));
            let mut ports = service.into_iter().flat_map(|service| &service.ports);
            let is_named = ports.any(|port| {
                u32::from(port.port) == opaque.port
                    && matches!(port.name.split('-').next(), Some("https" | "tls"))
            });
            if is_named { Ok(opaque) } else { Err(error) }
        })?;

    let policy = resolved.traffic_policy.as_deref();
    if traffic.1 == TrafficKind::Http && !policy.is_some_and(originates_tls) {
        let subset = policy.and_then(|policy| policy.members.as_ref());
        let destination = DestinationPort {
            client,
            waypoint: None,
            is_served: false,
            namespace: &resolved.namespace,
            host: &resolved.hostname,
            port: u16::try_from(resolved.port).unwrap_or_default(),
        };
        for owner in [destination.namespace, &route.name.namespace] {
            destination.check_owner_tls(state, owner, subset.map(|subset| &*subset.name))?;
        }
    }
    Ok(resolved)
}

pub(super) fn originates_tls(policy: &wire::TrafficPolicy) -> bool {
    match &policy.proxy_protocol {
        Some(header) => header.tls.is_some(),
        None => policy.tls.is_some(),
    }
}

fn service_backend<'s>(
    state: &'s State,
    name: &'s NamespacedName,
    route: &RouteId,
    client: &str,
) -> Result<Backend<'s>, ResolveError> {
    let services = &state.workloads.services;
    let host = state.mesh().hostname(&name.namespace, &name.name);
    match services.get(name) {
        Some(service) => Ok(Backend {
            namespace: &name.namespace,
            host,
            ports: Cow::Borrowed(&service.ports),
        }),
        None if services.alias_targets(&host).next().is_some() => {
            host_backend(state, &host, route, client)
        }
        None => Err(not_found(format!("there is no Service {name}"))),
    }
}

/// As in Istio, an ExternalName Service resolves to the Service or ServiceEntry that it names.
fn host_backend<'s>(
    state: &'s State,
    host: &str,
    route: &RouteId,
    client: &str,
) -> Result<Backend<'s>, ResolveError> {
    let aliases: Vec<&str> = state
        .workloads
        .services
        .alias_targets(host)
        .map(|target| &**target)
        .collect();
    for host in iter::once(host).chain(aliases.iter().copied()) {
        if let Some(ResolvedHost { namespace, ports }) = route_host(state, host, route, client) {
            return Ok(Backend {
                namespace,
                host: host.to_owned(),
                ports,
            });
        }
    }

    Err(not_found(match aliases.last() {
        None if state.workloads.entries.claimants(host).next().is_some() => {
            format!("no ServiceEntry for {host} is exported to the namespace {client}")
        }
        None => format!("no Service or ServiceEntry has the host {host}"),
        Some(target) => format!(
            "{host} is an ExternalName Service for {target}, and no Service or ServiceEntry has that host"
        ),
    }))
}

/// Resolves a host of a route that a proxy in the namespace `client` applies. As in Istio, an entry must be exported to
/// that proxy, and the route's own comes first.
fn route_host<'s>(
    state: &'s State,
    host: &str,
    route: &RouteId,
    client: &str,
) -> Option<ResolvedHost<'s>> {
    let namespace = &*route.name.namespace;
    let service = service_of_host(state, host);
    let as_seen_from = match &service {
        Some(service) if *service.namespace == *namespace => {
            return resolve_host(state, host, namespace);
        }
        _ if client == namespace => return resolve_host(state, host, namespace),
        Some(service) => &*service.namespace,
        None => client,
    };

    // If the gateway cannot see the entry that the route's namespace uses, the route does not mean another tenant's.
    let is_meant = |found: &ResolvedHost<'_>| {
        **found.namespace == *as_seen_from
            || state.settings.consent().is_operator(found.namespace)
            || resolve_host(state, host, namespace)
                .is_none_or(|used| used.namespace == found.namespace)
    };
    exported_entry(state, host, namespace, client)
        .or_else(|| resolve_host(state, host, as_seen_from).filter(is_meant))
}

fn not_found(message: String) -> ResolveError {
    ResolveError::new(ResolveError::NOT_FOUND, message)
}
