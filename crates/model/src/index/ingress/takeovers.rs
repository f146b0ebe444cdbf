// SPDX-License-Identifier: Apache-2.0
//! Finds the hosts that one tenant of a shared gateway takes from another namespace.

use std::collections::HashMap;

use kinds::Kind;
use proto::waypoint as wire;

use super::host_owners::{Claimant, is_trusted};
use super::istio_routes::bound_rules;
use super::listeners::Owner;
use super::workload::GatewayWorkload;
use crate::index::findings::Findings;
use crate::index::findings::takeovers::{Party, Takeover};
use crate::index::state::State;
use crate::input::route::matching_names;
use crate::object::NamespacedName;

/// A ListenerSet's listener gets the requests for its hostname, and so hides the routes at wider listeners.
pub(super) fn check_listener_sets(
    state: &State,
    gateway: &NamespacedName,
    findings: &mut Findings,
) {
    let mut of_sets = HashMap::new();
    for (name, set) in state.ingress.gateways.sets_of(gateway) {
        let owner = Owner {
            kind: Kind::ListenerSet,
            name,
        };
        for (position, listener) in set.listeners.iter().enumerate() {
            of_sets.insert(owner.listener_name(listener), (name, position));
        }
    }
    if of_sets.is_empty() {
        return;
    }

    let served = state.ingress.gateways.served_listeners(gateway);
    let by_host: HashMap<(u32, &str), &wire::Listener> = served
        .iter()
        .map(|listener| ((listener.port, &*listener.hostname), listener))
        .collect();
    let routes = &state.ingress.routes;

    for listener in served {
        for id in routes.at_listener(gateway, &listener.name) {
            let attachment = routes.attachments().get(id);
            let hosts = attachment
                .into_iter()
                .flat_map(|found| &found.hostnames)
                .flatten();
            for host in hosts {
                let narrowest = matching_names(host)
                    .find_map(|name| by_host.get(&(listener.port, &*name)).copied());
                let is_wider = listener.hostname.is_empty()
                    || matching_names(host).any(|name| name == listener.hostname);
                if is_wider
                    && let Some(narrowest) = narrowest
                    && let Some(&(set, position)) = of_sets.get(&narrowest.name)
                    && set.namespace != id.name.namespace
                    && !is_trusted(state, gateway, &set.namespace)
                    && routes
                        .at_listener(gateway, &narrowest.name)
                        .all(|other| other != id)
                {
                    let takeover = Takeover {
                        what: format_args!(
                            "the host {host} on port {} of {gateway}",
                            listener.port
                        ),
                        winner: Party::new(
                            set,
                            Kind::ListenerSet,
                            format!("spec.listeners[{position}].hostname"),
                        ),
                        loser: Party::new(&id.name, id.kind, "spec.hostnames"),
                    };
                    takeover.report(findings);
                }
            }
        }
    }
}

/// The first Istio Gateway with a host keeps it from later Gateways, and from the VirtualServices that it does not admit.
pub(super) fn check_istio_gateways(
    state: &State,
    gateway: &NamespacedName,
    workload: &GatewayWorkload,
    findings: &mut Findings,
) {
    let listeners = &workload.listeners;
    let mut report = |host: &str, port: u16, winner: &NamespacedName, loser| {
        if is_trusted(state, gateway, &winner.namespace) {
            return;
        }
        let winner = if listeners.objects.contains_key(winner) {
            Party::new(winner, Kind::IstioGateway, "spec.servers")
        } else {
            Party::new(winner, Kind::Ingress, "spec.rules")
        };
        let what = match host {
            "" => format!("port {port} of {gateway}"),
            host => format!("the host {host} on port {port} of {gateway}"),
        };
        Takeover {
            what,
            winner,
            loser,
        }
        .report(findings);
    };

    for (name, servers) in &listeners.objects {
        for server in servers {
            for lost in &server.lost_hosts {
                let loser = Party::new(
                    name,
                    Kind::IstioGateway,
                    format!("spec.servers[{}]", server.index),
                );
                report(&lost.host, lost.port, &lost.to, loser);
            }
        }
    }

    let services = &state.routes.virtual_services;
    for (port, host) in listeners.owners.claimed() {
        for id in services.with_gateway_host(host) {
            let bound = services
                .get(id)
                .and_then(bound_rules)
                .into_iter()
                .flat_map(|rules| &rules.gateways);
            let servers = bound
                .filter_map(|object| listeners.objects.get(object))
                .flatten();
            let mut served = servers.flat_map(|server| listeners.of(server));
            let would_serve = |listener: &wire::Listener| {
                listener.target_port == u32::from(port)
                    && (listener.hostname.is_empty()
                        || matching_names(host).any(|name| name == listener.hostname))
            };
            if served.any(would_serve)
                && let Some(winner) =
                    listeners
                        .owners
                        .refusing(port, host, &Claimant::new(state, gateway, &id.name))
            {
                report(
                    host,
                    port,
                    winner,
                    Party::new(&id.name, id.kind, "spec.hosts"),
                );
            }
        }
    }
}
