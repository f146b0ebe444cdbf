// SPDX-License-Identifier: Apache-2.0
//! Merges the servers of the Istio Gateways that select a gateway into listeners, one for each port and host.
//!
//! Servers that terminate no TLS share a listener. Otherwise the older Gateway keeps the port or host.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use proto::waypoint as wire;
use proto::waypoint::listener::Kind;

use super::host_owners::{Claimant, HostOwners};
use super::listeners::{LISTENER_BYTES, ResolvedGateway};
use super::references::NoKeyPair;
use crate::index::budget::{self, Charges, Item};
use crate::index::state::State;
use crate::input::gateway_api::claims::{Claims, is_compatible};
use crate::input::held_host::HeldHost;
use crate::input::istio::gateway::{IstioGateway, Server, Termination};
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::TargetPort;
use crate::input::route::matching_names;
use crate::object::NamespacedName;

/// The admin, metrics and readiness ports.
const PROXY_PORTS: [u16; 3] = [15000, 15020, 15021];

/// What a refusing listener costs besides its host.
const HELD_HOST_BYTES: usize = 48;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Listeners {
    pub(crate) messages: Vec<wire::Listener>,
    /// The servers of each Istio Gateway that configures the gateway.
    pub(crate) objects: BTreeMap<NamespacedName, Vec<PlacedServer>>,
    pub(super) owners: HostOwners,
    /// Positions in `messages`, by the port that the proxy binds and [`host_pattern`].
    positions: BTreeMap<u32, BTreeMap<String, usize>>,
    /// Those of them that exceed the budget of their namespace.
    pub(crate) over_budget: BTreeSet<NamespacedName>,
    /// The hosts of the servers that are left out, with the ports that the proxy binds.
    pub(crate) held_hosts: BTreeSet<HeldHost>,
    /// The Secrets that the servers refer to, whether they exist or not, by the namespace of their Istio Gateway.
    pub(crate) secrets: BTreeMap<Arc<str>, BTreeSet<NamespacedName>>,
}

/// A server at one gateway.
#[derive(Debug, PartialEq)]
pub(crate) struct PlacedServer {
    pub(super) gateway: Claimant,
    /// Its position in `spec.servers`.
    pub(crate) index: usize,
    /// Positions in [`Listeners::messages`].
    pub(crate) listeners: Vec<usize>,
    pub(crate) errors: Vec<String>,
}

impl Listeners {
    /// The listeners of a port whose hostname is `host`, or a wider one.
    pub(super) fn covering(&self, port: u32, host: &str) -> impl Iterator<Item = &wire::Listener> {
        let positions = self.positions.get(&port);
        matching_names(host).filter_map(move |name| Some(&self.messages[*positions?.get(&*name)?]))
    }

    pub(crate) fn of<'a>(
        &'a self,
        server: &'a PlacedServer,
    ) -> impl Iterator<Item = &'a wire::Listener> {
        server
            .listeners
            .iter()
            .map(|position| &self.messages[*position])
    }
}

/// Adds Istio Gateways to a gateway in their order of precedence.
pub(crate) struct Planner<'a> {
    state: &'a State,
    gateway: &'a NamespacedName,
    pods: &'a [&'a Pod],
    /// What the Gateway API's listeners have. They take precedence.
    reserved: Claims,
    target_ports: HashMap<u16, u16>,
    protocols: HashMap<u16, Kind>,
    /// As in Istio, the first server of a port decides.
    grpc_web: HashMap<u16, bool>,
    /// The position of each listener, and the Istio Gateway that has it first.
    by_host: HashMap<(u16, &'a str), (usize, &'a NamespacedName)>,
    plan: Listeners,
}

/// The TLS settings of a server. They borrow the CA certificates, so their size is known before those are copied.
struct ResolvedTls<'a> {
    settings: &'a Termination,
    certificates: Vec<NamespacedName>,
    authorities: &'a str,
    errors: Vec<String>,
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
            target_ports: HashMap::new(),
            protocols: HashMap::new(),
            grpc_web: HashMap::new(),
            by_host: HashMap::new(),
            plan: Listeners::default(),
        }
    }

    pub(crate) fn add(
        &mut self,
        name: &'a NamespacedName,
        object: &'a IstioGateway,
        charges: &mut Charges,
    ) {
        let servers = object.servers.iter();
        let servers: Vec<_> = servers
            .map(|server| {
                let tls = server.tls.as_ref();
                (server, tls.map(|tls| self.resolve_tls(name, tls)))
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
        if !charges.admit(self.state, item.clone(), bytes) {
            self.hold_all(name, object, item, charges);
            let refused = object.servers.first().map(|server| PlacedServer {
                gateway: self.claimant(name),
                index: server.index,
                listeners: Vec::new(),
                errors: vec![budget::exceeded(self.state, &name.namespace)],
            });
            self.plan
                .objects
                .insert(name.clone(), Vec::from_iter(refused));
            self.plan.over_budget.insert(name.clone());
            return;
        }

        for held in &object.held_hosts {
            self.hold(held.port, &held.hostname);
        }
        let placed = servers
            .into_iter()
            .map(|(server, tls)| self.place(name, server, tls))
            .collect();
        self.claim_hosts(name, object);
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
        name: &NamespacedName,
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
            self.claim_hosts(name, object);
            for (port, host) in hosts {
                self.hold(port, host);
            }
        }
    }

    fn hold(&mut self, port: u16, hostname: &str) {
        let port = self.target_port(port);
        let hostname = hostname.to_owned();
        self.plan.held_hosts.insert(HeldHost { port, hostname });
    }

    fn place(
        &mut self,
        name: &'a NamespacedName,
        server: &'a Server,
        tls: Option<ResolvedTls<'_>>,
    ) -> PlacedServer {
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

        let port_error = if PROXY_PORTS.contains(&target_port) {
            Some(format!("port {target_port} is one of the proxy's own"))
        } else if !is_compatible(
            *self.protocols.entry(target_port).or_insert(server.kind),
            server.kind,
        ) {
            Some(format!(
                "an earlier server has another protocol on port {target_port}"
            ))
        } else {
            None
        };
        let is_port_usable = port_error.is_none();
        let mut placed = PlacedServer {
            gateway: self.claimant(name),
            index: server.index,
            listeners: Vec::new(),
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
            match self.place_host(name, server, host, &listener) {
                Ok(position) => placed.listeners.push(position),
                Err(error) => placed.errors.push(error),
            }
        }
        placed.errors.dedup();
        placed
    }

    /// Records who may route the hosts. One whose server is left out must not fall to the wildcard of a newer Gateway.
    fn claim_hosts(&mut self, name: &NamespacedName, object: &IstioGateway) {
        let claimant = self.claimant(name);
        for claim in &object.claims {
            let port = self.target_port(claim.port);
            self.plan
                .owners
                .claim(port, &claim.host, &claimant, claim.namespace.as_deref());

            let has_listener = |host: &str| self.by_host.contains_key(&(port, host));
            if self.plan.owners.is_restricted(port, &claim.host)
                && !has_listener("")
                && !matching_names(&claim.host).any(|host| has_listener(&host))
            {
                self.hold(claim.port, &claim.host);
            }
        }
    }

    fn claimant(&self, name: &NamespacedName) -> Claimant {
        Claimant {
            name: name.clone(),

            is_trusted: name.namespace == self.gateway.namespace
                || self.state.settings.consent().is_operator(&name.namespace),
        }
    }

    /// Adds the listener for one host of a server, or joins an equal one. Returns its position.
    fn place_host(
        &mut self,
        name: &'a NamespacedName,
        server: &Server,
        host: &'a str,
        listener: &wire::Listener,
    ) -> Result<usize, String> {
        let port = self.target_port(server.port);
        if self.reserved.conflict(port, host, server.kind).is_some() {
            return Err("conflicts with a listener of the Gateway API Gateway".to_owned());
        }

        let Some(&(position, first_object)) = self.by_host.get(&(port, host)) else {
            let hostname = host.to_owned();
            if self.plan.held_hosts.contains(&HeldHost { port, hostname }) {
                return Err(format!(
                    "a server that is left out has the same port and the host {host:?}"
                ));
            }
            self.by_host
                .insert((port, host), (self.plan.messages.len(), name));
            self.plan.messages.push(wire::Listener {
                name: format!("{name}/{}/{host}", server.index),
                hostname: host.to_owned(),
                ..listener.clone()
            });
            return Ok(self.plan.messages.len() - 1);
        };

        // A redirect would take down the plain site of the namespace that had the host first.
        let is_trusted = self.claimant(name).is_trusted;
        let first = &mut self.plan.messages[position];
        let may_redirect =
            first.https_redirect || name.namespace == first_object.namespace || is_trusted;
        if first.kind != listener.kind
            || first.tls != listener.tls
            || (server.https_redirect && !may_redirect)
        {
            return Err(format!(
                "listener {} has the same port and host",
                first.name
            ));
        }
        first.https_redirect |= server.https_redirect;
        Ok(position)
    }

    /// As in Istio, a server's port is a port of a Service that selects the gateway, or else a port of its pods.
    fn target_port(&mut self, port: u16) -> u16 {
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

    /// Resolves Secret names in the gateway's own namespace, whichever namespace the Istio Gateway is in.
    fn resolve_tls(
        &mut self,
        object: &NamespacedName,
        settings: &'a Termination,
    ) -> ResolvedTls<'a> {
        let referenced = self
            .plan
            .secrets
            .entry(object.namespace.clone())
            .or_default();
        let secrets = &self.state.ingress.secrets;
        let qualify =
            |name: &String| NamespacedName::new(self.gateway.namespace.clone(), name.as_str());
        let mut tls = ResolvedTls {
            settings,
            certificates: Vec::new(),
            authorities: "",
            errors: Vec::new(),
        };

        for name in settings.credentials.iter().map(qualify) {
            let error = secrets.key_pair(&name).err();
            if error.as_ref().is_none_or(NoKeyPair::keeps_previous) {
                tls.certificates.push(name.clone());
            }
            tls.errors.extend(error.map(|error| error.to_string()));
            referenced.insert(name);
        }

        let names: Vec<_> = settings.authorities.iter().map(qualify).collect();
        if !names.is_empty() {
            match secrets.authorities(&names) {
                Ok(pem) => tls.authorities = pem,
                Err(error) => tls.errors.push(error),
            }
        }
        referenced.extend(names);
        tls
    }
}

impl ResolvedTls<'_> {
    fn bytes_per_host(&self) -> usize {
        let names = self
            .settings
            .credentials
            .iter()
            .map(String::len)
            .sum::<usize>();
        prost::Message::encoded_len(&self.settings.message) + names + self.authorities.len()
    }

    fn key_bytes(&self, state: &State) -> usize {
        self.certificates
            .iter()
            .map(|name| state.ingress.secrets.key_pair_bytes(name))
            .sum()
    }

    fn message(&self) -> wire::ServerTls {
        let mut message = self.settings.message.clone();
        message.certificates = self.certificates.iter().map(ToString::to_string).collect();
        if let Some(validation) = &mut message.client_validation {
            self.authorities.clone_into(&mut validation.authorities);
        }
        message
    }
}

/// A listener's hostname, with `*` for any.
pub(super) fn host_pattern(hostname: &str) -> &str {
    if hostname.is_empty() { "*" } else { hostname }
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
