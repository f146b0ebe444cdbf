// SPDX-License-Identifier: Apache-2.0
//! Pods with the NetworkPolicies that isolate them, for checks that evaluate many pairs.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use network_policy::{
    Direction, Endpoint, Flow, NamedPort, Policy, Ports, Protocol, TUNNEL_PORT, Verdict,
};

use crate::index::state::State;
use crate::input::kubernetes::pod::{Pod, PodPhase};
use crate::object::{Labels, NamespacedName};

pub(super) struct PolicyPod<'s> {
    /// NAMESPACE/WORKLOAD.
    pub workload: String,
    pub namespace: Arc<str>,
    endpoint: Endpoint,
    egress: Vec<&'s Policy>,
    ingress: Vec<&'s Policy>,
}

/// One of the policies that isolate a pod, of which none allows a connection.
pub(super) struct Blocked<'s> {
    pub policy: &'s Policy,
    pub direction: Direction,
}

impl<'s> PolicyPod<'s> {
    pub(super) fn new(state: &'s State, name: &NamespacedName, pod: &Pod) -> Self {
        let workload = format!("{}/{}", name.namespace, pod.workload_name);
        let mut peer = Self::with_attributes(state, workload, attributes(state, name, pod));
        if let Some(address) = pod.addresses.first() {
            peer.endpoint.ip = *address;
        }
        peer
    }

    /// Stands for the pods that are not running now, such as those of a CronJob.
    pub(super) fn without_labels(state: &'s State, namespace: &Arc<str>) -> Self {
        let attributes = network_policy::Pod {
            namespace: Arc::clone(namespace),
            namespace_labels: Arc::new(state.workloads.namespaces.labels(namespace)),
            ..Default::default()
        };
        Self::with_attributes(state, format!("other pods of {namespace}"), attributes)
    }

    fn with_attributes(state: &'s State, workload: String, pod: network_policy::Pod) -> Self {
        let isolating = |direction| {
            let stored = &state.workloads.network_policies.objects;
            let policies = stored
                .in_namespace(&pod.namespace)
                .filter(|(_, stored)| !stored.only_opens_tunnel)
                .map(|(_, stored)| &stored.policy);
            Vec::from_iter(policies.filter(|policy| policy.rules_for(&pod, direction).is_some()))
        };
        Self {
            workload,
            namespace: Arc::clone(&pod.namespace),
            egress: isolating(Direction::Egress),
            ingress: isolating(Direction::Ingress),
            endpoint: Endpoint {
                is_in_mesh: false,
                ip: Ipv4Addr::UNSPECIFIED.into(),
                pod: Some(Arc::new(pod)),
            },
        }
    }

    pub(super) fn isolating(&self, direction: Direction) -> &[&'s Policy] {
        match direction {
            Direction::Egress => &self.egress,
            Direction::Ingress => &self.ingress,
        }
    }

    pub(super) fn has_address(&self) -> bool {
        !self.endpoint.ip.is_unspecified()
    }

    pub(super) fn has_policies_towards(&self, server: &Self) -> bool {
        !self.egress.is_empty() || !server.ingress.is_empty()
    }

    /// Where the ranges of both ends' rules start, without the tunnel's port. If they allow any other port, they allow one of these.
    pub(super) fn first_ports_towards(&self, server: &Self) -> BTreeSet<u16> {
        let egress = self.egress.iter().flat_map(|it| it.egress.iter().flatten());
        let ingress = server
            .ingress
            .iter()
            .flat_map(|it| it.ingress.iter().flatten());
        let ports = egress.chain(ingress).flat_map(|rule| &rule.ports);

        let mut first = BTreeSet::from([1, TUNNEL_PORT + 1]);
        first.extend(ports.filter_map(|ports| match ports {
            Ports::All => None,
            Ports::Range(_, range) => Some(*range.start()),
            Ports::Named(protocol, name) => {
                server.endpoint.pod.as_ref()?.port_named(*protocol, name)
            }
        }));
        first.remove(&TUNNEL_PORT);
        first
    }

    /// What blocks its TCP connections to a port of `server`, if anything does.
    pub(super) fn denial_of(&self, server: &Self, port: u16) -> Option<Blocked<'s>> {
        let mut flow = Flow {
            source: self.endpoint.clone(),
            destination: server.endpoint.clone(),
            protocol: Protocol::Tcp,
            port,
        };
        // A pod stands for its replicas, and one from a manifest has no address. Equal addresses would always be allowed.
        if flow.source.ip == flow.destination.ip {
            flow.source.ip = Ipv4Addr::BROADCAST.into();
        }

        let ends = [(Direction::Egress, self), (Direction::Ingress, server)];
        ends.into_iter().find_map(|(direction, end)| {
            let isolating = end.isolating(direction);
            let verdict = network_policy::evaluate(isolating.iter().copied(), &flow, direction);
            let Verdict::Denied(_) = verdict else {
                return None;
            };

            // The fix belongs in a policy that has rules, and not in a default deny.
            let has_no_rules =
                |policy: &&Policy| policy.rules(direction).is_none_or(<[_]>::is_empty);
            let policy = isolating.iter().copied().min_by_key(has_no_rules)?;
            Some(Blocked { policy, direction })
        })
    }
}

/// What policies can match of a pod.
pub(super) fn attributes(state: &State, name: &NamespacedName, pod: &Pod) -> network_policy::Pod {
    let ports = pod.ports.iter().map(|(name, number)| NamedPort {
        name: name.clone(),
        protocol: Protocol::Tcp,
        number: *number,
    });
    network_policy::Pod {
        namespace: Arc::clone(&name.namespace),
        namespace_labels: Arc::new(state.workloads.namespaces.labels(&name.namespace)),
        labels: Labels::clone(&pod.labels),
        ports: ports.collect(),
        is_unknown: false,
    }
}

/// Prefers a pod that runs to one that stands for a manifest, which has no address and may lack labels.
pub(super) fn running<'s>(
    pods: Vec<(&'s NamespacedName, &'s Pod)>,
) -> Option<(&'s NamespacedName, &'s Pod)> {
    let active = pods
        .into_iter()
        .filter(|(_, pod)| pod.phase == PodPhase::Active);
    active.min_by_key(|(_, pod)| pod.addresses.is_empty())
}
