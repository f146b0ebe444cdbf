// SPDX-License-Identifier: Apache-2.0
//! Validates the listeners of an ingress Gateway or a ListenerSet.

use std::collections::{BTreeMap, HashMap};

use kinds::restriction::resembles;
use kinds::{Defect, Kind, Loss, check_subdomain};
use proto::waypoint::listener::Kind as Protocol;

use super::gateway::AllowedNamespaces;
pub(crate) use crate::input::held_host::parse_hostname;
use crate::input::held_host::{
    HeldHost, UnknownHosts, intended_hosts, lost_hosts, mentions_mutual_tls,
};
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
    pub terminate_mode: TerminateMode,
}

/// The client certificates that a listener asks for by Istio's option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TerminateMode {
    /// Only what the Gateway's `spec.tls.frontend` says.
    Simple,
    Mutual,
    OptionalMutual,
    /// Both sides use their certificates of the mesh.
    IstioMutual,
}

/// The listeners of one object.
#[derive(Debug, Default)]
pub(crate) struct ParsedListeners {
    pub listeners: Vec<Listener>,
    /// The hosts of those that are refused or ignored.
    pub held_hosts: Vec<HeldHost>,
    /// Those that ask for client certificates, and whose text has no hostname at all.
    pub nameless: UnknownHosts,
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

/// Parses `spec.listeners` of an object in this namespace. `defects` are those of the whole object.
pub(crate) fn parse_all(
    specs: &[kinds::Listener],
    namespace: &str,
    defects: &[Defect],
    problems: &mut Vec<Problem>,
) -> ParsedListeners {
    let lost = lost_fields(defects);
    let mut parsed = ParsedListeners::default();
    let mut unknown_hosts = UnknownHosts::default();
    let mut by_name = HashMap::new();
    parsed.held_hosts.extend(lost_hosts(defects));

    for (position, spec) in specs.iter().enumerate() {
        let at = format!("spec.listeners[{position}]");
        let first = *by_name.entry(&spec.name).or_insert(position);
        let is_ignored = spec.name.contains('/') || first != position;
        if is_ignored {
            let reason = "is duplicated or contains a slash; the listener is ignored";
            problems.push(Problem::new(format!("{at}.name"), reason));
            if first != position && specs[first] == *spec {
                continue;
            }
        }

        let options = spec.tls.iter().flat_map(|tls| tls.options.iter());
        for (option, _) in options
            .clone()
            .filter(|(option, _)| *option != TERMINATE_MODE)
        {
            let field = format!("{at}.tls.options[{option}]");
            problems.push(Problem::new(field, "is not supported, and has no effect"));
        }
        let mut listener = parse(spec, namespace, &at, problems);

        // A misspelt key may have been the request for client certificates, or the hostname that it is for.
        let lost = lost.get(&position).map_or(&[][..], Vec::as_slice);
        let misspelt_mode = options
            .filter(|(option, value)| *option != TERMINATE_MODE && mentions_mutual_tls(value));
        let misspelt_mode = misspelt_mode
            .map(|(option, _)| format!("{at}.tls.options[{option}]"))
            .next();
        let lost_mode = lost
            .iter()
            .find(|(field, value)| mentions_mutual_tls(value) || field.contains(TERMINATE_MODE));
        let mut doubt = misspelt_mode.or_else(|| lost_mode.map(|(field, _)| (*field).to_owned()));
        let asks_for_certificates =
            doubt.is_some() || terminate_mode(spec) != Some(TerminateMode::Simple);
        let lost_hostname = lost
            .iter()
            .find(|(_, value)| value.is_string() && spec.hostname.is_none());
        if asks_for_certificates {
            doubt = doubt.or_else(|| lost_hostname.map(|(field, _)| (*field).to_owned()));
        }
        // Without its hostname, a listener would let its namespaces route every host.
        let needs_hostname =
            asks_for_certificates || listener.namespaces != AllowedNamespaces::Same;
        let misspelt_hostname = lost.iter().find(|(field, value)| {
            let key = field.rsplit('.').next().unwrap_or_default();
            listener.hostname.is_empty()
                && (needs_hostname || !value.is_null())
                && (resembles(key, "hostname") || resembles(key, "hosts"))
        });
        doubt = doubt.or_else(|| misspelt_hostname.map(|(field, _)| (*field).to_owned()));
        let lost_hostname = misspelt_hostname.or(lost_hostname);
        if let Some(field) = doubt {
            let message = format!(
                "{field}: cannot be read, and may be the hostname or a setting for client certificates"
            );
            listener.protocol = listener
                .protocol
                .and(Err(Refusal::new(UNSUPPORTED_VALUE, message)));
        }

        if is_ignored || listener.protocol.is_err() {
            match held_host(spec).filter(|_| lost_hostname.is_none()) {
                Some(host) => parsed.held_hosts.push(host),
                None if asks_for_certificates => {
                    unknown_hosts.add(usable_port(spec));
                    let intended = intended_hosts(&as_written(spec, lost));
                    if intended.is_empty() {
                        parsed.nameless.add(usable_port(spec));
                    }
                    parsed.held_hosts.extend(intended);
                }
                None => {}
            }
        }
        if !is_ignored {
            parsed.listeners.push(listener);
        }
    }

    for listener in &mut parsed.listeners {
        let terminates = matches!(
            listener.protocol,
            Ok(Protocol::Https | Protocol::TlsTerminate)
        );
        if terminates && unknown_hosts.may_be_served_by(listener.port, &listener.hostname) {
            listener.protocol = Err(Refusal::new(UNSUPPORTED_VALUE, UnknownHosts::REASON));
            parsed.held_hosts.push(HeldHost {
                port: listener.port,
                hostname: listener.hostname.clone(),
            });
        }
    }
    parsed
}

/// The unknown fields of each listener with their values, by the listener's position.
fn lost_fields(defects: &[Defect]) -> HashMap<usize, Vec<(&str, &serde_json::Value)>> {
    let mut lost = HashMap::<_, Vec<_>>::new();
    for defect in defects {
        if let Loss::Field { value, .. } = &defect.loss
            && let Some(rest) = defect.field.strip_prefix("spec.listeners[")
            && let Some((position, _)) = rest.split_once(']')
            && let Ok(position) = position.parse()
        {
            lost.entry(position)
                .or_default()
                .push((defect.field.as_str(), value));
        }
    }
    lost
}

/// A listener together with its unknown fields.
fn as_written(spec: &kinds::Listener, lost: &[(&str, &serde_json::Value)]) -> serde_json::Value {
    let by_key = lost
        .iter()
        .map(|(field, value)| (field.rsplit('.').next().unwrap_or_default(), value));
    serde_json::json!({"known": spec, "unknown": BTreeMap::from_iter(by_key)})
}

fn usable_port(spec: &kinds::Listener) -> Option<u16> {
    let port = u16::try_from(spec.port).ok()?;
    (port != 0 && !RESERVED_PORTS.contains(&port)).then_some(port)
}

/// The host that a refused listener keeps. `None` if that cannot be read, or if the listener is not for TCP.
fn held_host(spec: &kinds::Listener) -> Option<HeldHost> {
    let hostname = match spec.hostname.as_deref().unwrap_or_default() {
        "" if spec.tls.is_none() && matches!(protocol(spec, ""), Err(_) | Ok(Protocol::Udp)) => {
            return None;
        }
        "" => String::new(),
        name => parse_hostname(name.trim().trim_end_matches('.'))?,
    };
    Some(HeldHost {
        port: usable_port(spec)?,
        hostname,
    })
}

/// `None` for a mode that is not supported.
fn terminate_mode(spec: &kinds::Listener) -> Option<TerminateMode> {
    let option = spec
        .tls
        .as_ref()
        .and_then(|tls| tls.options.get(TERMINATE_MODE));
    match option.map_or("SIMPLE", String::as_str) {
        "SIMPLE" => Some(TerminateMode::Simple),
        "MUTUAL" => Some(TerminateMode::Mutual),
        "OPTIONAL_MUTUAL" => Some(TerminateMode::OptionalMutual),
        "ISTIO_MUTUAL" => Some(TerminateMode::IstioMutual),
        _ => None,
    }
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
        // With another mode the listener is refused.
        terminate_mode: terminate_mode(spec).unwrap_or(TerminateMode::Mutual),
    }
}

fn protocol(spec: &kinds::Listener, at: &str) -> Result<Protocol, Refusal> {
    let mode = spec.tls.as_ref().and_then(|tls| tls.mode.as_deref());
    match (spec.protocol.as_str(), mode.unwrap_or("Terminate")) {
        ("HTTP", _) => Ok(Protocol::Http),
        ("TCP", _) => Ok(Protocol::Tcp),
        ("UDP", _) => Ok(Protocol::Udp),
        ("HTTPS", "Terminate") => Ok(Protocol::Https),
        ("TLS", "Terminate") => Ok(Protocol::TlsTerminate),
        ("TLS", "Passthrough") => Ok(Protocol::TlsPassthrough),
        (protocol @ ("HTTPS" | "TLS"), mode) => Err(Refusal::new(
            UNSUPPORTED_VALUE,
            format!("{at}.tls.mode: {mode:?} is not supported with {protocol}"),
        )),
        (other, _) => Err(Refusal::new(
            "UnsupportedProtocol",
            format!("{at}.protocol: {other:?} is none of HTTP, HTTPS, TLS, TCP and UDP"),
        )),
    }
}

/// Checks the fields that must fit the protocol, and those that are unsafe to ignore.
fn check(spec: &kinds::Listener, protocol: Protocol, at: &str) -> Result<(), Refusal> {
    if usable_port(spec).is_none() {
        let message = format!("{at}.port: {} is out of range or reserved", spec.port);
        return Err(Refusal::new("PortUnavailable", message));
    }
    let hostname = spec.hostname.as_deref().filter(|name| !name.is_empty());
    let tls = spec.tls.as_ref();
    let mode = terminate_mode(spec);
    let error = if hostname.is_some_and(|name| parse_hostname(name).is_none()) {
        "hostname: is not a valid hostname"
    } else if hostname.is_some() && protocol == Protocol::Tcp {
        "hostname: must not be set with TCP"
    } else if protocol == Protocol::Udp && (hostname.is_some() || tls.is_some()) {
        "protocol: UDP allows neither hostname nor tls"
    } else if tls.is_some() && matches!(protocol, Protocol::Http | Protocol::Tcp) {
        "tls: must not be set with HTTP or TCP"
    } else if mode.is_none() {
        "tls.options: tls-terminate-mode is none of SIMPLE, MUTUAL, OPTIONAL_MUTUAL and ISTIO_MUTUAL"
    } else if mode != Some(TerminateMode::Simple) && protocol == Protocol::TlsPassthrough {
        "tls.options: tls-terminate-mode must not be set with Passthrough"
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
        Some(Protocol::Udp) => (&[Kind::UDPRoute], &[]),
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
