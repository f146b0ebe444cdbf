// SPDX-License-Identifier: Apache-2.0
//! Reports the waypoints and gateways that NetworkPolicies cut off from the control plane. A running pod keeps its connection,
//! so the outage starts only when the pod is replaced.

use std::collections::BTreeMap;

use network_policy::{Direction, Peer, Protocol};

use super::peers::{PolicyPod, running};
use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::index::state::State;
use crate::input::kubernetes::pod::PodPhase;
use crate::installation::SERVICE;
use crate::object::{NamespacedName, Problem};

const XDS_PORT: u16 = 15012;
const DNS_PORT: u16 = 53;

pub(super) fn check(state: &State, findings: &mut Findings) {
    if state.workloads.network_policies.objects.is_empty() {
        return;
    }
    let control_plane = control_plane(state);

    // One pod stands for its workload.
    let mut gateways = BTreeMap::new();
    for (name, pod) in state.workloads.pods.objects().iter() {
        if pod.phase == PodPhase::Active && (pod.is_waypoint() || pod.runs_gateway) {
            gateways.insert((&name.namespace, &pod.workload_name), (name, pod));
        }
    }

    for (name, pod) in gateways.into_values() {
        let gateway = PolicyPod::new(state, name, pod);
        let mut report = |policy: &network_policy::Policy, direction: Direction, what: &str| {
            let reason = format!(
                "does not let {} reach {what}, so its next pod cannot start",
                gateway.workload
            );
            let problem = Problem::new(format!("spec.{}", direction.as_str()), reason);
            add_finding(findings, Code::TunnelBlocked, super::key(policy), problem);
        };

        let isolating = gateway.isolating(Direction::Egress);
        let rules = Vec::from_iter(isolating.iter().flat_map(|it| it.egress.iter().flatten()));

        // A pod from a manifest has no address, which an ipBlock might include.
        let mut peers = rules.iter().flat_map(|rule| &rule.peers);
        let has_block = peers.any(|peer| matches!(peer, Peer::Block(_)));
        let denial = control_plane
            .as_ref()
            .filter(|server| server.has_address() || !has_block)
            .and_then(|server| gateway.denial_of(server, XDS_PORT));
        if let Some(denial) = denial {
            let what = format!("the control plane on TCP port {XDS_PORT}");
            report(denial.policy, denial.direction, &what);
        }

        // The server may be a cache on the node, so any peer will do.
        let has_dns = |rule: &network_policy::Rule| {
            let is_named =
                |ports: &_| matches!(ports, network_policy::Ports::Named(Protocol::Udp, _));
            rule.has_port(Protocol::Udp, DNS_PORT, None) || rule.ports.iter().any(is_named)
        };
        if let Some(policy) = isolating.first()
            && !rules.into_iter().any(has_dns)
        {
            report(policy, Direction::Egress, "DNS on UDP port 53");
        }
    }
}

/// `None` if none of its pods is known, as in an analysis of an application's manifests.
fn control_plane(state: &State) -> Option<PolicyPod<'_>> {
    let installation = &state.settings.startup.installation;
    let name = NamespacedName::new(&*installation.namespace, installation.name(SERVICE));
    let selector = &state.workloads.services.get(&name)?.selector;
    let pods = state.workloads.pods.selected(&name.namespace, selector);
    let (name, pod) = running(pods)?;
    Some(PolicyPod::new(state, name, pod))
}
