// SPDX-License-Identifier: Apache-2.0
//! Model of Istio's Gateway: servers for the gateway pods that its selector matches.
//!
//! A server whose TLS settings cannot be enforced has no certificate. One with an invalid port, protocol, mode, address
//! or host is left out. Both keep their hosts, so that their clients are not served by another server's wildcard.

mod host_index;

use kinds::istio_gateway::{self as api, ServerTlsMode, TlsVersion};
use proto::waypoint as wire;
use proto::waypoint::client_validation::Mode;
use proto::waypoint::listener::Kind;

pub(crate) use self::host_index::{HostIndex, IndexedHost};
use crate::input::held_host::{
    HeldHost, UnknownHosts, intended_hosts, lost_hosts, mentions_mutual_tls,
};
use crate::input::istio::endpoint::is_hostname;
use crate::input::kubernetes::service::port_number;
use crate::input::route::{Host, parse_wildcard, specificity};
use crate::object::{Labels, Parsed, Problem, created, namespace_of};

const MAX_SERVERS: usize = 256;
const MAX_HOSTS: usize = 256;

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct IstioGateway {
    /// The creation time, in seconds. In a conflict the older Gateway wins.
    pub created: i64,
    /// If empty, it selects every gateway.
    pub selector: Labels,
    pub servers: Vec<Server>,
    pub hosts: HostIndex,
    /// The hosts of the servers that are left out.
    pub held_hosts: Vec<HeldHost>,
    /// Of all servers, also those that are left out.
    pub claims: Vec<HostClaim>,
    pub problems: Vec<Problem>,
}

/// Says which namespace may route an exact host or a TCP port.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct HostClaim {
    pub port: u16,
    /// Empty for a TCP port.
    pub host: Host,
    /// `None` for all.
    pub namespace: Option<String>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Server {
    /// Its position in `spec.servers`.
    pub index: usize,
    pub port: u16,
    pub kind: Kind,
    pub hosts: Vec<ServerHost>,
    pub https_redirect: bool,
    pub grpc_web: bool,
    /// Set if it terminates TLS.
    pub tls: Option<Termination>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ServerHost {
    /// The namespace whose VirtualServices may use the host; None for all.
    pub namespace: Option<String>,
    /// A hostname, `*.suffix` or `*`.
    pub host: Host,
}

/// TLS settings whose Secrets are not resolved yet. These are in the namespace of each gateway's pods.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Termination {
    /// Without certificates and authorities.
    pub message: wire::ServerTls,
    pub credentials: Vec<String>,
    /// The Secrets that may hold the CA certificates for clients. The first that has any is used.
    pub authorities: Vec<String>,
}

impl IstioGateway {
    /// The hosts and wildcards of its servers, also of those that are left out. A host may occur several times.
    pub(crate) fn named_hosts(&self) -> impl Iterator<Item = &Host> {
        let served = self.servers.iter().flat_map(|server| &server.hosts);
        let claimed = self.claims.iter().map(|claim| &claim.host);
        served.map(|entry| &entry.host).chain(claimed)
    }
}

impl ServerHost {
    /// The hosts that both this and a VirtualService's host match, if that VirtualService may use them.
    pub(crate) fn bind<'a>(&'a self, namespace: &str, host: &'a str) -> Option<&'a str> {
        let is_allowed = self.namespace.as_deref().is_none_or(|own| own == namespace);
        narrower(&self.host, host).filter(|_| is_allowed)
    }
}

/// The intersection of two hosts that may be wildcards.
pub(crate) fn narrower<'a>(a: &'a str, b: &'a str) -> Option<&'a str> {
    let covers = |wide, narrow| specificity(wide, narrow).map(|_| narrow);
    covers(a, b).or_else(|| covers(b, a))
}

pub(crate) fn parse(gateway: &kinds::IstioGateway) -> Parsed<IstioGateway> {
    let spec = &gateway.spec;
    let namespace = namespace_of(&gateway.metadata);
    let mut problems = Vec::new();

    let lost_field = |prefix: &str| {
        gateway
            .defects
            .iter()
            .find_map(|defect| defect.field.strip_prefix(prefix))
    };

    // A misspelt or missing selector would select every gateway.
    if let Some(field) = spec.unknown_fields.keys().next() {
        let reason = "is not known; the Gateway is ignored";
        problems.push(Problem::new(format!("spec.{field}"), reason));
    } else if lost_field("spec.selector").is_some() {
        problems.push(Problem::new(
            "spec.selector",
            "is incomplete; the Gateway is ignored",
        ));
    } else if spec.servers.is_empty() || spec.servers.len() > MAX_SERVERS {
        let reason = format!("must have 1 to {MAX_SERVERS} entries; the Gateway is ignored");
        problems.push(Problem::new("spec.servers", reason));
    }
    let is_ignored = !problems.is_empty();

    let mut servers = Vec::new();
    let mut held_hosts = Vec::from_iter(lost_hosts(&gateway.defects));
    held_hosts.extend(spec.unknown_fields.values().flat_map(intended_hosts));
    let mut unknown_hosts = UnknownHosts::default();
    for (index, spec) in spec.servers.iter().enumerate() {
        // The selector may be lost, so only the servers that must not fall to a wildcard keep their hosts.
        if is_ignored {
            if may_ask_for_certificates(spec) {
                hold_hosts(spec, &mut held_hosts, &mut unknown_hosts);
            }
            continue;
        }

        let mut warnings = Vec::new();
        let parsed = match lost_field(&format!("spec.servers[{index}].tls.")) {
            Some(key) if may_ask_for_certificates(spec) => Err(Problem::new(
                format!("tls.{key}"),
                "would admit every certificate of the CA",
            )),
            _ => server(index, spec, namespace, &mut warnings),
        };
        match parsed {
            Ok(server) => servers.push(server),
            Err(error) => {
                warnings.push(with_effect(error, "the server is left out"));
                if spec.tls.is_some() || !spec.unknown_fields.is_empty() {
                    hold_hosts(spec, &mut held_hosts, &mut unknown_hosts);
                }
            }
        }
        problems.extend(warnings.into_iter().map(|Problem { field, reason, .. }| {
            Problem::new(format!("spec.servers[{index}].{field}"), reason)
        }));
    }

    for server in servers.iter_mut().filter(|server| server.tls.is_some()) {
        let is_exposed =
            |entry: &ServerHost| unknown_hosts.may_be_served_by(server.port, &entry.host);
        if server.hosts.iter().any(is_exposed) {
            let reason = format!("{}; the server's handshakes fail", UnknownHosts::REASON);
            problems.push(Problem::new(
                format!("spec.servers[{}].hosts", server.index),
                reason,
            ));
            server.tls = Some(Termination::default());
        }
    }

    // Without its selector, a Gateway would claim the hosts at every gateway.
    let claiming = spec
        .servers
        .iter()
        .take(MAX_SERVERS)
        .filter(|_| !is_ignored || !spec.selector.is_empty());
    let value = IstioGateway {
        claims: claiming
            .flat_map(|server| claims(server, namespace))
            .collect(),
        created: created(&gateway.metadata).unwrap_or_default(),
        selector: spec.selector.clone(),
        hosts: HostIndex::new(&servers),
        servers,
        held_hosts,
        problems: problems.clone(),
    };
    Parsed { value, problems }
}

fn claims(spec: &api::Server, own: &str) -> Vec<HostClaim> {
    let Some((port, protocol)) = spec
        .port
        .as_ref()
        .and_then(|port| Some((port_number(port.number)?, &port.protocol)))
    else {
        return Vec::new();
    };
    // An unknown protocol claims both.
    let is_tcp = kind(protocol, spec.tls.as_ref())
        .ok()
        .map(|kind| kind == Kind::Tcp);

    let mut claims = Vec::new();
    for entry in spec
        .hosts
        .iter()
        .take(MAX_HOSTS)
        .filter_map(|text| host(text, own))
    {
        let claim = |host| HostClaim {
            port,
            host,
            namespace: entry.namespace.clone(),
        };
        if is_tcp != Some(false) {
            claims.push(claim("".into()));
        }
        if is_tcp != Some(true) && !entry.host.starts_with('*') {
            claims.push(claim(entry.host.clone()));
        }
    }
    claims
}

fn may_ask_for_certificates(spec: &api::Server) -> bool {
    let is_known_otherwise =
        |mode: &ServerTlsMode| matches!(mode, ServerTlsMode::Simple | ServerTlsMode::Passthrough);
    let tls = spec.tls.as_ref();
    let mut unknown = spec
        .unknown_fields
        .values()
        .chain(tls.into_iter().flat_map(|tls| tls.unknown_fields.values()));
    tls.and_then(|tls| tls.mode.as_ref())
        .is_some_and(|mode| !is_known_otherwise(mode))
        || unknown.any(mentions_mutual_tls)
}

/// Records the hosts of a server that is left out.
fn hold_hosts(
    spec: &api::Server,
    held_hosts: &mut Vec<HeldHost>,
    unknown_hosts: &mut UnknownHosts,
) {
    let port = spec.port.as_ref().and_then(|port| port_number(port.number));
    let mut is_complete = port.is_some() && !spec.hosts.is_empty();
    for text in &spec.hosts {
        match port.zip(host(text.trim().trim_end_matches('.'), "")) {
            Some((port, entry)) => held_hosts.push(HeldHost {
                port,
                hostname: if &*entry.host == "*" {
                    String::new()
                } else {
                    entry.host.to_string()
                },
            }),
            None => is_complete = false,
        }
    }

    if !is_complete && may_ask_for_certificates(spec) {
        unknown_hosts.add(port);
        held_hosts.extend(intended_hosts(&serde_json::json!(spec)));
    }
}

fn with_effect(problem: Problem, effect: &str) -> Problem {
    Problem::new(problem.field, format!("{}; {effect}", problem.reason))
}

fn reject_unknown(prefix: &str, fields: &kinds::UnknownFields) -> Result<(), Problem> {
    match fields.keys().next() {
        Some(field) => Err(Problem::new(format!("{prefix}{field}"), "is not known")),
        None => Ok(()),
    }
}

fn is_set(text: &Option<String>) -> bool {
    text.as_ref().is_some_and(|text| !text.is_empty())
}

fn server(
    index: usize,
    spec: &api::Server,
    namespace: &str,
    warnings: &mut Vec<Problem>,
) -> Result<Server, Problem> {
    reject_unknown("", &spec.unknown_fields)?;
    let port = spec
        .port
        .as_ref()
        .ok_or_else(|| Problem::new("port", "is required"))?;
    reject_unknown("port.", &port.unknown_fields)?;
    let number = port_number(port.number).ok_or_else(|| {
        Problem::new(
            "port.number",
            format!("{} is not a port number", port.number),
        )
    })?;
    if !matches!(spec.bind.as_deref(), None | Some("" | "0.0.0.0" | "::")) {
        return Err(Problem::new(
            "bind",
            "is not supported: a gateway listens on all addresses",
        ));
    }
    for (field, is_set) in [
        ("port.targetPort", port.target_port.is_some()),
        ("defaultEndpoint", is_set(&spec.default_endpoint)),
    ] {
        warnings.extend(is_set.then(|| Problem::new(field, "has no effect, as in Istio")));
    }
    let kind = kind(&port.protocol, spec.tls.as_ref())?;
    if spec.hosts.is_empty() || spec.hosts.len() > MAX_HOSTS {
        return Err(Problem::new(
            "hosts",
            format!("must have 1 to {MAX_HOSTS} entries"),
        ));
    }
    let hosts = spec.hosts.iter().enumerate().map(|(position, text)| {
        let invalid = || format!("{text:?} is not a DNS name, with or without a namespace");
        host(text, namespace).ok_or_else(|| Problem::new(format!("hosts[{position}]"), invalid()))
    });
    let hosts = hosts.collect::<Result<_, _>>()?;
    let terminates = matches!(kind, Kind::Https | Kind::TlsTerminate);
    let tls = spec.tls.as_ref().filter(|_| terminates).map(|tls| {
        termination(tls, warnings).unwrap_or_else(|error| {
            warnings.push(with_effect(error, "the server's handshakes fail"));
            Termination::default()
        })
    });
    if let Some(tls) = spec.tls.as_ref().filter(|_| !terminates) {
        // The mode may be among the unknown keys.
        reject_unknown("tls.", &tls.unknown_fields)?;
        let unused = api::ServerTls {
            https_redirect: false,
            mode: None,
            ..tls.clone()
        };
        if unused != api::ServerTls::default() {
            let reason = "only mode and httpsRedirect apply unless the server terminates TLS: the rest is ignored";
            warnings.push(Problem::new("tls", reason));
        }
    }
    Ok(Server {
        index,
        port: number,
        kind,
        hosts,
        grpc_web: port.protocol.eq_ignore_ascii_case("GRPC-WEB"),
        https_redirect: kind == Kind::Http
            && spec.tls.as_ref().is_some_and(|tls| tls.https_redirect),
        tls,
    })
}

fn kind(protocol: &str, tls: Option<&api::ServerTls>) -> Result<Kind, Problem> {
    let terminates = match tls.and_then(|tls| tls.mode.as_ref()) {
        None | Some(ServerTlsMode::Passthrough) => false,
        Some(
            ServerTlsMode::Simple
            | ServerTlsMode::Mutual
            | ServerTlsMode::OptionalMutual
            | ServerTlsMode::IstioMutual,
        ) => true,
        Some(mode) => return Err(Problem::new("tls.mode", format!("{mode} is not supported"))),
    };
    match (protocol.to_ascii_uppercase().as_str(), terminates) {
        ("HTTPS" | "TLS", _) if tls.is_none() => {
            Err(Problem::new("tls", format!("is required for {protocol}")))
        }
        ("HTTPS", true) => Ok(Kind::Https),
        ("TLS", true) => Ok(Kind::TlsTerminate),
        ("HTTPS" | "TLS", false) => Ok(Kind::TlsPassthrough),
        ("HTTP" | "HTTP2" | "GRPC" | "GRPC-WEB", false) => Ok(Kind::Http),
        ("TCP" | "MONGO" | "MYSQL" | "REDIS", false) => Ok(Kind::Tcp),
        (_, true) => Err(Problem::new(
            "port.protocol",
            format!("must be HTTPS or TLS to terminate TLS, not {protocol:?}"),
        )),
        (_, false) => Err(Problem::new(
            "port.protocol",
            format!("{protocol:?} is not supported"),
        )),
    }
}

fn host(text: &str, own: &str) -> Option<ServerHost> {
    let (namespace, host) = match text.split_once('/') {
        None => (None, text),
        Some(("*", host)) => (None, host),
        Some((".", host)) => (Some(own), host),
        // `shop.com/admin` is a host with a path.
        Some((namespace, _)) if namespace.contains('.') => return None,
        Some((namespace, host)) => (Some(namespace), host),
    };
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    Some(ServerHost {
        namespace: namespace.map(str::to_owned),
        host: parse_wildcard(&host).or_else(|| is_hostname(&host).then(|| host.into()))?,
    })
}

fn termination(tls: &api::ServerTls, warnings: &mut Vec<Problem>) -> Result<Termination, Problem> {
    reject_unknown("tls.", &tls.unknown_fields)?;
    const FILES: &str =
        "is not supported: put the certificates in a Secret, and set credentialName";
    const UNSUPPORTED: &str = "is not supported";
    // Istio once required this placeholder beside `credentialName`.
    let is_file = |path: &Option<String>| is_set(path) && path.as_deref() != Some("sds");
    for (field, is_set, reason) in [
        ("serverCertificate", is_file(&tls.server_certificate), FILES),
        ("privateKey", is_file(&tls.private_key), FILES),
        ("caCertificates", is_set(&tls.ca_certificates), FILES),
        ("tlsCertificates", !tls.tls_certificates.is_empty(), FILES),
        (
            "caCrl",
            is_set(&tls.ca_crl),
            "is not supported: put the list in the key ca.crl of the CA's Secret",
        ),
        (
            "verifyCertificateSpki",
            !tls.verify_certificate_spki.is_empty(),
            UNSUPPORTED,
        ),
        (
            "verifyCertificateHash",
            !tls.verify_certificate_hash.is_empty(),
            UNSUPPORTED,
        ),
    ] {
        if is_set {
            return Err(Problem::new(format!("tls.{field}"), reason));
        }
    }
    for (field, values) in [
        ("tls.cipherSuites", &tls.cipher_suites),
        ("tls.ecdhCurves", &tls.ecdh_curves),
        ("tls.alpnProtocols", &tls.alpn_protocols),
    ] {
        let reason = "is ignored: a gateway offers its own fixed list";
        warnings.extend((!values.is_empty()).then(|| Problem::new(field, reason)));
    }
    if tls.insecure_skip_verify == Some(true) {
        let reason = "is ignored: client certificates are always verified";
        warnings.push(Problem::new("tls.insecureSkipVerify", reason));
    }
    let no_tls12 = match &tls.min_protocol_version {
        None | Some(TlsVersion::Auto | TlsVersion::V1_2) => false,
        Some(TlsVersion::V1_3) => true,
        Some(old @ (TlsVersion::V1_0 | TlsVersion::V1_1)) => {
            let reason = format!("{old} is not supported: the minimum is TLS 1.2");
            warnings.push(Problem::new("tls.minProtocolVersion", reason));
            false
        }
        Some(other) => {
            return Err(Problem::new(
                "tls.minProtocolVersion",
                format!("{other} is not known"),
            ));
        }
    };
    let no_tls13 = match &tls.max_protocol_version {
        None | Some(TlsVersion::Auto | TlsVersion::V1_3) => false,
        Some(TlsVersion::V1_2) if !no_tls12 => true,
        Some(other) => {
            let reason = format!("{other} is not supported: it is below the minimum");
            return Err(Problem::new("tls.maxProtocolVersion", reason));
        }
    };
    if tls.mode == Some(ServerTlsMode::IstioMutual) {
        let has_secrets = is_set(&tls.credential_name)
            || !tls.credential_names.is_empty()
            || is_set(&tls.ca_cert_credential_name);
        if has_secrets {
            let reason = "has no effect: mode ISTIO_MUTUAL uses the certificates of the mesh";
            warnings.push(Problem::new("tls.credentialName", reason));
        }
        if no_tls13 {
            return Err(Problem::new(
                "tls.maxProtocolVersion",
                "is too low: the mesh uses TLS 1.3",
            ));
        }
        return Ok(Termination {
            message: mesh_tls(tls.subject_alt_names.clone()),
            ..Termination::default()
        });
    }

    let single = tls.credential_name.iter().filter(|name| !name.is_empty());
    let single = single.map(|name| secret_name("tls.credentialName", name));
    let several = tls.credential_names.iter();
    let several = several.map(|name| secret_name("tls.credentialNames", name));
    let credentials: Vec<String> = single.chain(several).collect::<Result<_, _>>()?;
    let first = credentials.first();
    let first = first.ok_or_else(|| Problem::new("tls.credentialName", "is required"))?;
    let mode = match tls.mode {
        Some(ServerTlsMode::Mutual) => Some(Mode::Required),
        Some(ServerTlsMode::OptionalMutual) => Some(Mode::Optional),
        _ => None,
    };
    let ca_secret = tls
        .ca_cert_credential_name
        .as_ref()
        .filter(|name| !name.is_empty());
    let authorities = match (mode, ca_secret) {
        (None, _) => {
            for (field, is_set) in [
                ("tls.subjectAltNames", !tls.subject_alt_names.is_empty()),
                ("tls.caCertCredentialName", ca_secret.is_some()),
            ] {
                let reason = "has no effect: mode SIMPLE requests no client certificate";
                warnings.extend(is_set.then(|| Problem::new(field, reason)));
            }
            Vec::new()
        }
        (Some(_), Some(name)) => vec![secret_name("tls.caCertCredentialName", name)?],
        (Some(_), None) => vec![format!("{first}-cacert"), first.clone()],
    };
    let message = wire::ServerTls {
        client_validation: mode.map(|mode| wire::ClientValidation {
            mode: mode.into(),
            subject_alt_names: tls.subject_alt_names.clone(),
            ..wire::ClientValidation::default()
        }),
        no_tls12,
        no_tls13,
        ..wire::ServerTls::default()
    };
    Ok(Termination {
        message,
        credentials,
        authorities,
    })
}

/// The settings of `ISTIO_MUTUAL`.
pub(crate) fn mesh_tls(subject_alt_names: Vec<String>) -> wire::ServerTls {
    wire::ServerTls {
        mesh_certificates: true,
        client_validation: Some(wire::ClientValidation {
            subject_alt_names,
            ..wire::ClientValidation::default()
        }),
        ..wire::ServerTls::default()
    }
}

pub(crate) fn secret_name(field: &str, name: &str) -> Result<String, Problem> {
    if kinds::check_subdomain(name).is_err() {
        return Err(Problem::new(
            field,
            format!("{name:?} is not the name of a Secret"),
        ));
    }
    // The author of a Gateway may be in any namespace.
    if crate::wellknown::CA_SECRETS.contains(&name) {
        return Err(Problem::new(
            field,
            format!("{name} is reserved for the mesh's CA"),
        ));
    }
    Ok(name.to_owned())
}
