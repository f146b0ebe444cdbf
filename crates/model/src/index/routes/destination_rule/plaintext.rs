// SPDX-License-Identifier: Apache-2.0
//! Refuses plaintext to a host for which an object asks for TLS, although another takes precedence or it cannot be applied.

use std::iter;

use kinds::Kind;
use proto::waypoint::Protocol;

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
        } else {
            ignored.extend(self.unexported_origination(state));
        }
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

    /// The rules that a ServiceEntry's namespace has for one of its HTTP ports, and does not export to a gateway. On other
    /// ports the client may have started TLS itself, and a private rule is the usual way to keep an egress gateway from adding more.
    fn unexported_origination(self, state: &State) -> Vec<(&NamespacedName, &DestinationRule)> {
        if self.client == self.namespace || state.mesh().parse_hostname(self.host).is_some() {
            return Vec::new();
        }
        let is_http = resolve_host(state, self.host, self.namespace).is_some_and(|host| {
            let port = host.ports.iter().find(|port| port.port == self.port);
            matches!(
                port.and_then(|port| port.waypoint_protocol),
                Some(Protocol::Http1 | Protocol::Http2 | Protocol::Grpc | Protocol::Websocket)
            )
        });

        let own = state
            .routes
            .destination_rules
            .of_host(self.namespace, self.host);
        own.filter(|(_, rule)| {
            is_http && !is_exported(&rule.export_to, self.namespace, self.client)
        })
        .collect()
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
