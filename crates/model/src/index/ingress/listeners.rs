// SPDX-License-Identifier: Apache-2.0
//! Resolves the listeners of an ingress Gateway and its ListenerSets: conflicts, certificates and conditions.

use std::collections::BTreeMap;

use kinds::Kind;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind as Protocol;

use super::references::{Referenced, Referrer, resolve_authorities, resolve_certificate};
use crate::index::state::State;
use crate::input::gateway_api::gateway::{AllowedNamespaces, SameNamespace};
use crate::input::gateway_api::ingress::{Ingress, Validation};
use crate::input::gateway_api::listener::{Claim, Claims, Listener, Refusal};
use crate::input::gateway_api::report::{
    ACCEPTED, CONFLICTED, PROGRAMMED, RESOLVED_REFS, holds, unless,
};
use crate::object::NamespacedName;
use crate::status::{Condition, Verdict, condition, summarize};

const LISTENERS_NOT_VALID: &str = "ListenersNotValid";
/// Names no GatewaySecret, so that TLS connections to backends fail.
const UNRESOLVED_CERTIFICATE: &str = "unresolved";

/// An ingress Gateway with its ListenerSets and references resolved.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ResolvedGateway {
    pub(crate) message: wire::Gateway,
    pub(crate) status: ObjectStatus,
    /// The status of each ListenerSet that names the Gateway as its parent.
    pub(crate) sets: BTreeMap<NamespacedName, ObjectStatus>,
    pub(crate) referenced: Referenced,
}

/// The conditions of a Gateway or ListenerSet, and those of each of its listeners.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct ObjectStatus {
    pub(crate) conditions: Vec<Condition>,
    /// Empty for a ListenerSet that may not attach.
    pub(crate) listeners: Vec<Vec<Condition>>,
}

/// The object that declares a listener.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub(crate) kind: Kind,
    pub(crate) name: &'a NamespacedName,
}

impl Owner<'_> {
    /// A name for one of its listeners that is unique within the gateway.
    pub(crate) fn listener_name(self, listener: &Listener) -> String {
        match self.kind {
            Kind::ListenerSet => format!("{}/{}", self.name, listener.name),
            _ => listener.name.clone(),
        }
    }

    fn referrer(&self) -> Referrer<'_> {
        Referrer {
            kind: self.kind,
            namespace: &self.name.namespace,
        }
    }
}

/// Whether `allowed`, a field of `owner`, admits the objects of a namespace.
pub(crate) fn admits(
    state: &State,
    allowed: &AllowedNamespaces,
    owner: &NamespacedName,
    namespace: &str,
) -> bool {
    let same = if *owner.namespace == *namespace {
        SameNamespace::Yes
    } else {
        SameNamespace::No
    };
    allowed.allows(same, &state.workloads.namespaces.labels(namespace))
}

pub(crate) fn resolve_gateway(
    state: &State,
    name: &NamespacedName,
    spec: &Ingress,
) -> ResolvedGateway {
    let mut builder = Builder {
        state,
        gateway: Owner {
            kind: Kind::Gateway,
            name,
        },
        spec,
        claims: Claims::default(),
        resolved: ResolvedGateway::default(),
    };
    builder.add_gateway();
    builder.add_listener_sets();
    builder.resolved
}

/// Adds listeners to a gateway in their order of precedence.
struct Builder<'a> {
    state: &'a State,
    gateway: Owner<'a>,
    spec: &'a Ingress,
    claims: Claims,
    resolved: ResolvedGateway,
}

impl Builder<'_> {
    fn add_gateway(&mut self) {
        let specs = &self.spec.listeners;
        let listeners = self.add_listeners(self.gateway, specs);
        let unresolved = failing(specs, &listeners, RESOLVED_REFS)
            .map(|message| Refusal::new("ListenersNotResolved", message));
        let unresolved = self.add_backend_certificate().err().or(unresolved);
        let mut conditions = vec![
            accepted(specs, &listeners, ACCEPTED),
            unless(RESOLVED_REFS, unresolved.as_ref()),
        ];

        if self.spec.has_insecure_fallback() {
            conditions.push(condition(
                "InsecureFrontendValidationMode",
                Verdict::True,
                "ConfigurationChanged",
                "AllowInsecureFallback admits clients without a valid certificate",
            ));
        }
        self.resolved.status = ObjectStatus {
            conditions,
            listeners,
        };
    }

    fn add_backend_certificate(&mut self) -> Result<(), Refusal> {
        let Some(reference) = &self.spec.backend_certificate else {
            return Ok(());
        };
        let name = resolve_certificate(
            self.state,
            self.gateway.referrer(),
            reference,
            "InvalidClientCertificateRef",
            &mut self.resolved.referenced,
        );
        self.resolved.message.backend_certificate =
            name.as_deref().unwrap_or(UNRESOLVED_CERTIFICATE).to_owned();
        name.map(drop)
    }

    fn add_listener_sets(&mut self) {
        let state = self.state;
        let gateway = self.gateway.name;
        let mut sets: Vec<_> = state.ingress.gateways.sets_of(gateway).collect();
        sets.sort_by_cached_key(|(name, set)| (set.created, name.to_string()));

        for (name, set) in sets {
            let allowed = self.spec.set_namespaces.as_ref();
            let mut listeners = Vec::new();
            let accepted = if !allowed
                .is_some_and(|allowed| admits(state, allowed, gateway, &name.namespace))
            {
                let message =
                    format!("the allowedListeners of Gateway {gateway} exclude this namespace");
                condition(ACCEPTED, Verdict::False, "NotAllowed", message)
            } else if !holds(&self.resolved.status.conditions, ACCEPTED) {
                let message = format!("Gateway {gateway} is not accepted");
                condition(ACCEPTED, Verdict::False, "ParentNotAccepted", message)
            } else {
                let kind = Kind::ListenerSet;
                listeners = self.add_listeners(Owner { kind, name }, &set.listeners);
                accepted(&set.listeners, &listeners, PROGRAMMED)
            };

            let programmed = match accepted.verdict {
                Verdict::True => unless(PROGRAMMED, None),
                Verdict::False | Verdict::Unknown => Condition {
                    kind: PROGRAMMED,
                    ..accepted.clone()
                },
            };
            let status = ObjectStatus {
                conditions: vec![accepted, programmed],
                listeners,
            };
            self.resolved.sets.insert(name.clone(), status);
        }
    }

    /// Adds the listeners of one object, and returns the conditions of each.
    fn add_listeners(&mut self, owner: Owner<'_>, listeners: &[Listener]) -> Vec<Vec<Condition>> {
        let claims = listeners.iter().map(|listener| {
            Some(Claim {
                port: listener.port,
                hostname: &listener.hostname,
                protocol: *listener.protocol.as_ref().ok()?,
            })
        });
        let conflicts = self.claims.add(&claims.collect::<Vec<_>>());
        let listeners = listeners.iter().zip(conflicts);
        listeners
            .map(|(listener, conflict)| self.add_listener(owner, listener, conflict))
            .collect()
    }

    /// A listener without a usable certificate or CA is still sent, so that no broader listener gets its clients.
    fn add_listener(
        &mut self,
        owner: Owner<'_>,
        listener: &Listener,
        conflict: Option<Refusal>,
    ) -> Vec<Condition> {
        let mut unresolved = Vec::new();
        let mut refused = listener.protocol.clone().err().or(conflict.clone());
        let mut incomplete = None;

        if let (Ok(protocol), None) = (&listener.protocol, &refused) {
            let terminates = matches!(protocol, Protocol::Https | Protocol::TlsTerminate);
            let mut tls = terminates.then(wire::ServerTls::default);
            if let Some(tls) = &mut tls {
                tls.certificates = self.certificates(owner, listener, &mut unresolved);
                incomplete = tls.certificates.is_empty().then_some("valid certificate");
                let validation = self.spec.validation(listener.port);
                if let Some(validation) = validation.filter(|_| *protocol == Protocol::Https) {
                    let validation = self.client_validation(validation, &mut unresolved);
                    refused = validation.authorities.is_empty().then(|| {
                        let message = "no CA certificate is valid, so all clients are refused";
                        Refusal::new("NoValidCACertificate", message)
                    });
                    tls.client_validation = Some(validation);
                }
            }

            self.resolved.message.listeners.push(wire::Listener {
                name: owner.listener_name(listener),
                port: listener.port.into(),
                kind: (*protocol).into(),
                hostname: listener.hostname.clone(),
                tls,
                ..wire::Listener::default()
            });
        }

        if !listener.invalid_kinds.is_empty() {
            let kinds = summarize(&listener.invalid_kinds);
            let message = format!("the protocol does not support the route kind {kinds}");
            unresolved.push(Refusal::new("InvalidRouteKinds", message));
            incomplete = incomplete.or(listener.kinds.is_empty().then_some("valid route kind"));
        }

        let invalid = |message: String| Refusal::new("Invalid", message);
        let unprogrammed = conflict
            .clone()
            .or(refused.clone().map(|refusal| invalid(refusal.message)))
            .or(incomplete.map(|what| invalid(format!("the listener has no {what}"))));
        let messages: Vec<_> = unresolved.iter().map(|refusal| &refusal.message).collect();
        let unresolved = unresolved
            .first()
            .map(|first| Refusal::new(first.reason, summarize(&messages)));
        vec![
            unless(ACCEPTED, refused.as_ref()),
            unless(PROGRAMMED, unprogrammed.as_ref()),
            unless(RESOLVED_REFS, unresolved.as_ref()),
            match conflict {
                Some(conflict) => {
                    condition(CONFLICTED, Verdict::True, conflict.reason, conflict.message)
                }
                None => condition(CONFLICTED, Verdict::False, "NoConflicts", ""),
            },
        ]
    }

    fn certificates(
        &mut self,
        owner: Owner<'_>,
        listener: &Listener,
        unresolved: &mut Vec<Refusal>,
    ) -> Vec<String> {
        const REASON: &str = "InvalidCertificateRef";
        if listener.certificates.is_empty() {
            unresolved.push(Refusal::new(REASON, "tls.certificateRefs is empty"));
        }
        let from = owner.referrer();
        let referenced = &mut self.resolved.referenced;
        let mut names = Vec::new();
        for reference in &listener.certificates {
            match resolve_certificate(self.state, from, reference, REASON, referenced) {
                Ok(name) => names.push(name),
                Err(refusal) => unresolved.push(refusal),
            }
        }
        names
    }

    fn client_validation(
        &mut self,
        validation: &Validation,
        unresolved: &mut Vec<Refusal>,
    ) -> wire::ClientValidation {
        let from = self.gateway.referrer();
        let referenced = &mut self.resolved.referenced;
        let mut message = wire::ClientValidation::default();
        for reference in &validation.authorities {
            match resolve_authorities(self.state, from, reference, referenced) {
                Ok(pem) => {
                    message.authorities.extend([pem, "\n"]);
                    // Without any CA the mode stays `Required`, which refuses all clients.
                    message.set_mode(validation.mode);
                }
                Err(refusal) => unresolved.push(refusal),
            }
        }
        message
    }
}

/// The `Accepted` condition of an object: true if the condition `required` holds for any of its listeners.
fn accepted(specs: &[Listener], listeners: &[Vec<Condition>], required: &str) -> Condition {
    let any_valid = listeners.iter().any(|listener| holds(listener, required));
    match (any_valid, failing(specs, listeners, required)) {
        (true, None) => unless(ACCEPTED, None),
        (true, Some(message)) => condition(ACCEPTED, Verdict::True, LISTENERS_NOT_VALID, message),
        (false, message) => {
            let message = message.unwrap_or_else(|| "it has no listener".to_owned());
            condition(ACCEPTED, Verdict::False, LISTENERS_NOT_VALID, message)
        }
    }
}

/// Names the listeners whose condition of this type is false, if there are any.
fn failing(specs: &[Listener], listeners: &[Vec<Condition>], kind: &str) -> Option<String> {
    let listeners = specs.iter().zip(listeners);
    let failing = listeners.filter(|(_, conditions)| !holds(conditions, kind));
    let names: Vec<_> = failing.map(|(spec, _)| &spec.name).collect();
    (!names.is_empty()).then(|| format!("{kind} is false for listener {}", summarize(&names)))
}
