// SPDX-License-Identifier: Apache-2.0
//! Model of a Gateway as an ingress gateway, and of a ListenerSet.

use std::collections::{BTreeMap, BTreeSet};

use kinds::{Kind, Loss, ParentReference};
use proto::waypoint::client_validation::Mode;
use proto::waypoint::listener::Kind as Protocol;

use super::gateway::AllowedNamespaces;
use super::listener::{self, CoreReference, Listener, ParsedListeners, TerminateMode};
use super::names;
use super::routes::guard;
use crate::input::held_host::{HeldHost, UnknownHosts};
use crate::input::route::reference::gateway_kind;
use crate::object::{NamespacedName, Problem, created, namespace_of};
use crate::wellknown;

const HBONE_PORT: u16 = 15008;

/// The fields of a Gateway that apply if its class is an ingress class.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Ingress {
    pub uid: String,
    pub generation: Option<i64>,
    /// The creation time, in seconds.
    pub created: i64,
    pub class: String,
    /// Whether its address names a Service, whose pods the control plane does not deploy.
    pub is_deployed_manually: bool,
    /// The service account of its pods.
    pub service_account: String,
    /// The name of the Deployment that the control plane creates for it.
    pub deployment: String,
    pub listeners: Vec<Listener>,
    pub held_hosts: Vec<HeldHost>,
    /// The namespaces whose ListenerSets may attach, if any may.
    pub set_namespaces: Option<AllowedNamespaces>,
    /// The client certificate validation of HTTPS listeners, unless their port has its own.
    default_validation: Option<Validation>,
    port_validation: BTreeMap<i32, Option<Validation>>,
    /// The client certificate for TLS connections to backends.
    pub backend_certificate: Option<CoreReference>,
    /// Its unsupported fields.
    pub problems: Vec<Problem>,
}

/// How client certificates are validated.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Validation {
    /// The ConfigMaps with the CA certificates.
    pub authorities: Vec<CoreReference>,
    pub mode: Mode,
}

/// More listeners for a Gateway.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ListenerSet {
    pub uid: String,
    pub generation: Option<i64>,
    /// The creation time. The older set takes precedence.
    pub created: Option<i64>,
    pub gateway: NamespacedName,
    /// Whether the reference to that Gateway has a mistake, which keeps the set from attaching.
    pub has_mistaken_parent: bool,
    pub nameless: UnknownHosts,
    pub listeners: Vec<Listener>,
    pub held_hosts: Vec<HeldHost>,
    /// Its unsupported fields.
    pub problems: Vec<Problem>,
}

impl Ingress {
    /// The client certificate validation of the HTTPS listeners on a port.
    pub(crate) fn validation(&self, port: u16) -> Option<&Validation> {
        let for_port = self.port_validation.get(&port.into());
        for_port.unwrap_or(&self.default_validation).as_ref()
    }

    /// Whether any port admits clients without a valid certificate although it requests one.
    pub(crate) fn has_insecure_fallback(&self) -> bool {
        let all = self
            .port_validation
            .values()
            .chain([&self.default_validation]);
        all.flatten()
            .any(|validation| validation.mode == Mode::InsecureFallback)
    }
}

pub(crate) fn parse(gateway: &kinds::Gateway) -> Ingress {
    let (meta, spec) = (&gateway.metadata, &gateway.spec);
    let namespace = namespace_of(meta);
    let mut problems = Vec::new();
    if spec
        .default_scope
        .as_ref()
        .is_some_and(|scope| scope != "None")
    {
        let reason = "is not supported: routes attach only by their parentRefs";
        problems.push(Problem::new("spec.defaultScope", reason));
    }
    let tls = spec.tls.clone().unwrap_or_default();
    let frontend = tls.frontend.unwrap_or_default();
    let mut validation = |tls: &kinds::PortTls, at: &str| {
        let at = format!("spec.tls.frontend.{at}.validation");
        let spec = tls.validation.as_ref()?;
        Some(parse_validation(spec, namespace, &at, &mut problems))
    };
    let mut default_validation = validation(&frontend.default, "default");
    let per_port = frontend.per_port.iter().enumerate();
    let mut port_validation: BTreeMap<_, _> = per_port
        .map(|(position, spec)| {
            let at = format!("perPort[{position}].tls");
            (spec.port, validation(&spec.tls, &at))
        })
        .collect();

    // A validation without CA certificates refuses all clients.
    if let Some(problem) = lost_validation(gateway).or_else(|| invalid_port(&frontend.per_port)) {
        problems.push(problem);
        port_validation.clear();
        default_validation = Some(Validation {
            authorities: Vec::new(),
            mode: Mode::Required,
        });
    }

    let mut parsed =
        listener::parse_all(&spec.listeners, namespace, &gateway.defects, &mut problems);
    let backend = tls.backend.and_then(|tls| tls.client_certificate_ref);
    let mut allowed = spec.allowed_listeners.as_ref();
    if spec.gateway_class_name == wellknown::EAST_WEST_CLASS {
        keep_passthrough(&mut parsed);
        if allowed.take().is_some() {
            let reason = "is not supported at an east-west gateway";
            problems.push(Problem::new("spec.allowedListeners", reason));
        }
    }

    Ingress {
        uid: meta.uid.clone().unwrap_or_default(),
        generation: meta.generation,
        created: created(meta).unwrap_or_default(),
        class: spec.gateway_class_name.clone(),
        is_deployed_manually: matches!(&spec.addresses[..], [address] if address.address_type.as_deref() == Some("Hostname")),
        service_account: names::service_account(gateway),
        deployment: names::common_name(gateway),
        listeners: parsed.listeners,
        held_hosts: parsed.held_hosts,
        set_namespaces: allowed.and_then(|allowed| {
            let at = "spec.allowedListeners.namespaces";
            AllowedNamespaces::parse(allowed.namespaces.as_ref()?, at, &mut problems)
        }),
        default_validation,
        port_validation,
        backend_certificate: backend.map(|reference| {
            let field = "spec.tls.backend.clientCertificateRef".to_owned();
            CoreReference::parse(&reference, Kind::Secret, namespace, field)
        }),
        problems,
    }
}

/// An east-west gateway is an ingress gateway only for its TLS passthrough listeners, so that it never sees plaintext.
fn keep_passthrough(parsed: &mut ParsedListeners) {
    let ParsedListeners {
        listeners,
        held_hosts,
        ..
    } = parsed;
    listeners.retain(|listener| {
        listener.protocol == Ok(Protocol::TlsPassthrough) && listener.port != HBONE_PORT
    });

    let ports = BTreeSet::from_iter(listeners.iter().map(|listener| listener.port));
    held_hosts.retain(|host| ports.contains(&host.port));
}

/// An unknown field that may have been the validation of client certificates, or a part of it.
fn lost_validation(gateway: &kinds::Gateway) -> Option<Problem> {
    let lost = gateway.defects.iter().find(|defect| match &defect.loss {
        Loss::Field { key, value } => {
            let text = format!("{key} {value}");
            defect.field.starts_with("spec.tls.frontend") || text.contains("caCertificateRefs")
        }
        Loss::Nothing | Loss::Spec => false,
    });
    let reason = "may be a setting for client certificates: HTTPS listeners refuse all clients";
    lost.map(|defect| Problem::new(&defect.field, reason))
}

/// The first setting for client certificates whose port no listener can have, or that repeats a port.
fn invalid_port(overrides: &[kinds::PortTlsOverride]) -> Option<Problem> {
    let mut seen = BTreeSet::new();
    let (position, spec) = overrides
        .iter()
        .enumerate()
        .find(|(_, spec)| !(1..=65_535).contains(&spec.port) || !seen.insert(spec.port))?;
    Some(Problem::new(
        format!("spec.tls.frontend.perPort[{position}].port"),
        format!(
            "{} is repeated or not a port number: HTTPS listeners refuse all clients",
            spec.port
        ),
    ))
}

fn parse_validation(
    spec: &kinds::FrontendValidation,
    namespace: &str,
    at: &str,
    problems: &mut Vec<Problem>,
) -> Validation {
    let mode = match spec.mode.as_deref() {
        None | Some("AllowValidOnly") => Mode::Required,
        Some("AllowInsecureFallback") => Mode::InsecureFallback,
        Some(other) => {
            let reason = format!("{other:?} is not known; AllowValidOnly applies");
            problems.push(Problem::new(format!("{at}.mode"), reason));
            Mode::Required
        }
    };
    let references = spec.ca_certificate_refs.iter().enumerate();
    let authorities = references.map(|(position, reference)| {
        let field = format!("{at}.caCertificateRefs[{position}]");
        CoreReference::parse(reference, Kind::ConfigMap, namespace, field)
    });
    Validation {
        authorities: authorities.collect(),
        mode,
    }
}

impl ListenerSet {
    /// The hosts that it keeps if it does not attach: those that ask for client certificates, or may.
    pub(crate) fn protected_hosts(&self) -> impl Iterator<Item = HeldHost> {
        let mutual = self.listeners.iter().filter(|listener| {
            listener.terminate_mode != TerminateMode::Simple && listener.protocol.is_ok()
        });
        let hosts = mutual.map(|listener| HeldHost {
            port: listener.port,
            hostname: listener.hostname.clone(),
        });
        hosts.chain(self.held_hosts.iter().cloned())
    }
}

/// The Gateway that a ListenerSet names, or may have meant.
fn intended_parent(set: &kinds::ListenerSet) -> Option<ParentReference> {
    let written = Some(written_parent(set)).filter(|parent| !parent.name.is_empty());
    let parent = written.or_else(|| guard::misplaced(&set.defects, &["parentRef"]).pop());
    let parent = guard::corrected_parent(parent.unwrap_or_default());
    (gateway_kind(&parent) == Some(Kind::Gateway)).then_some(parent)
}

fn written_parent(set: &kinds::ListenerSet) -> ParentReference {
    let kinds::ObjectReference {
        group,
        kind,
        namespace,
        name,
    } = set.spec.parent_ref.clone();
    ParentReference {
        group,
        kind,
        namespace,
        name,
        ..ParentReference::default()
    }
}

/// Parses a ListenerSet. Returns `None` if its parent is not a Gateway.
pub(crate) fn parse_set(set: &kinds::ListenerSet) -> Option<ListenerSet> {
    let meta = &set.metadata;
    let parent = intended_parent(set)?;
    let namespace = namespace_of(meta);
    let mut problems = Vec::new();
    let parsed = listener::parse_all(&set.spec.listeners, namespace, &set.defects, &mut problems);
    Some(ListenerSet {
        nameless: parsed.nameless,
        has_mistaken_parent: parent != written_parent(set),
        uid: meta.uid.clone().unwrap_or_default(),
        generation: meta.generation,
        created: created(meta),
        gateway: listener::qualify(parent.namespace.as_deref(), namespace, &parent.name),
        listeners: parsed.listeners,
        held_hosts: parsed.held_hosts,
        problems,
    })
}
