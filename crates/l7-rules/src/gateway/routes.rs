// SPDX-License-Identifier: Apache-2.0
//! The routes of a gateway, by listener and hostname. The cost of an update or a lookup does not depend on the number of
//! routes, except among VirtualServices, regular expressions or equal paths of one hostname.
//!
//! With Gateway API, a request belongs to the most specific listener for its host. It tries that listener's routes from
//! the most specific hostname to the least. With Istio's Gateways, the servers of a port share their routes, and only the
//! most specific hostname that has routes is tried.

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::{HashMap, HashSet};
use proto::waypoint::gateway_route::Route as WireRoute;
use proto::waypoint::listener::Kind;
use proto::waypoint::{Dialect, GatewayRoute, TcpBackend};
use rand::Rng;

use super::headers::FORWARDED_PROTO;
use super::hostname;
use super::listeners::id_or_name;
use super::listeners::{Listener, ListenerPort, Listeners};
use crate::pattern::{PatternError, limit_searches};
use crate::route::merged::{MatchedRoute, MergedTable, PlainHttp, Seniority, SingleRoute};
use crate::route::{Comparison, RouteError, RouteRequest, Rule, TcpTable, TcpTarget};
use crate::validate::split_host;

/// A compiled [`GatewayRoute`].
#[derive(Debug)]
pub struct Route {
    attachments: Box<[Attachment]>,
    body: Body,
}

/// A listener that a route is attached to.
#[derive(Debug)]
pub struct Attachment {
    pub listener: Box<str>,
    listener_id: Box<str>,
    /// Empty for any host of the listener.
    pub hostnames: Box<[Box<str>]>,
}

#[derive(Debug, Clone)]
pub(super) enum Body {
    Http(Arc<SingleRoute>),
    /// A TLS, TCP or UDP route.
    Opaque(Arc<OpaqueRoute>),
    /// The resource was generated for a newer proxy.
    Unsupported,
}

#[derive(Debug)]
pub(super) struct OpaqueRoute {
    seniority: Seniority,
    table: TcpTable,
}

/// A change of a gateway's routes.
#[derive(Debug, Default)]
pub struct RouteUpdate {
    /// By resource name. `None` removes the route.
    pub routes: BTreeMap<String, Option<Arc<Route>>>,
    /// All routes that exceed a budget, of each namespace in which a resource has changed.
    pub over_budget: BTreeMap<String, RouteBudgetError>,
}

/// Which budget of its namespace a route exceeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RouteBudgetError {
    #[error(
        "{}, so the rules with further expressions respond with 500",
        PatternError::Budget
    )]
    Expressions,
    #[error("the matches of one namespace, repeated for each listener and hostname, may take {} MiB of a gateway, and these take more, so the route matches nothing", INDEX_BUDGET >> 20)]
    Index,
}

/// The limit on the [`Route::index_bytes`] of one namespace.
pub(super) const INDEX_BUDGET: usize = 64 << 20;

/// All routes of a gateway.
#[derive(Debug, Default)]
pub struct Routes {
    by_name: HashMap<Box<str>, Arc<Route>>,
    by_listener: HashMap<Box<str>, VirtualHosts>,
}

/// By hostname key. They are boxed, because a hash table keeps spare slots.
type VirtualHosts = HashMap<Box<str>, Box<VirtualHost>>;

/// The routes of one hostname of one listener.
#[derive(Debug, Default)]
struct VirtualHost {
    http: MergedTable,
    /// Oldest first. Only the first is used.
    opaque: Vec<Arc<OpaqueRoute>>,
}

/// What one update changes in one virtual host.
#[derive(Default)]
struct HostChanges<'r> {
    removed: Bodies<'r>,
    added: Bodies<'r>,
}

#[derive(Default)]
struct Bodies<'r> {
    http: Vec<&'r Arc<SingleRoute>>,
    opaque: Vec<&'r Arc<OpaqueRoute>>,
}

/// How a connection was accepted.
#[derive(Debug, Clone, Copy)]
pub struct Handshake<'c> {
    /// The listener as it was then.
    pub listener: &'c Listener,
    pub server_name: Option<&'c str>,
}

/// The result of routing a request.
#[derive(Debug)]
pub enum Routing {
    Matched(MatchedRoute),
    NoRoute,
    /// The host or the route redirects to HTTPS.
    HttpsRedirect,
    /// The host belongs to another listener than the handshake did, so the client must open another connection.
    Misdirected,
    /// The routes' regular expressions are too costly for this request.
    SearchLimit,
}

fn plain_http(wire: &GatewayRoute) -> PlainHttp {
    if !wire.redirected_attachments.is_empty() {
        PlainHttp::Redirected
    } else if wire.serves_plain_http {
        PlainHttp::Served
    } else {
        PlainHttp::AsListener
    }
}

impl Body {
    /// Whether [`Self::compile`] gives the same for both.
    pub(super) fn is_shared_by(a: &GatewayRoute, b: &GatewayRoute) -> bool {
        a.route == b.route && a.in_order == b.in_order && plain_http(a) == plain_http(b)
    }

    /// An invalid part fails only its own traffic, and [`Route::problems`] has the reason.
    pub(super) fn compile(wire: &GatewayRoute) -> Self {
        let opaque = |created, namespace: &str, name: &str, backends: &[TcpBackend]| {
            Self::Opaque(Arc::new(OpaqueRoute {
                seniority: Seniority::new(created, namespace, name),
                table: TcpTable::new(namespace, backends),
            }))
        };
        match &wire.route {
            Some(WireRoute::Http(http)) => Self::Http(Arc::new(SingleRoute::compile(
                http,
                wire.in_order,
                plain_http(wire),
            ))),
            Some(WireRoute::Tls(tls)) => {
                opaque(tls.created, &tls.namespace, &tls.name, &tls.backends)
            }
            Some(WireRoute::Tcp(tcp)) => {
                opaque(tcp.created, &tcp.namespace, &tcp.name, &tcp.backends)
            }
            Some(WireRoute::Udp(udp)) => {
                opaque(udp.created, &udp.namespace, &udp.name, &udp.backends)
            }
            None => Self::Unsupported,
        }
    }
}

impl Route {
    pub(super) fn new(wire: &GatewayRoute, body: Body) -> Self {
        let has_hostnames = !matches!(wire.route, Some(WireRoute::Tcp(_) | WireRoute::Udp(_)));
        let attachments = wire.attachments.iter().chain(&wire.redirected_attachments);
        let attachments = attachments.map(|attachment| {
            let hostnames = attachment.hostnames.iter().filter(|_| has_hostnames);
            Attachment {
                listener: attachment.listener.as_str().into(),
                listener_id: id_or_name(&attachment.listener_id, &attachment.listener).into(),
                hostnames: hostnames.map(|name| name.as_str().into()).collect(),
            }
        });
        Self {
            attachments: attachments.collect(),
            body,
        }
    }

    pub fn attachments(&self) -> &[Attachment] {
        &self.attachments
    }

    /// Its HTTP rules.
    pub fn rules(&self) -> impl Iterator<Item = &Rule> {
        let http = match &self.body {
            Body::Http(route) => Some(route.rules()),
            Body::Opaque(_) | Body::Unsupported => None,
        };
        http.into_iter().flatten()
    }

    /// Why rules or backends are invalid.
    pub fn problems(&self) -> Vec<String> {
        match &self.body {
            Body::Http(route) => {
                let problems = route.rules().flat_map(Rule::problems);
                problems
                    .map(|(rule, cause)| format!("{rule}: {cause}"))
                    .collect()
            }
            Body::Opaque(route) => route.table.problems().map(str::to_owned).collect(),
            Body::Unsupported => vec!["unsupported route type".to_owned()],
        }
    }

    /// About how much memory it takes in [`Routes`], which has its matches once for each listener and hostname.
    pub(super) fn index_bytes(&self) -> usize {
        const VIRTUAL_HOST_BYTES: usize = 512;
        let match_bytes = match &self.body {
            Body::Http(route) => route.index_bytes(),
            Body::Opaque(_) | Body::Unsupported => 0,
        };
        let attachments = self.attachments.iter();
        let hosts: usize = attachments
            .map(|attachment| attachment.hostnames.len().max(1))
            .sum();
        hosts.saturating_mul(VIRTUAL_HOST_BYTES + match_bytes)
    }

    /// The listener id and hostname key of each virtual host that it belongs to.
    fn hosts(&self) -> impl Iterator<Item = (&str, Box<str>)> {
        self.attachments.iter().flat_map(|attachment| {
            let any = attachment.hostnames.is_empty().then_some("");
            let names = attachment.hostnames.iter().map(|name| &**name).chain(any);
            names.map(|name| (&*attachment.listener_id, hostname::key(name)))
        })
    }
}

impl<'r> Bodies<'r> {
    fn push(&mut self, body: &'r Body) {
        match body {
            Body::Http(route) => self.http.push(route),
            Body::Opaque(route) => self.opaque.push(route),
            Body::Unsupported => {}
        }
    }
}

impl VirtualHost {
    fn update(&mut self, HostChanges { removed, added }: HostChanges<'_>) {
        self.http.update(&removed.http, &added.http);

        let removed: HashSet<_> = removed.opaque.into_iter().map(Arc::as_ptr).collect();
        self.opaque
            .retain(|route| !removed.contains(&Arc::as_ptr(route)));
        self.opaque.extend(added.opaque.into_iter().cloned());
        self.opaque.sort_by(|a, b| a.seniority.cmp(&b.seniority));
    }
}

impl Routes {
    /// Adds, replaces and removes routes. Each virtual host is updated once, which keeps a large update linear.
    pub fn update(&mut self, update: &RouteUpdate) {
        let mut previous = Vec::new();
        for (name, route) in &update.routes {
            previous.extend(match route {
                Some(route) => self.by_name.insert(name.as_str().into(), Arc::clone(route)),
                None => self.by_name.remove(name.as_str()),
            });
        }

        let mut changes = HashMap::<_, HostChanges<'_>>::default();
        for route in &previous {
            for host in route.hosts() {
                changes.entry(host).or_default().removed.push(&route.body);
            }
        }
        for route in update.routes.values().flatten() {
            for host in route.hosts() {
                changes.entry(host).or_default().added.push(&route.body);
            }
        }

        for ((listener, key), changes) in changes {
            let hosts = self.by_listener.entry(listener.into()).or_default();
            let host = hosts.entry(key.clone()).or_default();
            host.update(changes);
            if host.http.is_empty() && host.opaque.is_empty() {
                hosts.remove(&key);
            }
            if hosts.is_empty() {
                self.by_listener.remove(listener);
            }
        }
    }

    pub fn len(&self) -> usize {
        self.by_name.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty() && self.by_listener.is_empty()
    }

    /// The routes by resource name, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Arc<Route>)> {
        self.by_name.iter().map(|(name, route)| (&**name, route))
    }

    /// Routes a request.
    pub fn route(
        &self,
        listeners: &Listeners,
        handshake: Handshake<'_>,
        request: &RouteRequest<'_>,
    ) -> Routing {
        limit_searches(|| self.find_route(listeners, handshake, request))
            .unwrap_or(Routing::SearchLimit)
    }

    fn find_route(
        &self,
        listeners: &Listeners,
        handshake: Handshake<'_>,
        request: &RouteRequest<'_>,
    ) -> Routing {
        let Some(port) = listeners.port(handshake.listener.target_port) else {
            return Routing::NoRoute;
        };
        let host = split_host(request.authority).map_or("", |(host, _)| host);
        let host = hostname::normalize(host);
        let Some(listener) = port.matching(&host).next() else {
            return Routing::NoRoute;
        };
        if !handshake.is_valid_for(port, listener) && !handshake.covers(port, listener, &host) {
            return Routing::Misdirected;
        }
        // A trusted proxy in front may have terminated TLS.
        let is_plaintext = || {
            request
                .headers
                .get(FORWARDED_PROTO)
                .is_none_or(|scheme| scheme != "https")
        };
        if listener.https_redirect && is_plaintext() && !self.is_plain_site(listener, &host) {
            return Routing::HttpsRedirect;
        }

        // A route keeps the redirect of its own server.
        let serve = |(matched, server): (MatchedRoute, &Listener)| {
            let redirects = match matched.plain_http() {
                PlainHttp::AsListener => server.https_redirect,
                PlainHttp::Served => false,
                PlainHttp::Redirected => true,
            };
            if redirects && is_plaintext() {
                Routing::HttpsRedirect
            } else {
                Routing::Matched(matched)
            }
        };
        for key in hostname::matching_keys(&host) {
            let (mut fallback, mut is_final) = (None, false);
            for (server, routes) in self.hosts(port, listener, &host, key) {
                match routes.http.find(request) {
                    Some(matched) if matched.is_fallback() => {
                        fallback = fallback.or(Some((matched, server)))
                    }
                    Some(matched) => return serve((matched, server)),
                    None => {}
                }
                is_final |= routes.http.is_final();
            }
            if is_final {
                return fallback.map_or(Routing::NoRoute, serve);
            }
        }
        Routing::NoRoute
    }

    /// Whether a host is exempt from its listener's redirect. As in Istio, that is for the listener's own hostname, and a narrower
    /// virtual host follows the server of its VirtualService.
    fn is_plain_site(&self, listener: &Listener, host: &str) -> bool {
        let own = hostname::key(&listener.hostname);
        let mut narrower = hostname::matching_keys(host).take_while(|key| **key != *own);
        narrower
            .find_map(|key| self.by_listener.get(&*listener.id)?.get(key))
            .is_some_and(|routes| routes.http.serves_plain_http())
    }

    /// Compares a request with the routes for its host, on any listener.
    pub fn compare(&self, request: &RouteRequest<'_>) -> Vec<Comparison> {
        const MAX_COMPARED: usize = 64;

        let host = hostname::normalize(split_host(request.authority).map_or("", |(host, _)| host));
        let has_host = |route: &&Arc<Route>| {
            route
                .hosts()
                .any(|(_, key)| hostname::matching_keys(&host).any(|matching| *matching == *key))
        };
        let compare = |route: &Arc<Route>| match &route.body {
            Body::Http(route) => route.table.compare(request),
            Body::Opaque(_) | Body::Unsupported => Vec::new(),
        };
        self.by_name
            .values()
            .filter(has_host)
            .take(MAX_COMPARED)
            .flat_map(compare)
            .collect()
    }

    /// Istio's name for the virtual host of a request: the most specific hostname with routes, and the listener's port.
    pub fn virtual_host(&self, port: &ListenerPort, authority: &str) -> Option<String> {
        let host = hostname::normalize(split_host(authority)?.0);
        let listener = port.matching(&host).next()?;
        let key = hostname::matching_keys(&host)
            .find(|key| self.hosts(port, listener, &host, key).next().is_some())?;

        let name = if key.is_empty() {
            &listener.hostname
        } else {
            key
        };
        let wildcard = if name.is_empty() || name.starts_with('.') {
            "*"
        } else {
            ""
        };
        Some(format!("{wildcard}{name}:{}", listener.port))
    }

    /// Selects the destination of a connection to a TLS or TCP listener.
    pub fn select(
        &self,
        listeners: &Listeners,
        handshake: Handshake<'_>,
        rng: &mut impl Rng,
    ) -> TcpTarget<'_> {
        let Handshake {
            listener,
            server_name,
        } = handshake;
        let port = listeners.port_of(listener).ok_or(RouteError::NoRoute)?;
        let name = hostname::normalize(server_name.unwrap_or_default());
        let route = hostname::matching_keys(&name).find_map(|key| {
            let hosts = self.hosts(port, listener, &name, key);
            let mut routes = hosts.filter_map(|(_, host)| host.opaque.first());
            match listener.kind {
                // A TCP route has no hostnames, so the most specific listener decides.
                Kind::TlsTerminate => routes.next(),
                _ => routes.min_by_key(|route| &route.seniority),
            }
        });
        route.ok_or(RouteError::NoRoute)?.table.select(None, rng)
    }

    /// The virtual hosts under one hostname key: that of `listener`, and those of the Istio servers that share its routes.
    fn hosts<'r, 'q>(
        &'r self,
        port: &'q ListenerPort,
        listener: &'q Listener,
        name: &'q str,
        key: &'q str,
    ) -> impl Iterator<Item = (&'q Listener, &'r VirtualHost)> {
        let is_shared = listener.dialect == Dialect::Istio && !listener.own_routes_only;
        let shared = is_shared.then(|| port.matching(name));
        let shared = shared.into_iter().flatten().map(|other| &**other);
        let shared =
            shared.filter(move |other| other.id != listener.id && other.has_handshake_of(listener));

        // Their routes must not be served without their address lists.
        let shared =
            shared.filter(move |other| listener.policies.has_addresses_of(&other.policies));
        let listeners = std::iter::once(listener).chain(shared);
        listeners.filter_map(move |listener| {
            Some((listener, &**self.by_listener.get(&*listener.id)?.get(key)?))
        })
    }
}

impl Routes {
    /// Whether the route of a UDP listener still has this backend.
    pub fn leads_to(&self, listener: &Listener, backend: &crate::route::Destination) -> bool {
        let host = self
            .by_listener
            .get(&*listener.id)
            .and_then(|hosts| hosts.get(""));
        host.and_then(|host| host.opaque.first())
            .is_some_and(|route| route.table.has_backend(backend))
    }
}

impl Handshake<'_> {
    /// Whether a new connection would be set up in the same way. If not, this one should be closed.
    pub fn is_current(self, listeners: &Listeners) -> bool {
        let port = listeners.port(self.listener.target_port);
        let current = port.and_then(|port| port.select(self.server_name));
        current.is_some_and(|current| current.has_handshake_of(self.listener))
    }

    /// Whether a TLS connection with `host` as its server name would go to another listener.
    pub fn is_for_other_listener(self, listeners: &Listeners, host: &str) -> bool {
        if self.listener.kind != Kind::Https || self.server_name == Some(host) {
            return false;
        }
        let port = listeners.port(self.listener.target_port);
        let wanted = port.and_then(|port| port.select(Some(host)));
        wanted.is_some_and(|wanted| wanted.id != self.listener.id)
    }

    /// Whether one of Istio's servers has accepted it that is for `host` too, and admits the same clients as `wanted`. Istio
    /// has no 421, and a load balancer that sends no SNI cannot act on one.
    fn covers(self, port: &ListenerPort, wanted: &Listener, host: &str) -> bool {
        let accepted = self.listener;
        accepted.dialect == Dialect::Istio
            && wanted.dialect == Dialect::Istio
            && wanted.admits_clients_of(accepted)
            && port
                .matching(host)
                .any(|other| other.has_handshake_of(accepted))
    }

    /// Whether the connection may carry requests for `wanted`.
    fn is_valid_for(self, port: &ListenerPort, wanted: &Listener) -> bool {
        let accepted = self.listener;
        if wanted.kind != accepted.kind {
            return false;
        }
        if wanted.kind == Kind::Http {
            return true;
        }
        if wanted.id == accepted.id {
            // Replacing a certificate or a CA fails no request, but a client that was never validated must reconnect.
            let mode = wanted.validation_mode();
            return mode.is_none() || mode == accepted.validation_mode();
        }
        // One of Istio's servers has a listener for each of its hosts.
        let is_selected = || {
            port.select(self.server_name)
                .is_some_and(|now| now.name == wanted.name)
        };
        wanted.has_handshake_of(accepted) && (wanted.dialect == Dialect::Istio || is_selected())
    }
}
