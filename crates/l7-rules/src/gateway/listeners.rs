// SPDX-License-Identifier: Apache-2.0
//! The listeners of a gateway, by port and hostname.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind;
use proto::waypoint::{Dialect, ServerTls};

use super::hostname;
use crate::gateway_policy::{GatewayPolicy, Policies};
use crate::validate::split_host;

/// A compiled [`wire::Gateway`].
#[derive(Debug, Default)]
pub struct Listeners {
    /// Whether every connection starts with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// The name of the secret with the client certificate for backends; empty if there is none.
    pub backend_certificate: String,
    /// The secrets that the control plane has not read yet, or has found half written.
    pub unread_certificates: Vec<String>,
    /// How long a stopping pod accepts connections, if its proxy configuration says.
    pub drain_duration: Option<Duration>,
    /// For a host that has no listener.
    common_policies: Policies,
    has_policies: bool,
    ports: BTreeMap<u16, ListenerPort>,
    udp_ports: BTreeMap<u16, ListenerPort>,
    problems: Vec<String>,
}

/// The listeners that share a socket. There is at least one.
#[derive(Debug)]
pub struct ListenerPort {
    pub target_port: u16,
    listeners: Vec<Arc<Listener>>,
    /// Only the servers of Istio's Gateways may share a hostname.
    by_hostname: HashMap<Box<str>, Vec<Arc<Listener>>>,
}

#[derive(Debug, PartialEq)]
pub struct Listener {
    pub name: Arc<str>,
    /// What routes and open connections belong to. The name of an Istio server has its position, and this does not.
    pub id: Arc<str>,
    /// The port that clients connect to.
    pub port: u16,
    /// The port that the proxy binds.
    pub target_port: u16,
    pub kind: Kind,
    /// Empty for any host.
    pub hostname: Box<str>,
    /// Set if the listener terminates TLS.
    pub tls: Option<ServerTls>,
    pub https_redirect: bool,
    /// Whether gRPC-Web calls are translated to gRPC.
    pub grpc_web: bool,
    pub dialect: Dialect,
    /// Whether the routes of wider Istio servers do not apply.
    pub(super) own_routes_only: bool,
    /// Its own, and then the gateway's.
    pub policies: Policies,
}

impl Listeners {
    /// Compiles a resource. An invalid listener is left out, and [`Self::problems`] has the reason.
    pub fn compile(gateway: &wire::Gateway) -> Self {
        let policies = GatewayPolicy::compile_all(&gateway.policies);
        let mut listeners = Self {
            common_policies: Policies::select(&policies, &gateway.common_policies)
                .unwrap_or_default(),
            has_policies: !policies.is_empty(),
            proxy_protocol: gateway.proxy_protocol,
            backend_certificate: gateway.backend_certificate.clone(),
            unread_certificates: gateway.unread_certificates.clone(),
            drain_duration: gateway
                .drain_millis
                .map(|millis| Duration::from_millis(millis.into())),
            ..Self::default()
        };
        for wire in gateway
            .listeners
            .iter()
            .chain(&gateway.restricted_listeners)
        {
            let own = Policies::select(
                &policies,
                wire.policies.iter().chain(&gateway.common_policies),
            );
            let compiled = own.and_then(|policies| Listener::compile(wire, policies));
            if let Err(cause) = compiled.and_then(|new| listeners.add(new)) {
                let name = &wire.name;
                listeners.problems.push(format!("listener {name}: {cause}"));
            }
        }
        listeners
    }

    fn add(&mut self, listener: Listener) -> Result<(), String> {
        let target_port = listener.target_port;
        let ports = match listener.kind {
            Kind::Udp => &mut self.udp_ports,
            _ => &mut self.ports,
        };
        let port = ports.entry(target_port).or_insert(ListenerPort {
            target_port,
            listeners: Vec::new(),
            by_hostname: HashMap::default(),
        });
        if let Some(first) = port.listeners.first()
            && first.kind != listener.kind
            && !(first.expects_tls() && listener.expects_tls())
        {
            let other = &first.name;
            return Err(format!(
                "listener {other} uses port {target_port} for another protocol"
            ));
        }
        let key = match listener.kind {
            Kind::Tcp | Kind::Udp => "".into(),
            _ => hostname::key(&listener.hostname),
        };
        let listener = Arc::new(listener);
        port.by_hostname
            .entry(key)
            .or_default()
            .push(Arc::clone(&listener));
        port.listeners.push(listener);
        Ok(())
    }

    /// The TCP ports.
    pub fn ports(&self) -> impl Iterator<Item = &ListenerPort> {
        self.ports.values()
    }

    pub fn port(&self, target_port: u16) -> Option<&ListenerPort> {
        self.ports.get(&target_port)
    }

    /// One for each UDP port.
    pub fn udp_listeners(&self) -> impl Iterator<Item = &Arc<Listener>> {
        self.udp_ports.values().filter_map(|port| port.select(None))
    }

    pub fn udp_listener(&self, target_port: u16) -> Option<&Arc<Listener>> {
        self.udp_ports.get(&target_port)?.select(None)
    }

    /// The port that has a listener's number and transport protocol now.
    pub(super) fn port_of(&self, listener: &Listener) -> Option<&ListenerPort> {
        match listener.kind {
            Kind::Udp => self.udp_ports.get(&listener.target_port),
            _ => self.port(listener.target_port),
        }
    }

    /// Whether a policy applies to the gateway or to any listener.
    pub fn has_policies(&self) -> bool {
        self.has_policies
    }

    /// The policies of the listener that a request belongs to.
    pub fn request_policies(&self, target_port: u16, authority: &str) -> &Policies {
        let host = hostname::normalize(split_host(authority).map_or("", |(host, _)| host));
        let listener = self
            .port(target_port)
            .and_then(|port| port.matching(&host).next());
        listener.map_or(&self.common_policies, |listener| &listener.policies)
    }

    /// The policies of the listener that a TCP or TLS connection belongs to.
    pub fn connection_policies(&self, target_port: u16, server_name: Option<&str>) -> &Policies {
        let listener = self
            .port(target_port)
            .and_then(|port| port.select(server_name));
        listener.map_or(&self.common_policies, |listener| &listener.policies)
    }

    /// The policies of the listener that a UDP flow belongs to.
    pub fn flow_policies(&self, target_port: u16) -> &Policies {
        self.udp_listener(target_port)
            .map_or(&self.common_policies, |listener| &listener.policies)
    }

    /// Why listeners were left out.
    pub fn problems(&self) -> &[String] {
        &self.problems
    }
}

impl ListenerPort {
    /// Whether connections start with a ClientHello.
    pub fn expects_tls(&self) -> bool {
        self.listeners[0].expects_tls()
    }

    /// The listener for a new connection. On a plain HTTP port it is any of them: each request selects its own.
    pub fn select(&self, server_name: Option<&str>) -> Option<&Arc<Listener>> {
        if !self.expects_tls() {
            return self.listeners.first();
        }
        let name = hostname::normalize(server_name.unwrap_or_default());
        self.matching(&name).next()
    }

    pub fn listeners(&self) -> impl Iterator<Item = &Arc<Listener>> {
        self.listeners.iter()
    }

    /// The listeners that match a normalized name, most specific first.
    pub(super) fn matching<'p>(&'p self, name: &str) -> impl Iterator<Item = &'p Arc<Listener>> {
        let keys = hostname::matching_keys(name);
        keys.filter_map(|key| self.by_hostname.get(key)).flatten()
    }
}

pub(super) fn id_or_name<'a>(id: &'a str, name: &'a str) -> &'a str {
    if id.is_empty() { name } else { id }
}

impl Listener {
    /// The namespace of its ListenerSet or Istio Gateway. Empty for a listener of the Gateway itself.
    pub fn namespace(&self) -> &str {
        self.name.split_once('/').unwrap_or_default().0
    }

    fn compile(wire: &wire::Listener, policies: Policies) -> Result<Self, String> {
        let port = |field: &str, number: u32| match u16::try_from(number) {
            Ok(0) | Err(_) => Err(format!("{field} {number} is not a port")),
            Ok(port) => Ok(port),
        };
        let unsupported = |field: &str, value: i32| format!("{field} {value} is not supported");
        let kind = Kind::try_from(wire.kind).map_err(|_| unsupported("kind", wire.kind))?;
        let dialect = Dialect::try_from(wire.dialect);
        let tls = match kind {
            Kind::Https | Kind::TlsTerminate => Some(wire.tls.clone().ok_or("tls is missing")?),
            Kind::Http | Kind::TlsPassthrough | Kind::Tcp | Kind::Udp => None,
        };
        Ok(Self {
            name: wire.name.as_str().into(),
            id: id_or_name(&wire.id, &wire.name).into(),
            port: port("port", wire.port)?,
            target_port: match wire.target_port {
                0 => port("port", wire.port)?,
                number => port("target_port", number)?,
            },
            kind,
            hostname: wire.hostname.as_str().into(),
            tls,
            https_redirect: wire.https_redirect,
            grpc_web: wire.grpc_web,
            own_routes_only: wire.own_routes_only,
            policies,
            dialect: dialect.map_err(|_| unsupported("dialect", wire.dialect))?,
        })
    }

    fn expects_tls(&self) -> bool {
        !matches!(self.kind, Kind::Http | Kind::Tcp | Kind::Udp)
    }

    /// Whether it serves HTTP requests, not opaque connections.
    pub fn is_http(&self) -> bool {
        matches!(self.kind, Kind::Http | Kind::Https)
    }

    /// The scheme of its requests.
    pub fn scheme(&self) -> &'static str {
        match self.kind {
            Kind::Https => "https",
            _ => "http",
        }
    }

    /// Whether both set up their connections in the same way.
    pub(super) fn has_handshake_of(&self, other: &Self) -> bool {
        std::ptr::eq(self, other) || self.kind == other.kind && self.tls == other.tls
    }

    /// Whether their handshakes differ only in the certificates. A refused listener has none, and admits no client.
    pub(super) fn admits_clients_of(&self, other: &Self) -> bool {
        let (Some(own), Some(theirs)) = (&self.tls, &other.tls) else {
            return false;
        };
        let ServerTls {
            certificates,
            client_validation,
            no_tls12,
            no_tls13,
            mesh_certificates,
        } = own;
        self.kind == other.kind
            && !certificates.is_empty()
            && *client_validation == theirs.client_validation
            && *no_tls12 == theirs.no_tls12
            && *no_tls13 == theirs.no_tls13
            && *mesh_certificates == theirs.mesh_certificates
    }

    /// How it validates client certificates, if it does.
    pub(super) fn validation_mode(&self) -> Option<i32> {
        Some(self.tls.as_ref()?.client_validation.as_ref()?.mode)
    }
}
