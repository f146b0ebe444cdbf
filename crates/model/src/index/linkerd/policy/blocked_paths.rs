// SPDX-License-Identifier: Apache-2.0
//! Reports the paths on which a pod denies even authorized callers, because its own waypoint is not on them.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use kinds::{Kind, ObjectKey};
use linkerd_policy::Source;

use super::{pod_policies, policy_resources};
use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::index::linkerd::workload::is_enrolled;
use crate::index::routes::hops::{WaypointHop, waypoint_hops};
use crate::index::state::State;
use crate::index::workloads::binding::bind_workload;
use crate::index::workloads::pod::services_of_pod;
use crate::input::waypoint::WaypointChoice;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::linkerd_policy::PortPolicy;

/// The policies of the meshed pods behind each Service, with the Service's port that they cover.
type Protected<'s> = BTreeMap<&'s NamespacedName, BTreeMap<(u32, String), PortPolicy>>;

pub(super) fn check(state: &State, findings: &mut Findings) {
    let mut protected = Protected::new();
    let mut found = BTreeSet::new();
    let mut seen = HashSet::new();
    for (name, workload) in state.linkerd.policies.pods.iter() {
        let Some(pod) = state.workloads.pods.get(name) else {
            continue;
        };
        if pod.sidecar().is_none()
            && !is_enrolled(state, state.workloads.namespaces.get(&name.namespace), pod)
        {
            continue;
        }

        // One replica stands for all. The pod of a template references no shared policies, so they are derived here.
        if !seen.insert((&name.namespace, workload)) {
            continue;
        }
        let policies = pod_policies(state, name, pod).policies;
        if policies.is_empty() {
            continue;
        }

        let own_waypoint = bind_workload(state, &WaypointChoice::parse(&pod.labels), name);
        for backed in services_of_pod(state, name, pod) {
            let is_direct = backed.service.is_headless && own_waypoint.gateways().next().is_none();
            for port in &backed.ports {
                let target = u16::try_from(port.target_port).unwrap_or_default();
                let Some(policy) = policies.iter().find(|policy| policy.ports.contains(target))
                else {
                    continue;
                };

                protected
                    .entry(backed.name)
                    .or_default()
                    .insert((port.service_port, policy.name()), policy.clone());
                if is_direct {
                    found.extend(headless_finding(backed.name, policy));
                }
            }
        }
    }

    if !protected.is_empty() {
        check_backends(state, &protected, &mut found);
    }
    for (object, problem) in found {
        add_finding(findings, Code::RuleTooBroad, object, problem);
    }
}

fn headless_finding(service: &NamespacedName, policy: &PortPolicy) -> Option<(ObjectKey, Problem)> {
    let (Source::Server(server), true) = (&policy.source, policy.has_routes) else {
        return None;
    };
    let reason = format!(
        "has routes, but the callers of the headless Service {} use no waypoint, so ambient pods deny them; \
         keep the pods' sidecars until these callers have moved and the pods have a waypoint for workloads",
        service.name
    );
    Some((
        ObjectKey::namespaced(Kind::LinkerdServer, &*service.namespace, server),
        Problem::new("spec.port", reason),
    ))
}

/// Finds the routes and ServiceProfiles whose waypoint is not admitted by a backend.
fn check_backends(
    state: &State,
    protected: &Protected<'_>,
    found: &mut BTreeSet<(ObjectKey, Problem)>,
) {
    let mut admitted = BTreeMap::new();
    for hop in waypoint_hops(state) {
        let WaypointHop {
            parent,
            waypoint,
            backend,
            port,
            ..
        } = &hop;
        let policies = protected.get(backend).into_iter().flatten();
        let mut covering = policies
            .filter(|((covered, _), _)| port.is_none_or(|port| u32::from(port) == *covered));
        let is_admitted = covering.all(|((_, name), policy)| {
            let known = admitted.entry((backend.namespace.clone(), name, waypoint.clone()));
            *known.or_insert_with(|| {
                admits(state, &backend.namespace, policy, waypoint) != Some(false)
            })
        });

        if !is_admitted {
            let reason = format!(
                "the pods of Service {backend} deny the waypoint {waypoint}; give that Service the same waypoint, or Service {parent} none"
            );
            found.insert((hop.route, Problem::new(hop.field, reason)));
        }
    }
}

/// Whether a policy of the namespace `owner` admits a waypoint, as its own or by an authorization.
fn admits(
    state: &State,
    owner: &str,
    policy: &PortPolicy,
    waypoint: &NamespacedName,
) -> Option<bool> {
    if policy.waypoints.contains(waypoint) {
        return Some(true);
    }

    // A waypoint without pods will run as the account of its name.
    let account = state
        .workloads
        .pods
        .gateway_accounts(waypoint)
        .into_iter()
        .next();
    let (namespace, account) = account.unwrap_or((&waypoint.namespace, &waypoint.name));
    let identity = state.linkerd()?.identity(namespace, account);

    let inbound = policy_resources(state, owner)?.policy(&policy.source);
    let mut authorizations = inbound.authorizations.iter();
    let is_authorized = authorizations.any(|one| one.authentication.admits(Some(&identity)));
    Some(is_authorized && !policy.has_routes)
}
