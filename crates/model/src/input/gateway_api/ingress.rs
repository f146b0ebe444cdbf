// SPDX-License-Identifier: Apache-2.0
//! Model of a Gateway as an ingress gateway, and of a ListenerSet.

use std::collections::BTreeMap;

use kinds::Kind;
use proto::waypoint::client_validation::Mode;

use super::gateway::AllowedNamespaces;
use super::listener::{self, CoreReference, Listener};
use super::names;
use crate::object::{NamespacedName, Problem, created, namespace_of};

/// The fields of a Gateway that apply if its class is an ingress class.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Ingress {
    pub uid: String,
    pub generation: Option<i64>,
    pub class: String,
    /// The service account of its pods.
    pub service_account: String,
    pub listeners: Vec<Listener>,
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
    pub listeners: Vec<Listener>,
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
    let default_validation = validation(&frontend.default, "default");
    let per_port = frontend.per_port.iter().enumerate();
    let port_validation = per_port
        .map(|(position, spec)| {
            let at = format!("perPort[{position}].tls");
            (spec.port, validation(&spec.tls, &at))
        })
        .collect();
    let backend = tls.backend.and_then(|tls| tls.client_certificate_ref);
    let allowed = spec.allowed_listeners.as_ref();
    Ingress {
        uid: meta.uid.clone().unwrap_or_default(),
        generation: meta.generation,
        class: spec.gateway_class_name.clone(),
        service_account: names::service_account(gateway),
        listeners: listener::parse_all(&spec.listeners, namespace, &mut problems),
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

/// Parses a ListenerSet. Returns `None` if its parent is not a Gateway.
pub(crate) fn parse_set(set: &kinds::ListenerSet) -> Option<ListenerSet> {
    let (meta, parent) = (&set.metadata, &set.spec.parent_ref);
    let group = parent.group.as_deref().unwrap_or(Kind::Gateway.group());
    let kind = parent.kind.as_deref().unwrap_or(Kind::Gateway.name());
    let namespace = namespace_of(meta);
    let mut problems = Vec::new();
    (group == Kind::Gateway.group() && kind == Kind::Gateway.name()).then(|| ListenerSet {
        uid: meta.uid.clone().unwrap_or_default(),
        generation: meta.generation,
        created: created(meta),
        gateway: listener::qualify(parent.namespace.as_deref(), namespace, &parent.name),
        listeners: listener::parse_all(&set.spec.listeners, namespace, &mut problems),
        problems,
    })
}
