// SPDX-License-Identifier: Apache-2.0
//! Resolves the listeners of an ingress Gateway and its ListenerSets: conflicts, certificates and conditions.

use std::collections::{BTreeMap, BTreeSet};

use kinds::Kind;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind as Protocol;

use super::listener_tls::{Frontend, ListenerTls};
use super::port_limit::PortLimit;
use super::references::{Referenced, resolve_certificate};
use crate::index::budget::{self, Charges, Item};
use crate::index::consent::{Referrer, admits};
use crate::index::state::State;
use crate::input::gateway_api::claims::Claims;
use crate::input::gateway_api::ingress::Ingress;
use crate::input::gateway_api::listener::{Listener, Refusal};
use crate::input::gateway_api::report::{
    ACCEPTED, CONFLICTED, PENDING, PROGRAMMED, RESOLVED_REFS, holds, unless,
};
use crate::input::held_host::{HeldHost, UnknownHosts};
use crate::object::NamespacedName;
use crate::status::{Condition, Verdict, condition, summarize};

/// What a listener counts in a budget, besides its certificates. The proxy has a socket or a TLS configuration for it.
pub(super) const LISTENER_BYTES: usize = 1 << 10;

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
    /// The hosts of the listeners that are not served.
    pub(crate) held_hosts: BTreeSet<HeldHost>,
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

pub(crate) fn resolve_gateway(
    state: &State,
    name: &NamespacedName,
    spec: &Ingress,
    charges: &mut Charges,
) -> ResolvedGateway {
    let mut builder = Builder {
        state,
        gateway: Owner {
            kind: Kind::Gateway,
            name,
        },
        spec,
        charges,
        claims: Claims::default(),
        ports: PortLimit::default(),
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
    charges: &'a mut Charges,
    claims: Claims,
    ports: PortLimit,
    resolved: ResolvedGateway,
}

/// The listeners of a Gateway or a ListenerSet.
struct Declared<'a> {
    owner: Owner<'a>,
    created: i64,
    listeners: &'a [Listener],
    held_hosts: &'a [HeldHost],
}

/// A listener with what was found out about it.
struct Candidate<'a> {
    listener: &'a Listener,
    conflict: Option<Refusal>,
    /// Set if it is served and terminates TLS.
    tls: Option<ListenerTls<'a>>,
}

impl<'a> Builder<'a> {
    fn add_gateway(&mut self) {
        let specs = &self.spec.listeners;
        let listeners = self.add_listeners(&Declared {
            owner: self.gateway,
            created: self.spec.created,
            listeners: specs,
            held_hosts: &self.spec.held_hosts,
        });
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
        let certificate = resolve_certificate(
            self.state,
            self.gateway.referrer(),
            reference,
            "InvalidClientCertificateRef",
            &mut self.resolved.referenced,
        );
        self.resolved.message.backend_certificate = certificate.secret.map_or_else(
            || UNRESOLVED_CERTIFICATE.to_owned(),
            |name| name.to_string(),
        );
        certificate.refusal.map_or(Ok(()), Err)
    }

    fn add_listener_sets(&mut self) {
        let state = self.state;
        let gateway = self.gateway.name;
        let mut sets: Vec<_> = state.ingress.gateways.sets_of(gateway).collect();
        sets.sort_by_cached_key(|(name, set)| (set.created, name.to_string()));

        let mut nameless = UnknownHosts::default();
        for (name, set) in sets {
            if name.namespace == gateway.namespace {
                nameless.merge(&set.nameless);
            }
            let allowed = self.spec.set_namespaces.as_ref();
            let mut listeners = Vec::new();
            let is_allowed =
                allowed.is_some_and(|allowed| admits(state, allowed, gateway, &name.namespace));
            let accepted = if !is_allowed {
                let message =
                    format!("the allowedListeners of Gateway {gateway} exclude this namespace");
                condition(ACCEPTED, Verdict::False, "NotAllowed", message)
            } else if set.has_mistaken_parent {
                let message = format!("spec.parentRef: is no valid reference to Gateway {gateway}");
                condition(ACCEPTED, Verdict::False, "Invalid", message)
            } else if !holds(&self.resolved.status.conditions, ACCEPTED) {
                let message = format!("Gateway {gateway} is not accepted");
                condition(ACCEPTED, Verdict::False, "ParentNotAccepted", message)
            } else {
                let kind = Kind::ListenerSet;
                listeners = self.add_listeners(&Declared {
                    owner: Owner { kind, name },
                    created: set.created.unwrap_or_default(),
                    listeners: &set.listeners,
                    held_hosts: &set.held_hosts,
                });
                accepted(&set.listeners, &listeners, PROGRAMMED)
            };

            // Without consent, another namespace could close the hosts of a wildcard in this way.
            if listeners.is_empty() && (is_allowed || name.namespace == gateway.namespace) {
                self.resolved.held_hosts.extend(set.protected_hosts());
            }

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

        // Without a certificate, a listener refuses all clients.
        for listener in &mut self.resolved.message.listeners {
            let port = u16::try_from(listener.port).unwrap_or_default();
            if listener.tls.is_some() && nameless.may_be_served_by(port, &listener.hostname) {
                listener.tls = Some(wire::ServerTls::default());
            }
        }
    }

    /// Adds the listeners of one object, and returns the conditions of each.
    fn add_listeners(&mut self, declared: &Declared<'a>) -> Vec<Vec<Condition>> {
        let owner = declared.owner;
        let ports = declared.listeners.iter().map(|listener| listener.port);
        let ports = ports.chain(declared.held_hosts.iter().map(|held| held.port));
        if let Err(error) = self
            .ports
            .admit(self.state, self.gateway.name, owner.name, ports)
        {
            return self.refuse_ports(
                declared,
                &Refusal::new("PortUnavailable", error.to_string()),
            );
        }

        let conflicts = self.claims.add(declared.listeners, declared.held_hosts);
        let mut candidates = Vec::new();
        for (listener, conflict) in declared.listeners.iter().zip(conflicts) {
            let tls = conflict
                .is_none()
                .then(|| self.resolve_tls(owner, listener))
                .flatten();
            candidates.push(Candidate {
                listener,
                conflict,
                tls,
            });
        }

        let certificates = candidates
            .iter()
            .filter_map(|candidate| candidate.tls.as_ref());
        let bytes = candidates.len() * LISTENER_BYTES
            + certificates.map(|tls| tls.bytes(self.state)).sum::<usize>();
        let item = Item::new(
            owner.name.key(owner.kind),
            declared.created,
            "to any listener".to_owned(),
        );
        let over_budget = (!self.charges.admit(self.state, item, bytes)).then(|| {
            Refusal::new(
                budget::REASON,
                budget::exceeded(self.state, &owner.name.namespace),
            )
        });

        self.resolved
            .held_hosts
            .extend(declared.held_hosts.iter().cloned());
        let candidates = candidates.into_iter();
        candidates
            .map(|candidate| self.add_listener(owner, candidate, over_budget.as_ref()))
            .collect()
    }

    /// Refuses an object with too many ports. It keeps its hostnames, but no port, which would block other namespaces.
    fn refuse_ports(&mut self, declared: &Declared<'a>, refusal: &Refusal) -> Vec<Vec<Condition>> {
        let listeners = declared.listeners.iter();
        let hosts = listeners.clone().map(|listener| HeldHost {
            port: listener.port,
            hostname: listener.hostname.clone(),
        });
        let mut hosts: Vec<_> = hosts.chain(declared.held_hosts.iter().cloned()).collect();
        hosts.retain(|held| !held.hostname.is_empty());
        self.claims.add(&[], &hosts);

        let earlier = std::mem::take(&mut self.resolved.held_hosts);
        let refuse = |listener| {
            self.add_listener(
                declared.owner,
                Candidate {
                    listener,
                    conflict: None,
                    tls: None,
                },
                Some(refusal),
            )
        };
        let conditions = listeners.map(refuse).collect();
        self.resolved.held_hosts = earlier;
        self.resolved.held_hosts.extend(hosts);
        conditions
    }

    fn resolve_tls(&mut self, owner: Owner<'_>, listener: &Listener) -> Option<ListenerTls<'a>> {
        let validation = match listener.protocol {
            Ok(Protocol::Https) => self.spec.validation(listener.port),
            Ok(Protocol::TlsTerminate) => None,
            _ => return None,
        };
        let frontend = validation.map(|validation| Frontend {
            gateway: self.gateway.referrer(),
            validation,
        });
        let referenced = &mut self.resolved.referenced;
        Some(ListenerTls::resolve(
            self.state,
            owner.referrer(),
            listener,
            frontend,
            referenced,
        ))
    }

    /// A listener without a usable certificate or CA is still sent, so that no broader listener gets its clients.
    fn add_listener(
        &mut self,
        owner: Owner<'_>,
        candidate: Candidate<'_>,
        over_budget: Option<&Refusal>,
    ) -> Vec<Condition> {
        let Candidate {
            listener,
            conflict,
            tls,
        } = candidate;
        let mut refused = listener
            .protocol
            .clone()
            .err()
            .or(conflict.clone())
            .or(over_budget.cloned());

        match (&listener.protocol, &refused) {
            (Ok(protocol), None) => self.resolved.message.listeners.push(wire::Listener {
                name: owner.listener_name(listener),
                port: listener.port.into(),
                kind: (*protocol).into(),
                hostname: listener.hostname.clone(),
                tls: tls.as_ref().map(ListenerTls::message),
                ..wire::Listener::default()
            }),
            // No other listener could get its datagrams.
            (Ok(Protocol::Udp), Some(_)) => {}
            (Ok(_), Some(_)) => {
                self.resolved.held_hosts.insert(HeldHost {
                    port: listener.port,
                    hostname: listener.hostname.clone(),
                });
            }
            // The parser has held its host.
            (Err(_), _) => {}
        }

        let mut unresolved = Vec::new();
        let mut incomplete = None;
        if let Some(tls) = tls {
            if tls.lacks_authorities() {
                let message = "no CA certificate is valid, so all clients are refused";
                refused = refused.or(Some(Refusal::new("NoValidCACertificate", message)));
            }
            incomplete = (!tls.has_certificate()).then_some("valid certificate");
            unresolved = tls.unresolved;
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
            .or(incomplete.map(|what| {
                let pending = unresolved.iter().find(|refusal| refusal.reason == PENDING);
                let pending = pending.cloned();
                pending.unwrap_or_else(|| invalid(format!("the listener has no {what}")))
            }));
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
