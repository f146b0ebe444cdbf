// SPDX-License-Identifier: Apache-2.0
//! Refuses plaintext, or TLS with fewer checks, to a host for which an object asks for TLS, although another takes precedence or it cannot be applied.

use std::iter;

use kinds::Kind;
use proto::waypoint::{Protocol, Tls, TrafficPolicy};

use super::{DestinationPort, DestinationRule, MergedRules};
use crate::index::routes::backend_tls::{mistaken_tls_policy, policy_of_service, targets_of_host};
use crate::index::state::State;
use crate::index::workloads::binding::parent_service;
use crate::index::workloads::hosts::resolve_host;
use crate::input::route::{ResolveError, is_exported, matching_names};
use crate::object::{NamespacedName, Problem};

impl DestinationPort<'_> {
    /// Refuses plaintext if an object that is not applied asks for TLS.
    ///
    /// A rule with a `workloadSelector` is for clients in its own namespace. It counts if that is the client's namespace
    /// or the host's, because the proxy cannot tell the selected clients from others. It never affects a third namespace.
    pub(super) fn check_plaintext(
        self,
        state: &State,
        subset: Option<&str>,
    ) -> Result<(), ResolveError> {
        let mut ignored = self.competing_rules(state);
        let applied = MergedRules::new(&ignored, subset);
        if let Some(client) = self.waypoint.filter(|waypoint| *waypoint != self.client) {
            ignored.extend(Self { client, ..self }.competing_rules(state));
        }
        if self.waypoint.is_some() {
            ignored.extend(self.rules_for_direct_calls(state));
        } else if state.mesh().parse_hostname(self.host).is_none() && self.is_http(state) {
            self.check_owner_tls(state, self.namespace, subset)?;
        }
        ignored.extend(self.overridden_operator_rules(state));
        ignored.retain(|(_, rule)| !applied.uses_all_of(rule, subset));

        for host in matching_names(self.host) {
            for namespace in [self.client, self.namespace] {
                let own = state.routes.destination_rules.of_host(namespace, &host);
                ignored.extend(own.filter(|(_, rule)| rule.selects_clients));
            }
        }

        let object = ignored
            .into_iter()
            .find(|(_, rule)| rule.forbids_plaintext(self.port, subset))
            .map(|(name, _)| name.key(Kind::DestinationRule))
            .or_else(|| mistaken_tls_policy(state, self.host, self.namespace));
        let Some(object) = object else {
            return Ok(());
        };
        let message = format!(
            "{object} asks for TLS to {}, but cannot be applied",
            self.host
        );
        Err(ResolveError::new(ResolveError::PROTOCOL, message))
    }

    /// Refuses plaintext HTTP from a gateway if `owner`, the namespace of the host or of the route, asks for TLS in a rule
    /// that the gateway does not see, or that loses to one without TLS settings.
    ///
    /// Other traffic passes: the client may have started TLS itself, and a private rule is the usual way to keep an egress
    /// gateway from adding more.
    pub(crate) fn check_owner_tls(
        self,
        state: &State,
        owner: &str,
        subset: Option<&str>,
    ) -> Result<(), ResolveError> {
        if self.client == owner {
            return Ok(());
        }
        let visible = self.competing_rules(state);
        let mut own = DestinationPort {
            client: owner,
            ..self
        }
        .competing_rules(state);
        let exact = state.routes.destination_rules.of_host(owner, self.host);
        own.extend(exact.filter(|(_, rule)| rule.selects_clients));
        let unapplied = own.into_iter().find(|(name, rule)| {
            *name.namespace == *owner
                && visible.iter().all(|(other, _)| other != name)
                && rule.forbids_plaintext(self.port, subset)
        });
        let Some((name, rule)) = unapplied.filter(|_| !self.declines_tls(state)) else {
            return Ok(());
        };

        let cause = match visible.first() {
            _ if owner != self.namespace => {
                "a gateway uses the rules of its own namespace, the host's and the root namespace"
                    .to_owned()
            }
            _ if rule.selects_clients => "it has a workloadSelector".to_owned(),
            Some((winner, _)) if is_exported(&rule.export_to, owner, self.client) => {
                format!("the rule {winner} takes precedence")
            }
            _ => format!("its exportTo does not include {}", self.client),
        };
        let object = name.key(Kind::DestinationRule);
        let message = format!(
            "{object} asks for TLS to {}, but cannot be applied: {cause}",
            self.host
        );
        Err(ResolveError::new(ResolveError::PROTOCOL, message))
    }

    /// Refuses the TLS of a wildcard rule if it leaves out a check of the server that the host's namespace or the operator
    /// asks for. A rule for exactly this host is a decision about it, and applies.
    pub(super) fn check_verification(
        self,
        state: &State,
        policy: &TrafficPolicy,
        subset: Option<&str>,
    ) -> Result<(), ResolveError> {
        let Some(applied) = &policy.tls else {
            return Ok(());
        };
        let winners = self.competing_rules(state);
        let Some((winner, _)) = winners
            .first()
            .filter(|(_, rule)| rule.host.as_deref() != Some(self.host))
        else {
            return Ok(());
        };

        let at_home = DestinationPort {
            client: self.namespace,
            waypoint: None,
            ..self
        };
        let mut overridden = at_home.competing_rules(state);
        overridden.retain(|(name, _)| *name.namespace == *self.namespace);
        overridden.extend(self.overridden_operator_rules(state));
        let stricter = overridden.into_iter().find(|(name, rule)| {
            name.namespace != winner.namespace
                && rule
                    .tls(self.port, subset)
                    .is_some_and(|wanted| omits_a_check(applied, &wanted))
        });
        let Some((name, _)) = stricter else {
            return Ok(());
        };

        let message = format!(
            "{} verifies the certificate of {}, but cannot be applied: the wildcard rule {winner} takes precedence, and checks less",
            name.key(Kind::DestinationRule),
            self.host
        );
        Err(ResolveError::new(ResolveError::PROTOCOL, message))
    }

    /// Whether the rule that applies is for exactly this host, and turns TLS off.
    fn declines_tls(self, state: &State) -> bool {
        let applied = self.competing_rules(state);
        applied.iter().any(|(_, rule)| {
            rule.host.as_deref() == Some(self.host) && rule.declines_tls(self.port)
        })
    }

    /// The root namespace's rules for exactly this host. A rule that only balances load must not remove their TLS.
    fn overridden_operator_rules(self, state: &State) -> Vec<(&NamespacedName, &DestinationRule)> {
        let root = state.root_namespace();
        let rules = state.routes.destination_rules.of_host(root, self.host);
        let visible = rules.filter(|(_, rule)| {
            !rule.selects_clients && is_exported(&rule.export_to, root, self.client)
        });
        visible
            .filter(|_| {
                (self.waypoint.is_some() || self.is_http(state)) && !self.declines_tls(state)
            })
            .collect()
    }

    fn is_http(self, state: &State) -> bool {
        resolve_host(state, self.host, self.namespace).is_some_and(|host| {
            let port = host.ports.iter().find(|port| port.port == self.port);
            matches!(
                port.and_then(|port| port.waypoint_protocol),
                Some(Protocol::Http1 | Protocol::Http2 | Protocol::Grpc | Protocol::Websocket)
            )
        })
    }

    /// If the host has a waypoint: the rules that apply there, and those of the host's own namespace.
    fn rules_for_direct_calls(self, state: &State) -> Vec<(&NamespacedName, &DestinationRule)> {
        let mut rules = Vec::new();
        let parent = targets_of_host(state, self.host, self.namespace)
            .find_map(|key| parent_service(state, &key));

        for waypoint in parent.iter().flat_map(|(_, binding)| binding.gateways()) {
            for client in [&*waypoint.namespace, self.namespace] {
                let direct = DestinationPort {
                    client,
                    waypoint: Some(&waypoint.namespace),
                    is_served: true,
                    ..self
                };
                rules.extend(direct.competing_rules(state));
            }
        }
        rules
    }

    /// Refuses plaintext if an object asks for TLS to an ExternalName Service that leads from `written` to the host. As in
    /// Istio, only the settings of the host itself apply.
    pub(crate) fn check_aliases(self, state: &State, written: &str) -> Result<(), ResolveError> {
        let chain = iter::once(written).chain(
            state
                .workloads
                .services
                .alias_targets(written)
                .map(|host| &**host),
        );
        for alias in chain.take_while(|alias| *alias != self.host) {
            let Some(service) = state.mesh().parse_hostname(alias) else {
                continue;
            };

            let rules = DestinationPort {
                host: alias,
                namespace: &service.namespace,
                ..self
            }
            .competing_rules(state);
            let rule = rules.iter().find(|(_, rule)| {
                rule.host.as_deref() == Some(alias) && rule.forbids_plaintext(self.port, None)
            });
            if let Some(object) = rule
                .map(|(name, _)| name.key(Kind::DestinationRule))
                .or_else(|| policy_of_service(state, &service))
            {
                let message = format!(
                    "{object} asks for TLS to the ExternalName Service {service}, but must name its target {}",
                    self.host
                );
                return Err(ResolveError::new(ResolveError::PROTOCOL, message));
            }
        }
        Ok(())
    }
}

fn omits_a_check(applied: &Tls, wanted: &Tls) -> bool {
    let has_names = |tls: &Tls| !tls.subject_alt_names.is_empty();
    let has_roots = |tls: &Tls| !tls.authorities.is_empty() || !tls.given_authorities.is_empty();
    !wanted.insecure_skip_verify
        && (applied.insecure_skip_verify
            || (has_names(wanted) && !has_names(applied))
            || (has_roots(wanted) && !has_roots(applied)))
}

/// TLS for a port that the host does not have. As in Istio it has no effect, and the usual cause is a `targetPort`.
pub(super) fn missing_tls_port(
    state: &State,
    name: &NamespacedName,
    rule: &DestinationRule,
) -> Option<Problem> {
    let host = rule.host.as_deref().filter(|host| !host.starts_with('*'))?;
    let ports = resolve_host(state, host, &name.namespace)?.ports;
    let missing = rule
        .tls_ports()
        .find(|number| ports.iter().all(|port| port.port != *number))?;
    let reason = format!(
        "{host} has no port {missing}, so these TLS settings have no effect: name the service's port, not its targetPort"
    );
    Some(Problem::new("spec.trafficPolicy.portLevelSettings", reason))
}

/// Where Istio's choice of a rule leaves traffic without the TLS that a rule for an entry's host asks for.
pub(super) fn unused_tls(
    state: &State,
    name: &NamespacedName,
    rule: &DestinationRule,
) -> Option<Problem> {
    let host = rule
        .host
        .as_deref()
        .filter(|host| !host.starts_with('*') && state.mesh().parse_hostname(host).is_none())?;
    let mut wildcards = matching_names(host).skip(1);
    let reason = match resolve_host(state, host, &name.namespace) {
        None if rule.forbids_any_plaintext() => {
            let wildcard = wildcards
                .find(|wildcard| resolve_host(state, wildcard, &name.namespace).is_some())?;
            format!(
                "only the ServiceEntry for {wildcard} has this host, and does not get this rule's TLS: add an entry for {host}"
            )
        }
        None => return None,
        Some(entry) if rule.forbids_any_plaintext() => {
            let (_, binding) = targets_of_host(state, host, entry.namespace)
                .find_map(|key| parent_service(state, &key))?;
            let waypoint = binding.gateways().next()?;
            if [
                &*waypoint.namespace,
                entry.namespace,
                state.root_namespace(),
            ]
            .contains(&&*name.namespace)
            {
                return None;
            }
            format!(
                "the waypoint {waypoint} uses this rule's TLS only for the routes of this namespace: move it to {}, or ztunnel refuses the ports that have no such route",
                entry.namespace
            )
        }
        Some(entry) => {
            let mut wider = wildcards.flat_map(|wildcard| {
                state
                    .routes
                    .destination_rules
                    .of_host(&name.namespace, &wildcard)
            });
            let (wider, _) = wider.find(|(_, wider)| {
                entry.ports.iter().any(|port| {
                    wider.forbids_plaintext(port.port, None) && !rule.declines_tls(port.port)
                })
            })?;
            format!(
                "this rule replaces {wider}, so {host} gets no TLS: repeat its tls here, or set tls.mode to DISABLE"
            )
        }
    };
    Some(Problem::new("spec.host", reason))
}
