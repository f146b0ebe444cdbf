// SPDX-License-Identifier: Apache-2.0
//! Checks the paths between nodes, network policies and BGP. Each message ends with the fix. No I/O.

use std::collections::BTreeSet;

use admin_api::ipam::{NetworkPolicyStatus, Path, Unreachable};

use super::inventory::{AGENT, Inventory, SPEAKER, Variables};
use super::pod_checks::Problems;
use crate::commands::check::Level::{Failure, Warning};
use crate::commands::finding::object_name;

/// The DaemonSets that enforce NetworkPolicy on another project's pod network.
const POLICY_ENGINES: [&str; 2] = ["kube-network-policies-", "kube-router-"];

pub(super) fn probes(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    for (source, health) in &inventory.agents {
        for Unreachable {
            node,
            address,
            path,
        } in health
            .iter()
            .flat_map(|health| &health.connectivity.unreachable)
        {
            let fix = match path {
                Path::Direct => {
                    "allow pod addresses between the two, or use the tunnel and allow its UDP port"
                }
                Path::Tunnel => "allow the tunnel's UDP port between the two, by default 8472",
                Path::Network => "make the network route the pods' addresses, or use the tunnel",
            };
            let message = format!(
                "pods on node {source} cannot reach node {node} ({address}): if its agent is running, {fix}; the nodes' firewalls must forward the pod range"
            );
            problems.push((Failure, message));
        }
    }
    problems
}

pub(super) fn policies(inventory: &Inventory) -> Problems {
    let has_engine = inventory.pods.iter().any(|pod| {
        pod.spec.host_network
            && POLICY_ENGINES
                .iter()
                .any(|prefix| pod.metadata.name.starts_with(prefix))
    });
    let reports = inventory.agents.values().flatten();
    let reports = Vec::from_iter(reports.map(|health| health.network_policy.as_ref()));
    let all_agents = |enforces: fn(&NetworkPolicyStatus) -> bool| {
        !reports.is_empty() && reports.iter().all(|report| report.is_some_and(enforces))
    };
    let is_enforced = |kind: &str| match kind {
        "NetworkPolicy" => has_engine || all_agents(|_| true),
        "CiliumNetworkPolicy" => all_agents(|report| report.enforces_cilium_policy),
        _ => false,
    };
    let system_namespace = inventory
        .components
        .first()
        .map(|pod| &pod.0.metadata.namespace);

    // Every agent reports the same ones.
    let untranslated = reports.iter().flatten().flat_map(|it| &it.untranslated);
    let untranslated = BTreeSet::from_iter(untranslated).into_iter();
    let mut problems = Vec::from_iter(
        untranslated.map(|it| (Warning, format!("{it}; rewrite or remove that part"))),
    );
    for policy in &inventory.network_policies {
        let (kind, metadata) = (&policy.kind, &policy.metadata);
        if is_enforced(kind) {
            continue;
        }
        let name = object_name(kind, &metadata.namespace, &metadata.name);
        let is_own =
            Some(&metadata.namespace) == system_namespace && metadata.name.starts_with("istiod");
        let (level, fix) = match is_own {
            true => (Warning, "every pod can read the control plane's metrics"),
            false if kind == "NetworkPolicy" || kind == "CiliumNetworkPolicy" => {
                (Failure, "set the chart's ipam.k8sNetworkPolicy.enabled")
            }
            false => (Failure, "use a NetworkPolicy or an AuthorizationPolicy"),
        };
        problems.push((
            level,
            format!("{name} is not enforced by this pod network: {fix}"),
        ));
    }
    problems
}

/// An agent that passes the mesh's tunnels leaves them to the mesh, which must then enforce every kind that the agent does.
pub(super) fn tunnels(inventory: &Inventory) -> Problems {
    // It implies ENFORCE_NETWORK_POLICY.
    const NEEDED: &str = "ENFORCE_CILIUM_NETWORK_POLICY";
    let mut agents = inventory.components.iter().filter(|pod| pod.is(AGENT));
    let passes = agents.any(|it| it.setting("mesh-enforces-network-policy") == ["true"]);
    let enforces =
        |variables: &Variables| variables.get(NEEDED).is_some_and(|value| value == "true");
    if !passes || inventory.control_plane.iter().all(enforces) {
        return Vec::new();
    }
    let message = format!(
        "not every policy applies between mesh pods, because the agents pass their tunnels and the control plane does not enforce \
         both kinds: set {NEEDED}=true there"
    );
    vec![(Failure, message)]
}

pub(super) fn bgp(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    let has_speaker = inventory.components.iter().any(|pod| pod.is(SPEAKER));
    for config in &inventory.bgp_configs {
        let name = object_name(&config.kind, "", &config.metadata.name);
        if !has_speaker {
            problems.push((
                Failure,
                format!("{name} has no effect: set the chart's bgpControlPlane.enabled"),
            ));
        }
        let faults = config
            .status
            .conditions
            .iter()
            .filter(|found| found.status == "True");
        problems.extend(faults.map(|fault| (Failure, format!("{name}: {}", fault.message))));
    }

    for (node, health) in &inventory.speakers {
        let health = match health {
            Ok(health) => health,
            Err(error) => {
                problems.push((
                    Warning,
                    format!("the speaker on node {node} can't be queried: {error}"),
                ));
                continue;
            }
        };
        if !health.cilium.msg.is_empty() {
            problems.push((Failure, format!("node {node}: {}", health.cilium.msg)));
        }
        for session in &health.bgp {
            let (peer, error) = (&session.peer, &session.error);
            if !session.established {
                problems.push((Failure, format!("node {node} has no session with {peer}: {error}; compare the peer's settings")));
            } else if !error.is_empty() {
                problems.push((Warning, format!("node {node}, peer {peer}: {error}")));
            }
        }
    }
    problems
}
