// SPDX-License-Identifier: Apache-2.0
//! Validates the listeners of an ingress Gateway or a ListenerSet, and finds the conflicts between them.

use std::collections::HashMap;
use std::net::IpAddr;

use kinds::{Kind, check_subdomain};
use proto::waypoint::listener::Kind as Protocol;

use super::gateway::AllowedNamespaces;
use crate::object::{NamespacedName, Problem};

/// The proxy's admin, metrics and health ports.
const RESERVED_PORTS: [u16; 3] = [15000, 15020, 15021];
/// Istio's option that requires client certificates. Ignoring it would admit any client.
const TERMINATE_MODE: &str = "gateway.istio.io/tls-terminate-mode";
pub(crate) const UNSUPPORTED_VALUE: &str = "UnsupportedValue";

/// The reason and the message of a negative condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub reason: &'static str,
    pub message: String,
}

impl Refusal {
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }
}

/// A listener whose references are not resolved yet.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Listener {
    pub name: String,
    /// 0 if it is out of range.
    pub port: u16,
    /// In lower case. Empty for any host.
    pub hostname: String,
    /// What it serves, or why it is not accepted.
    pub protocol: Result<Protocol, Refusal>,
    /// The namespaces whose routes may attach.
    pub namespaces: AllowedNamespaces,
    /// The route kinds that are allowed and supported.
    pub kinds: Vec<Kind>,
    /// The allowed route kinds that are not supported.
    pub invalid_kinds: Vec<String>,
    pub certificates: Vec<CoreReference>,
}

/// A reference to a Secret or a ConfigMap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CoreReference {
    /// The field path.
    pub field: String,
    /// The object, or why the reference names no object of the required kind.
    pub target: Result<NamespacedName, String>,
}

impl CoreReference {
    /// Parses a reference, from an object in `namespace`, that must be of this kind.
    pub(crate) fn parse(
        spec: &kinds::ObjectReference,
        kind: Kind,
        namespace: &str,
        field: String,
    ) -> Self {
        let (name, group) = (&spec.name, spec.group.as_deref().unwrap_or_default());
        let actual = spec.kind.as_deref().unwrap_or(kind.name());
        let name = qualify(spec.namespace.as_deref(), namespace, name);
        // Both become part of a URL path.
        let is_valid = check_subdomain(&name.namespace).and(check_subdomain(&name.name));
        let target = if !group.is_empty() || actual != kind.name() {
            Err(format!("{actual:?} of group {group:?} is not a {kind}"))
        } else if is_valid.is_err() {
            Err(format!("{:?} is not a valid {kind} name", name.to_string()))
        } else {
            Ok(name)
        };
        Self { field, target }
    }
}

/// The name in a reference whose namespace defaults to `own`.
pub(crate) fn qualify(namespace: Option<&str>, own: &str, name: &str) -> NamespacedName {
    let namespace = namespace.filter(|namespace| !namespace.is_empty());
    NamespacedName::new(namespace.unwrap_or(own), name)
}

/// Parses a DNS name that may begin with `*.`, into lower case.
pub(crate) fn parse_hostname(text: &str) -> Option<String> {
    let host = text.to_ascii_lowercase();
    let name = host.strip_prefix("*.").unwrap_or(&host);
    (name.parse::<IpAddr>().is_err() && check_subdomain(name).is_ok()).then_some(host)
}

/// Parses `spec.listeners` of an object in this namespace.
pub(crate) fn parse_all(
    specs: &[kinds::Listener],
    namespace: &str,
    problems: &mut Vec<Problem>,
) -> Vec<Listener> {
    let mut listeners: Vec<Listener> = Vec::new();
    for (position, spec) in specs.iter().enumerate() {
        let at = format!("spec.listeners[{position}]");
        if spec.name.contains('/') || listeners.iter().any(|other| other.name == spec.name) {
            let reason = "is duplicated or contains a slash; the listener is ignored";
            problems.push(Problem::new(format!("{at}.name"), reason));
            continue;
        }
        let options = spec.tls.iter().flat_map(|tls| tls.options.keys());
        for option in options.filter(|option| *option != TERMINATE_MODE) {
            let field = format!("{at}.tls.options[{option}]");
            problems.push(Problem::new(field, "is not supported, and has no effect"));
        }
        listeners.push(parse(spec, namespace, &at, problems));
    }
    listeners
}

fn parse(
    spec: &kinds::Listener,
    namespace: &str,
    at: &str,
    problems: &mut Vec<Problem>,
) -> Listener {
    let protocol = protocol(spec, at);
    let allowed = spec.allowed_routes.clone().unwrap_or_default();
    let (kinds, invalid_kinds) = route_kinds(protocol.as_ref().ok().copied(), &allowed.kinds);
    let references = spec.tls.iter().flat_map(|tls| &tls.certificate_refs);
    let certificates = references.enumerate().map(|(position, reference)| {
        let field = format!("{at}.tls.certificateRefs[{position}]");
        CoreReference::parse(reference, Kind::Secret, namespace, field)
    });
    let hostname = spec.hostname.as_deref().unwrap_or_default();
    Listener {
        name: spec.name.clone(),
        port: u16::try_from(spec.port).unwrap_or_default(),
        hostname: hostname.to_ascii_lowercase(),
        protocol: protocol.and_then(|protocol| check(spec, protocol, at).map(|()| protocol)),
        namespaces: AllowedNamespaces::of_listener(spec, at, problems),
        kinds,
        invalid_kinds,
        certificates: certificates.collect(),
    }
}

fn protocol(spec: &kinds::Listener, at: &str) -> Result<Protocol, Refusal> {
    let mode = spec.tls.as_ref().and_then(|tls| tls.mode.as_deref());
    match (spec.protocol.as_str(), mode.unwrap_or("Terminate")) {
        ("HTTP", _) => Ok(Protocol::Http),
        ("TCP", _) => Ok(Protocol::Tcp),
        ("HTTPS", "Terminate") => Ok(Protocol::Https),
        ("TLS", "Terminate") => Ok(Protocol::TlsTerminate),
        ("TLS", "Passthrough") => Ok(Protocol::TlsPassthrough),
        (protocol @ ("HTTPS" | "TLS"), mode) => Err(Refusal::new(
            UNSUPPORTED_VALUE,
            format!("{at}.tls.mode: {mode:?} is not supported with {protocol}"),
        )),
        (other, _) => Err(Refusal::new(
            "UnsupportedProtocol",
            format!("{at}.protocol: {other:?} is none of HTTP, HTTPS, TLS and TCP"),
        )),
    }
}

/// Checks the fields that must fit the protocol, and those that are unsafe to ignore.
fn check(spec: &kinds::Listener, protocol: Protocol, at: &str) -> Result<(), Refusal> {
    let port = u16::try_from(spec.port).unwrap_or_default();
    if port == 0 || RESERVED_PORTS.contains(&port) {
        let message = format!("{at}.port: {} is out of range or reserved", spec.port);
        return Err(Refusal::new("PortUnavailable", message));
    }
    let hostname = spec.hostname.as_deref().filter(|name| !name.is_empty());
    let tls = spec.tls.as_ref();
    let mode = tls.and_then(|tls| tls.options.get(TERMINATE_MODE));
    let error = if hostname.is_some_and(|name| parse_hostname(name).is_none()) {
        "hostname: is not a valid hostname"
    } else if hostname.is_some() && protocol == Protocol::Tcp {
        "hostname: must not be set with TCP"
    } else if tls.is_some() && matches!(protocol, Protocol::Http | Protocol::Tcp) {
        "tls: must not be set with HTTP or TCP"
    } else if mode.is_some_and(|mode| mode != "SIMPLE") {
        "tls.options: tls-terminate-mode is not supported, use the Gateway's spec.tls.frontend"
    } else if spec.filters.is_some() {
        "filters: is not supported"
    } else {
        return Ok(());
    };
    Err(Refusal::new(UNSUPPORTED_VALUE, format!("{at}.{error}")))
}

/// Splits the allowed route kinds into those that the protocol supports and the names of the others.
fn route_kinds(
    protocol: Option<Protocol>,
    allowed: &[kinds::RouteGroupKind],
) -> (Vec<Kind>, Vec<String>) {
    let (defaults, on_request): (&[Kind], &[Kind]) = match protocol {
        Some(Protocol::Http | Protocol::Https) => (&[Kind::HTTPRoute, Kind::GRPCRoute], &[]),
        Some(Protocol::TlsPassthrough) => (&[Kind::TLSRoute], &[]),
        Some(Protocol::TlsTerminate) => (&[Kind::TLSRoute], &[Kind::TCPRoute]),
        Some(Protocol::Tcp) => (&[Kind::TCPRoute], &[]),
        None => (&[], &[]),
    };
    if allowed.is_empty() {
        return (defaults.to_vec(), Vec::new());
    }
    let (mut valid, mut invalid) = (Vec::new(), Vec::new());
    for spec in allowed {
        let group = spec.group.as_deref().unwrap_or(Kind::Gateway.group());
        let mut supported = defaults.iter().chain(on_request);
        match supported.find(|kind| kind.group() == group && kind.name() == spec.kind) {
            Some(kind) if valid.contains(kind) => {}
            Some(kind) => valid.push(*kind),
            None => invalid.push(format!("{:?} of group {group:?}", spec.kind)),
        }
    }
    (valid, invalid)
}

/// What a listener claims on a gateway.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Claim<'a> {
    pub port: u16,
    pub hostname: &'a str,
    pub protocol: Protocol,
}

impl Claim<'_> {
    /// The conflict with another listener of the same port.
    fn conflict(self, hostname: &str, protocol: Protocol) -> Option<Refusal> {
        let is_tls = |protocol| !matches!(protocol, Protocol::Http | Protocol::Tcp);
        let port = self.port;
        if self.protocol != protocol && !(is_tls(self.protocol) && is_tls(protocol)) {
            let message = format!("another listener has an incompatible protocol on port {port}");
            return Some(Refusal::new("ProtocolConflict", message));
        }
        (self.hostname == hostname).then(|| {
            let message = format!("another listener has the same hostname on port {port}");
            Refusal::new("HostnameConflict", message)
        })
    }
}

/// The claims of the objects that take precedence: the Gateway, then its ListenerSets from the oldest.
#[derive(Debug, Default)]
pub(crate) struct Claims(HashMap<u16, Vec<(String, Protocol)>>);

impl Claims {
    /// Adds the claims of one object, and returns the conflict of each. Within an object, no listener takes precedence.
    pub(crate) fn add(&mut self, claims: &[Option<Claim<'_>>]) -> Vec<Option<Refusal>> {
        let mut conflicts = Vec::new();
        let mut candidates = Vec::new();
        for (position, claim) in claims.iter().enumerate() {
            let conflict = claim.and_then(|claim| {
                let mut earlier = self.0.get(&claim.port)?.iter();
                earlier.find_map(|(hostname, protocol)| claim.conflict(hostname, *protocol))
            });
            if conflict.is_none() {
                candidates.extend(claim.map(|claim| (position, claim)));
            }
            conflicts.push(conflict);
        }
        for (position, claim) in &candidates {
            let others = candidates.iter();
            conflicts[*position] = others
                .filter(|(other, rival)| other != position && rival.port == claim.port)
                .find_map(|(_, rival)| claim.conflict(rival.hostname, rival.protocol));
            // Also after a conflict, so that a mistake does not hand a hostname to a later object.
            let on_port = self.0.entry(claim.port).or_default();
            on_port.push((claim.hostname.to_owned(), claim.protocol));
        }
        conflicts
    }
}
