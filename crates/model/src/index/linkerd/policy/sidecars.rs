// SPDX-License-Identifier: Apache-2.0
//! Inbound policy as Linkerd's proxies get it.

use std::collections::{BTreeMap, BTreeSet};

use kinds::linkerd::{INBOUND_PORT, PortSet};
use kinds::{Kind, ObjectKey};
use linkerd_policy::{Inbound, Protocol, RateLimitOverride, Source, Workload, difference};

use super::waypoints::waypoint_ports;
use super::{DENY, admit_waypoint, policy_resources, server_resources};
use crate::index::state::State;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::TargetPort;
use crate::input::linkerd::external_workload::entry_name;
use crate::input::linkerd::workload::ADMIN_PORTS;
use crate::object::NamespacedName;

/// Stands for "no limit" in a rate limit override, in requests per second.
const UNLIMITED: u32 = 1_000_000;

/// The effective policy of a port of a Pod or ExternalWorkload, for its Linkerd proxy. It admits the port's waypoints.
pub(crate) fn effective_policy(state: &State, key: &ObjectKey, port: u16) -> Option<Inbound> {
    let store = &state.linkerd.policies;
    let name = NamespacedName::new(key.namespace.as_deref()?, key.name.as_str());
    let (workload, references) = match key.kind {
        Kind::Pod => (store.pods.get(&name)?, store.references.keys_of(&name)),
        Kind::ExternalWorkload => (
            store.external_workloads.get(&name)?,
            store.references.keys_of(&entry_name(&name)),
        ),
        _ => return None,
    };
    let resources = policy_resources(state, &name.namespace)?;
    let defaults = store.defaults(&name.namespace);
    let size = resources.size(&resources.source(workload, defaults, port));
    if size.bytes > state.settings.consent().namespace_budget {
        return Some(resources.policy(&DENY));
    }
    let mut inbound = resources.inbound(workload, defaults, port);

    let shared = references.iter().filter_map(|name| store.shared.get(name));
    let covering = shared.filter(|policy| policy.ports.contains(port));
    let waypoints: Vec<_> = covering.flat_map(|policy| &policy.waypoints).collect();

    // A waypoint limits each of its clients, and carries the requests of all of them.
    if let Some(limit) = &mut inbound.rate_limit
        && limit.identity.is_some()
    {
        let accounts = waypoints
            .iter()
            .flat_map(|waypoint| state.workloads.pods.gateway_accounts(waypoint));
        let accounts: BTreeSet<_> = accounts
            .map(|(namespace, name)| (namespace.to_owned(), name.to_owned()))
            .collect();
        if !accounts.is_empty() {
            limit.overrides.push(RateLimitOverride {
                requests_per_second: limit.total.unwrap_or(UNLIMITED),
                clients: accounts.into_iter().collect(),
            });
        }
    }

    let pod = state
        .workloads
        .pods
        .get(&name)
        .filter(|_| key.kind == Kind::Pod);
    if pod.is_some_and(|pod| {
        relays(state, &name, pod)
            .values()
            .any(|ports| ports.contains(port))
    }) {
        inbound.allow_opaque_connections();
    }

    // First, because a proxy reports the first authorization that matches, which might be `audit`.
    let admitted = waypoints
        .into_iter()
        .filter_map(|waypoint| admit_waypoint(state, waypoint));
    inbound.authorizations.splice(..0, admitted);
    Some(inbound)
}

/// The ports on which a pod's sidecar relays the requests of each waypoint without parsing them. If it parsed them, it
/// would name the waypoint in `l5d-client-id`.
pub(crate) fn relays(
    state: &State,
    name: &NamespacedName,
    pod: &Pod,
) -> BTreeMap<NamespacedName, PortSet> {
    let store = &state.linkerd.policies;
    let is_enabled = state
        .linkerd()
        .is_some_and(|settings| settings.preserves_requests);
    let (Some(resources), Some(workload), Some(sidecar), true) = (
        server_resources(state, &name.namespace),
        store.pods.get(name),
        pod.sidecar(),
        is_enabled,
    ) else {
        return BTreeMap::new();
    };

    // No policy of a proxy has both gRPC routes and opaque connections.
    let has_grpc_routes = |server: &str| {
        resources.protocol(server) == Some(Protocol::Grpc) && resources.has_route_rules(server)
    };
    let sources = resources.sources(workload, store.defaults(&name.namespace));
    let parsed = sources
        .iter()
        .filter(|(source, _)| matches!(source, Source::Server(server) if has_grpc_routes(server)));
    let excluded: PortSet = parsed
        .flat_map(|(_, ports)| ports.ranges())
        .chain(sidecar.skipped.ranges())
        .cloned()
        .collect();

    let mut ranges = BTreeMap::<_, Vec<_>>::new();
    for (waypoint, port) in waypoint_ports(state, name, pod) {
        ranges
            .entry(waypoint)
            .or_default()
            .push(port.map_or(1..=u16::MAX, |port| port..=port));
    }
    let relays = ranges
        .into_iter()
        .map(|(waypoint, ranges)| (waypoint, difference(&PortSet::from_iter(ranges), &excluded)));
    relays.collect()
}

/// If a Server protects the application of a new pod, the ports that Servers and Services name for it.
pub(crate) fn protected_ports(
    state: &State,
    namespace: &str,
    pod: &kinds::Pod,
) -> Option<BTreeSet<u16>> {
    let workload = Workload::from_pod(pod, &mut Vec::new());
    let sources = server_resources(state, namespace)?
        .sources(&workload, state.linkerd.policies.defaults(namespace));
    let of_servers = sources
        .iter()
        .filter(|(source, _)| matches!(source, Source::Server(_)));

    // Only an invalid Server has a range of ports.
    let mut ports: BTreeSet<u16> = of_servers
        .flat_map(|(_, ports)| ports.ranges())
        .map(|range| *range.start())
        .collect();
    ports.retain(|port| *port != INBOUND_PORT && !ADMIN_PORTS.contains(port));
    if ports.is_empty() {
        return None;
    }

    let services = state
        .workloads
        .services
        .selecting(namespace, &workload.labels);
    ports.extend(
        services
            .flat_map(|(_, service)| &service.ports)
            .filter_map(|port| match port.target {
                TargetPort::Number(number) => Some(number),
                TargetPort::Named(_) => None,
            }),
    );
    Some(ports)
}
