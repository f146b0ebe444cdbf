// SPDX-License-Identifier: Apache-2.0
//! Merges the servers of the Istio Gateways that select a gateway into listeners.
//!
//! Servers that terminate no TLS share a listener. Otherwise the earlier Gateway keeps the port or host.

use super::{HELD_HOST_BYTES, Listeners, LostHost, PlacedServer, host_pattern};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use proto::waypoint as wire;
use proto::waypoint::listener::Kind;

use crate::index::budget::{self, Charges, Item};
use crate::index::ingress::gateway_policy::needs_own_listener;
use crate::index::ingress::host_owners::Claimant;
use crate::index::ingress::istio_tls::ResolvedTls;
use crate::index::ingress::listeners::{LISTENER_BYTES, ResolvedGateway};
use crate::index::ingress::older_sites::{OlderSites, Site, Source};
use crate::index::ingress::port_limit::PortLimit;
use crate::index::state::State;
use crate::input::gateway_api::claims::{Claims, is_compatible};
use crate::input::held_host::HeldHost;
use crate::input::istio::gateway::{IstioGateway, Server};
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::TargetPort;
use crate::input::route::{Host, matching_names};
use crate::object::NamespacedName;

/// The admin, metrics and readiness ports.
const PROXY_PORTS: [u16; 3] = [15000, 15020, 15021];

/// Adds Istio Gateways to a gateway in their order of precedence.
pub(crate) struct Planner<'a> {
    state: &'a State,
    gateway: &'a NamespacedName,
    pods: &'a [&'a Pod],
    /// What the Gateway API's listeners have. They take precedence.
    reserved: Claims,
    ports: PortLimit,
    target_ports: HashMap<u16, u16>,
    protocols: HashMap<u16, Kind>,
    /// As in Istio, the first server of a port decides.
    grpc_web: HashMap<u16, bool>,
    /// The position of each listener, and the Istio Gateway that has it first.
    by_host: HashMap<(u16, &'a str), (usize, &'a NamespacedName)>,
    /// The tenant's object that has named each exact host first, with the time since which it does.
    first_named: HashMap<&'a str, (i64, Source<'a>)>,
    sites: OlderSites<'a>,
    plan: Listeners,
}

impl<'a> Planner<'a> {
    pub(crate) fn new(
        state: &'a State,
        gateway: &'a NamespacedName,
        pods: &'a [&'a Pod],
        own: &ResolvedGateway,
    ) -> Self {
        let mut reserved = Claims::default();
        for listener in &own.message.listeners {
            let port = u16::try_from(listener.port).unwrap_or_default();
            reserved.insert(port, &listener.hostname, Some(listener.kind()));
        }
        for held in &own.held_hosts {
            reserved.insert(held.port, &held.hostname, None);
        }

        Self {
            state,
            gateway,
            pods,
            reserved,
            ports: PortLimit::default(),
            target_ports: HashMap::new(),
            protocols: HashMap::new(),
            grpc_web: HashMap::new(),
            by_host: HashMap::new(),
            first_named: HashMap::new(),
            sites: OlderSites::new(state),
            plan: Listeners::default(),
        }
    }

    /// Takes note of the hosts of a tenant's object, before any object is added.
    pub(in crate::index::ingress) fn announce(
        &mut self,
        name: &'a NamespacedName,
        created: i64,
        hosts: impl Iterator<Item = &'a Host>,
    ) {
        for host in hosts.filter(|host| !host.is_empty() && !host.starts_with('*')) {
            let since = (self.state.ingress.host_ages).since(host, &name.namespace, created);
            let own = (since, Source { name, created });
            let first = self.first_named.entry(host).or_insert(own);
            if (since, created) < (first.0, first.1.created) {
                *first = own;
            }
        }
    }

    /// The newer object of another tenant that had a host before an edit added it to `source`. Objects are added by age, so
    /// `source` would take that host.
    fn overtaken(&self, source: Source<'_>, host: &str) -> Option<&'a NamespacedName> {
        let (since, first) = self.first_named.get(host)?;
        let namespace = &source.name.namespace;
        let is_overtaken = first.name.namespace != *namespace
            && first.created >= source.created
            && *since < (self.state.ingress.host_ages).since(host, namespace, source.created)
            && !self.claimant(source.name).is_trusted;
        is_overtaken.then_some(first.name)
    }

    /// `source` with the age with which it competes for a host.
    fn aged<'s>(&self, source: Source<'s>, host: &str) -> Source<'s> {
        let ages = &self.state.ingress.host_ages;
        let created = ages.age(host, &source.name.namespace, source.created);
        Source { created, ..source }
    }

    pub(crate) fn add(
        &mut self,
        name: &'a NamespacedName,
        object: &'a IstioGateway,
        charges: &mut Charges,
    ) {
        let source = Source {
            name,
            created: object.created,
        };
        if self.claimant(name).is_trusted {
            self.sites.add_trusted_gateway(name, object);
        }
        let servers = object.servers.iter();
        let servers: Vec<_> = servers
            .map(|server| {
                let tls = server.tls.as_ref().map(|tls| {
                    let referenced = self.plan.secrets.entry(name.namespace.clone()).or_default();
                    ResolvedTls::new(self.state, self.gateway, tls, referenced)
                });
                (server, tls)
            })
            .collect();

        let mut bytes = object.held_hosts.len() * LISTENER_BYTES + claim_bytes(object);
        for (server, tls) in &servers {
            let (per_host, keys) = tls.as_ref().map_or((0, 0), |tls| {
                (tls.bytes_per_host(), tls.key_bytes(self.state))
            });
            bytes += server.hosts.len() * (LISTENER_BYTES + per_host) + keys;
        }
        let item = Item::new(
            name.key(kinds::Kind::IstioGateway),
            object.created,
            format!("at {}", self.gateway),
        )
        .used_by(&self.gateway.namespace);

        let ports = object.servers.iter().map(|server| server.port);
        let refusal = match self.ports.admit(self.state, self.gateway, name, ports) {
            Err(error) => Some(error.to_string()),
            Ok(()) if charges.admit(self.state, item.clone(), bytes) => None,
            Ok(()) => Some(budget::exceeded(self.state, &name.namespace)),
        };
        if let Some(refusal) = refusal {
            self.hold_all(source, object, item, charges);
            let refused = object.servers.first().map(|server| PlacedServer {
                index: server.index,
                errors: vec![refusal],
                ..PlacedServer::default()
            });
            self.plan
                .objects
                .insert(name.clone(), Vec::from_iter(refused));
            self.plan.over_budget.insert(name.clone());
            return;
        }

        for held in &object.held_hosts {
            self.hold(source, held.port, &held.hostname);
        }
        let placed: Vec<_> = servers
            .into_iter()
            .map(|(server, tls)| self.place(source, server, tls))
            .collect();
        let restricted = placed.iter().filter(|server| server.is_restricted);
        let controlled = restricted.flat_map(|server| self.plan.controlled_by(server));
        let controlled = controlled.map(str::to_owned).collect();
        self.plan.restricted.insert(name.clone(), controlled);
        self.claim_hosts(source, object);
        self.plan.objects.insert(name.clone(), placed);
    }

    pub(crate) fn finish(mut self) -> Listeners {
        for (&(port, host), &(position, _)) in &self.by_host {
            let positions = self.plan.positions.entry(port.into()).or_default();
            positions.insert(host_pattern(host).to_owned(), position);
            self.plan.messages[position].own_routes_only =
                self.plan.owners.is_restricted(port, host);
        }
        self.plan
    }

    /// Keeps the claims of a refused Istio Gateway, and the hosts at which it may ask for client certificates.
    fn hold_all(
        &mut self,
        source: Source<'_>,
        object: &IstioGateway,
        item: Item,
        charges: &mut Charges,
    ) {
        let held = object.held_hosts.iter();
        let mut hosts: Vec<_> = held.map(|held| (held.port, &*held.hostname)).collect();
        for server in object.servers.iter().filter(|server| server.tls.is_some()) {
            let names = server.hosts.iter();
            hosts.extend(names.map(|entry| (server.port, hostname(server, &entry.host))));
        }

        // A refusing listener has the host in its name too.
        let bytes = hosts
            .iter()
            .map(|(_, host)| HELD_HOST_BYTES + 2 * host.len());
        let bytes = bytes.sum::<usize>() + claim_bytes(object);
        if bytes > 0 && charges.admit(self.state, item.for_claims(), bytes) {
            self.claim_hosts(source, object);
            for (port, host) in hosts {
                self.hold(source, port, host);
            }
        }
    }

    /// Has the clients of a host refused, unless they are those of an older site.
    pub(in crate::index::ingress) fn hold(
        &mut self,
        source: Source<'_>,
        port: u16,
        hostname: &str,
    ) {
        let port = self.target_port(port);
        let held = HeldHost {
            port,
            hostname: hostname.to_owned(),
        };
        if !self.plan.held_hosts.contains(&held)
            && self.overtaken(source, hostname).is_none()
            && self.displaced(source, port, hostname).is_none()
        {
            self.plan.held_hosts.insert(held);
        }
    }

    fn place(
        &mut self,
        source: Source<'a>,
        server: &'a Server,
        tls: Option<ResolvedTls<'_>>,
    ) -> PlacedServer {
        let name = source.name;
        let target_port = self.target_port(server.port);
        let hosts: BTreeSet<&str> = server
            .hosts
            .iter()
            .map(|entry| hostname(server, &entry.host))
            .collect();
        let listener = wire::Listener {
            port: server.port.into(),
            target_port: target_port.into(),
            kind: server.kind.into(),
            tls: tls.as_ref().map(ResolvedTls::message),
            https_redirect: server.https_redirect,
            grpc_web: *self.grpc_web.entry(target_port).or_insert(server.grpc_web),
            dialect: wire::Dialect::Istio.into(),
            ..wire::Listener::default()
        };

        let port_error = self.use_port(target_port, server.kind).err();
        let is_port_usable = port_error.is_none();
        let claimant = self.claimant(name);
        let mut placed = PlacedServer {
            index: server.index,
            listeners: Vec::new(),
            controlled: Vec::new(),
            lost_hosts: Vec::new(),
            is_restricted: needs_own_listener(self.state, name, server),
            errors: port_error
                .into_iter()
                .chain(tls.into_iter().flat_map(|tls| tls.errors))
                .collect(),
        };
        if !is_port_usable {
            return placed;
        }

        if server.grpc_web && !listener.grpc_web {
            placed.errors.push(format!("gRPC-Web is not translated, because an earlier server has another protocol on port {target_port}"));
        }
        for host in hosts {
            let lost_to = |to: &NamespacedName| LostHost {
                port: target_port,
                host: host.to_owned(),
                to: to.clone(),
            };
            let listener = wire::Listener {
                name: format!("{name}/{}/{host}", server.index),
                id: format!("{name}:{target_port}/{host}"),
                hostname: host.to_owned(),
                ..listener.clone()
            };
            if let Some(first) = self.overtaken(source, host) {
                placed.errors.push(format!(
                    "{first} had {host} before it was added to this Gateway"
                ));
                placed.lost_hosts.push(lost_to(first));
                continue;
            }
            if !host.is_empty()
                && !host.starts_with('*')
                && !self.by_host.contains_key(&(target_port, host))
                && let Some(owner) = self.plan.owners.refusing(target_port, host, &claimant)
            {
                placed.errors.push(format!(
                    "{owner} has {host}, and does not admit this namespace"
                ));
                placed.lost_hosts.push(lost_to(owner));
                continue;
            }
            match self.place_host(source, host, listener) {
                Ok(position) if self.controls(&claimant, target_port, position) => {
                    placed.listeners.push(position);
                    placed.controlled.push(position);
                }
                Ok(position) if placed.is_restricted => placed.errors.push(format!(
                    "listener {} belongs to another namespace, so it cannot enforce this Gateway's GatewayPolicy",
                    self.plan.messages[position].name
                )),
                Ok(position) => placed.listeners.push(position),
                Err(error) => {
                    placed.errors.push(error);
                    let first = self.by_host.get(&(target_port, host));
                    let foreign = first.filter(|(_, first)| first.namespace != name.namespace);
                    placed.lost_hosts.extend(foreign.map(|(_, first)| lost_to(first)));
                }
            }
        }
        placed.errors.dedup();
        placed
    }

    /// Whether the policies of an Istio Gateway may apply to all clients of a listener.
    fn controls(&self, gateway: &Claimant, target_port: u16, position: usize) -> bool {
        let namespace = &gateway.name.namespace;
        let host = self.plan.messages[position].hostname.as_str();
        let by_host: &HashMap<(u16, &str), (usize, &NamespacedName)> = &self.by_host;
        gateway.is_trusted
            || by_host
                .get(&(target_port, host))
                .is_some_and(|(_, first)| first.namespace == *namespace)
            || self
                .plan
                .owners
                .is_assigned_to(target_port, host, namespace)
    }

    fn use_port(&mut self, target_port: u16, kind: Kind) -> Result<(), String> {
        if PROXY_PORTS.contains(&target_port) {
            return Err(format!("port {target_port} is one of the proxy's own"));
        }
        if !is_compatible(*self.protocols.entry(target_port).or_insert(kind), kind) {
            return Err(format!(
                "an earlier server has another protocol on port {target_port}"
            ));
        }
        Ok(())
    }

    /// Adds a listener of an Ingress, or joins an equal one. Returns its [`host_pattern`].
    pub(in crate::index::ingress) fn add_for_ingress(
        &mut self,
        ingress: Source<'a>,
        host: &'a str,
        mut listener: wire::Listener,
    ) -> Result<&str, String> {
        let port = u16::try_from(listener.target_port).unwrap_or_default();
        self.use_port(port, listener.kind())?;
        listener.grpc_web = self.grpc_web.get(&port) == Some(&true);

        let next = self.plan.messages.len();
        let position = self.place_host(ingress, host, listener)?;
        let placed = &self.plan.messages[position];
        if position == next {
            self.plan
                .first_ingresses
                .insert(placed.name.clone(), ingress.name.clone());
        }
        Ok(host_pattern(&placed.hostname))
    }

    /// Keeps an exact host on these ports for the namespace of an Ingress.
    pub(in crate::index::ingress) fn claim_for_ingress(
        &mut self,
        ingress: &'a NamespacedName,
        host: &'a str,
        target_ports: [u16; 2],
    ) {
        let claimant = self.claimant(ingress);
        for port in target_ports {
            self.plan
                .owners
                .claim(port, host, &claimant, Some(&ingress.namespace));
        }
        self.sites.add_ingress(ingress, host);
    }

    /// Whether a trusted object has a listener for exactly this host that asks for no client certificate.
    pub(in crate::index::ingress) fn has_trusted_https(
        &self,
        target_port: u16,
        host: &str,
    ) -> bool {
        self.by_host
            .get(&(target_port, host))
            .is_some_and(|(position, first)| {
                let listener = &self.plan.messages[*position];
                let is_open = listener
                    .tls
                    .as_ref()
                    .is_some_and(|tls| tls.client_validation.is_none());
                listener.kind() == Kind::Https && is_open && self.claimant(first).is_trusted
            })
    }

    /// An older site of another namespace that would lose its clients to a new listener for this host, and the position of
    /// the listener that has them.
    fn displaced(
        &mut self,
        source: Source<'_>,
        target_port: u16,
        host: &str,
    ) -> Option<(Site<'a>, usize)> {
        let by_host: &HashMap<(u16, &str), (usize, &NamespacedName)> = &self.by_host;
        let listener_for = |host: &str| {
            matching_names(host).find_map(|name| {
                Some(
                    by_host
                        .get(&(target_port, if name == "*" { "" } else { &*name }))?
                        .0,
                )
            })
        };
        let wider = listener_for(host)?;
        if self.plan.messages[wider].hostname == host || self.claimant(source.name).is_trusted {
            return None;
        }
        let source = self.aged(source, host);
        let site = self.sites.find_older(host, source, |site| {
            site.object.namespace != source.name.namespace && listener_for(site.host) == Some(wider)
        })?;
        Some((site, wider))
    }

    /// Has a Secret read for an object of this namespace.
    pub(in crate::index::ingress) fn refer_to(
        &mut self,
        namespace: &Arc<str>,
        secret: &NamespacedName,
    ) {
        self.plan
            .secrets
            .entry(namespace.clone())
            .or_default()
            .insert(secret.clone());
    }

    /// Records who may route the hosts. One whose server is left out must not fall to the wildcard of another Gateway.
    fn claim_hosts(&mut self, source: Source<'_>, object: &IstioGateway) {
        let claimant = self.claimant(source.name);
        for claim in &object.claims {
            if self.overtaken(source, &claim.host).is_some() {
                continue;
            }
            let aged = self.aged(source, &claim.host);
            let port = self.target_port(claim.port);
            let owners = &mut self.plan.owners;
            let is_first = !owners.is_claimed(port, &claim.host);
            owners.claim(port, &claim.host, &claimant, claim.namespace.as_deref());
            if !is_first {
                continue;
            }

            // A tenant's Gateway must not take down a site that the operator's wildcard already serves.
            let mut is_served = self.by_host.contains_key(&(port, &*claim.host));
            if !claimant.is_trusted {
                for site in self
                    .sites
                    .older(&claim.host, aged)
                    .filter(|site| site.rules.is_some())
                {
                    owners.claim(port, &claim.host, &claimant, Some(&site.object.namespace));
                    is_served = true;
                }
            }
            if !is_served && owners.is_restricted(port, &claim.host) {
                self.hold(source, claim.port, &claim.host);
            }
        }
    }

    fn claimant(&self, name: &NamespacedName) -> Claimant {
        Claimant::new(self.state, self.gateway, name)
    }

    /// Adds the listener for one host of a server, or joins an equal one. Returns its position.
    fn place_host(
        &mut self,
        source: Source<'a>,
        host: &'a str,
        listener: wire::Listener,
    ) -> Result<usize, String> {
        let port = u16::try_from(listener.target_port).unwrap_or_default();
        if self
            .reserved
            .conflict(port, host, listener.kind())
            .is_some()
        {
            return Err("conflicts with a listener of the Gateway API Gateway".to_owned());
        }

        let hostname = host.to_owned();
        if !self.by_host.contains_key(&(port, host))
            && self.plan.held_hosts.contains(&HeldHost { port, hostname })
        {
            return Err(format!(
                "a server that is left out has the same port and the host {host:?}"
            ));
        }
        if let Some((site, position)) = self.displaced(source, port, host) {
            let wider = &self.plan.messages[position];
            let is_equal = wider.kind == listener.kind
                && wider.tls == listener.tls
                && wider.https_redirect == listener.https_redirect;
            let reason = || {
                format!(
                    "listener {} has other settings, and serves {} for {}",
                    wider.name, site.host, site.object
                )
            };
            return is_equal.then_some(position).ok_or_else(reason);
        }

        let name = source.name;
        let Some(&(position, first_object)) = self.by_host.get(&(port, host)) else {
            self.by_host
                .insert((port, host), (self.plan.messages.len(), name));
            self.plan.messages.push(listener);
            return Ok(self.plan.messages.len() - 1);
        };

        // A redirect would take down the plain site of the namespace that had the host first. At a wildcard, the
        // server's own routes redirect instead.
        let is_wildcard = host_pattern(host).starts_with('*');
        let is_trusted = self.claimant(name).is_trusted;
        let first = &mut self.plan.messages[position];
        let may_redirect =
            first.https_redirect || name.namespace == first_object.namespace || is_trusted;
        if first.kind != listener.kind
            || first.tls != listener.tls
            || (listener.https_redirect && !may_redirect && !is_wildcard)
        {
            return Err(format!(
                "listener {} has the same port and host",
                first.name
            ));
        }
        first.https_redirect |= listener.https_redirect && may_redirect;
        Ok(position)
    }

    /// As in Istio, a server's port is a port of a Service that selects the gateway, or else a port of its pods.
    pub(in crate::index::ingress) fn target_port(&mut self, port: u16) -> u16 {
        let of_pod = |pod: &&Pod| {
            let services = self
                .state
                .workloads
                .services
                .selecting(&self.gateway.namespace, &pod.labels);
            let services: BTreeMap<_, _> = services.collect();
            let ports = services.into_values().flat_map(|service| &service.ports);
            let mut ports =
                ports.filter(|entry| entry.port == port && entry.waypoint_protocol.is_some());
            ports.find_map(|entry| match &entry.target {
                TargetPort::Number(number) => Some(*number),
                TargetPort::Named(name) => pod.port(name),
            })
        };
        *self
            .target_ports
            .entry(port)
            .or_insert_with(|| self.pods.iter().find_map(of_pod).unwrap_or(port))
    }
}

fn claim_bytes(object: &IstioGateway) -> usize {
    object
        .claims
        .iter()
        .map(|claim| HELD_HOST_BYTES + 2 * claim.host.len())
        .sum()
}

/// The listener hostname for a server's host. Empty stands for any.
fn hostname<'a>(server: &Server, host: &'a str) -> &'a str {
    if host == "*" || server.kind == Kind::Tcp {
        ""
    } else {
        host
    }
}
