// SPDX-License-Identifier: Apache-2.0
//! NetworkPolicies: their resources for proxies, if the mesh enforces them. Otherwise they are stored only to find those
//! that block HBONE, because mesh traffic reaches a pod on port 15008 regardless of its destination port.

mod backends;
pub(crate) mod cilium;
mod control_plane;
pub(crate) mod enforcement;
mod peers;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kinds::network_policies::cilium::SERVICE_ACCOUNT_LABEL;
use kinds::{Kind, ObjectKey};
use network_policy::{
    Denial, Direction, Flow, Policy, Ports, Protocol, Selector, TUNNEL_POLICY_LABEL, Verdict,
};
use prost::Message as _;

use super::binding::instance_of;
use super::size::Admission;
use crate::finding::Code;
use crate::index::budget::Item;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Table};
use crate::index::findings::{Findings, add_finding};
use crate::index::linkerd::workload::is_enrolled;
use crate::index::state::{Change, Component, State};
use crate::input::kubernetes::pod::{Pod, PodNetwork, PodPhase, Tunnel};
use crate::input::waypoint::binding::HBONE_PORT;
use crate::object::{Labels, NamespacedName, Problem, created, label};
use crate::output::xds::network_policies as output;
use crate::wellknown;

/// Short labels and ports take several times their encoded size in a proxy.
const DECODED_FACTOR: usize = 8;

/// The labels of a pod and its namespace are charged only above this, because replicas share them.
const FREE_LABEL_BYTES: usize = 2048;

/// A namespace with more pairs of a policy and a pod is not checked for a blocked tunnel port.
const MAX_COMPARED_PAIRS: usize = 50_000;

#[derive(Debug, Default)]
pub(crate) struct NetworkPolicies {
    objects: Table<NamespacedName, StoredPolicy>,
}

#[derive(Debug, PartialEq)]
struct StoredPolicy {
    policy: Policy,
    created: i64,
    /// See [`TUNNEL_POLICY_LABEL`].
    only_opens_tunnel: bool,
}

impl Component for NetworkPolicies {
    const KINDS: &[Kind] = &[Kind::NetworkPolicy];

    fn apply(&mut self, change: &mut Change<'_>) {
        let after = change
            .object::<kinds::NetworkPolicy>()
            .map(|object| StoredPolicy {
                policy: kinds::network_policies::parse(object, &mut change.problems),
                created: created(&object.metadata).unwrap_or_default(),
                only_opens_tunnel: label(&object.metadata, TUNNEL_POLICY_LABEL) == Some("true"),
            });
        self.objects.set(change.name, after, change.work);
        if change.settings.startup.installation.enforces_network_policy {
            change.work.ensure(PolicyResource(change.name.clone()));
        }
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        // These checks would miss what Cilium's policies allow.
        if state.settings.startup.installation.enforces_cilium_policy {
            return;
        }
        control_plane::check(state, findings);
        if is_enforced(state) {
            return backends::check(state, findings);
        }
        for (name, _) in self
            .objects
            .iter()
            .filter(|(_, stored)| stored.only_opens_tunnel)
        {
            let reason = "opens every port of its pods to the mesh, which does not enforce NetworkPolicy: delete it, or set ENFORCE_NETWORK_POLICY=true";
            add_finding(
                findings,
                Code::Unprotected,
                name.key(Kind::NetworkPolicy),
                Problem::new("spec", reason),
            );
        }

        // NetworkPolicies are additive, so all that select a pod are evaluated together.
        let mut by_pod = BTreeMap::new();
        let mut compared = BTreeMap::<&str, usize>::new();
        for (name, StoredPolicy { policy, .. }) in self
            .objects
            .iter()
            .filter(|(_, stored)| stored.policy.ingress.is_some())
        {
            let compared = compared.entry(&name.namespace).or_default();
            if *compared > MAX_COMPARED_PAIRS {
                continue;
            }
            let candidates = candidate_pods(state, &name.namespace, policy);
            *compared += candidates.len();

            for (pod_name, pod) in candidates {
                if policy.selector.matches(&pod.labels) && accepts_hbone(state, pod_name, pod) {
                    let (_, policies) = by_pod.entry(pod_name).or_insert_with(|| (pod, Vec::new()));
                    policies.push((name, policy));
                }
            }
        }

        by_pod.retain(|name, _| compared[&*name.namespace] <= MAX_COMPARED_PAIRS);

        let mut blocked = BTreeMap::new();
        for (pod_name, (pod, mut policies)) in by_pod {
            if policies
                .iter()
                .any(|(_, policy)| tcp_ports(policy).any(|ports| has_tunnel_port(ports, pod)))
            {
                continue;
            }

            if policies
                .iter()
                .any(|(_, policy)| tcp_ports(policy).next().is_some())
            {
                // The fix belongs in the policy that opens ports, not in a default deny.
                policies.retain(|(_, policy)| tcp_ports(policy).next().is_some());
            } else if state
                .workloads
                .services
                .selecting(&pod_name.namespace, &pod.labels)
                .next()
                .is_none()
            {
                // The pod is only a client.
                continue;
            }
            for (name, _) in policies {
                blocked.entry(name).or_insert(&pod.workload_name);
            }
        }

        for (name, workload) in blocked {
            let reason = format!(
                "does not allow TCP port {HBONE_PORT}, so no mesh traffic reaches {workload}"
            );
            add_finding(
                findings,
                Code::TunnelBlocked,
                name.key(Kind::NetworkPolicy),
                Problem::new("spec.ingress", reason),
            );
        }
    }
}

fn key(policy: &Policy) -> ObjectKey {
    ObjectKey::namespaced(Kind::NetworkPolicy, &*policy.namespace, &*policy.name)
}

fn is_enforced(state: &State) -> bool {
    state.settings.startup.installation.enforces_network_policy
}

/// See [`crate::index::Index::blocking_network_policies`].
pub(crate) fn blocking(state: &State, source: IpAddr, destination: SocketAddr) -> Option<Denial> {
    if is_enforced(state) {
        return None;
    }

    let flow = Flow {
        source: endpoint_at(state, source),
        destination: endpoint_at(state, destination.ip()),
        protocol: Protocol::Tcp,
        port: destination.port(),
    };
    Direction::BOTH.into_iter().find_map(|direction| {
        let namespace = &flow.subject(direction).pod.as_ref()?.namespace;
        let policies = state
            .workloads
            .network_policies
            .objects
            .in_namespace(namespace);
        match network_policy::evaluate(policies.map(|(_, stored)| &stored.policy), &flow, direction)
        {
            Verdict::Denied(denial) => Some(denial),
            Verdict::NotIsolated | Verdict::Allowed(_) => None,
        }
    })
}

fn endpoint_at(state: &State, ip: IpAddr) -> network_policy::Endpoint {
    let pods = &state.workloads.pods;
    let owner = pods
        .by_address()
        .get(ip)
        .iter()
        .find_map(|name| Some((name, pods.get(name)?)));
    let pod = owner.map(|(name, pod)| Arc::new(peers::attributes(state, name, pod)));
    network_policy::Endpoint {
        pod,
        ..network_policy::Endpoint::unknown(ip)
    }
}

/// The resource of an enforced policy.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PolicyResource(NamespacedName);

impl Derivation for PolicyResource {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::NetworkPolicy))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let StoredPolicy {
            policy,
            created,
            only_opens_tunnel,
        } = state.workloads.network_policies.objects.get(&self.0)?;
        let mut derived = Derived::default();
        if !only_opens_tunnel {
            let key = self.0.key(Kind::NetworkPolicy);
            add_resources(
                state,
                key,
                *created,
                std::slice::from_ref(policy),
                &mut derived,
            );
        }
        Some(derived)
    }
}

/// Adds the policies of one object, which are charged together.
fn add_resources(
    state: &State,
    object: ObjectKey,
    created: i64,
    policies: &[Policy],
    derived: &mut Derived,
) {
    let mut messages = Vec::from_iter(policies.iter().map(output::authorization));
    let bytes: usize = messages.iter().map(prost::Message::encoded_len).sum();
    let place = "as written: it isolates all pods of its namespace, and allows nothing";
    let item = Item::new(object, created, place.to_owned()).for_policies();

    if !derived.charges.admit(state, item, bytes * DECODED_FACTOR) {
        let emptied = |direction| {
            let mut all = policies.iter();
            all.any(|it| it.rules(direction).is_some()).then(Vec::new)
        };
        let is_closed = |direction: &_| policies.iter().any(|it| it.closed.contains(direction));
        let replacement = policies.first().map(|first| Policy {
            namespace: first.namespace.clone(),
            name: first.name.clone(),
            selector: Selector::default(),
            ingress: emptied(Direction::Ingress),
            egress: emptied(Direction::Egress),
            closed: Direction::BOTH.into_iter().filter(is_closed).collect(),
        });
        messages = replacement.iter().map(output::authorization).collect();
    }

    for message in messages {
        let name = NamespacedName::new(&*message.namespace, &*message.name);
        derived
            .resources
            .push(Resource::authorization(&name, &message));
    }
}

/// What proxies need of a pod to enforce NetworkPolicies.
pub(super) struct PolicyAttributes(Option<Box<proto::network_policy::Pod>>);

impl PolicyAttributes {
    pub(super) fn of(state: &State, name: &NamespacedName, pod: &Pod) -> Self {
        let is_needed = is_enforced(state) && pod.network == PodNetwork::Own;
        Self(is_needed.then(|| {
            let mut message = output::pod(pod, state.workloads.namespaces.labels(&name.namespace));
            if state.settings.startup.installation.enforces_cilium_policy {
                let account = pod.service_account.to_string();
                message
                    .labels
                    .insert(SERVICE_ACCOUNT_LABEL.to_owned(), account);
            }
            Box::new(message)
        }))
    }

    /// What they take of the namespace's budget.
    pub(super) fn charged_bytes(&self) -> usize {
        let encoded = self.0.as_ref().map_or(0, |pod| pod.encoded_len());
        encoded.saturating_sub(FREE_LABEL_BYTES) * DECODED_FACTOR
    }

    pub(super) fn into_message(
        self,
        admission: Admission,
    ) -> Option<Box<proto::network_policy::Pod>> {
        if admission == Admission::Refused && self.charged_bytes() > 0 {
            return Some(Box::new(proto::network_policy::Pod {
                too_large: true,
                ..Default::default()
            }));
        }
        self.0
    }
}

/// The TCP ports that a policy opens, regardless of source.
fn tcp_ports(policy: &Policy) -> impl Iterator<Item = &Ports> {
    let ports = policy.ingress.iter().flatten().flat_map(|rule| &rule.ports);
    ports.filter(|ports| {
        matches!(
            ports,
            Ports::All | Ports::Range(Protocol::Tcp, _) | Ports::Named(Protocol::Tcp, _)
        )
    })
}

fn has_tunnel_port(ports: &Ports, pod: &Pod) -> bool {
    match ports {
        Ports::All => true,
        Ports::Range(_, range) => range.contains(&HBONE_PORT),
        Ports::Named(_, name) => pod.port(name) == Some(HBONE_PORT),
    }
}

/// The pods that have the labels that a policy's selector requires.
fn candidate_pods<'s>(
    state: &'s State,
    namespace: &str,
    policy: &Policy,
) -> Vec<(&'s NamespacedName, &'s Pod)> {
    let exact = policy
        .selector
        .0
        .iter()
        .filter(|requirement| !requirement.is_negated && requirement.values.len() == 1);
    let exact: Labels = exact
        .map(|requirement| (requirement.key.clone(), requirement.values[0].clone()))
        .collect();

    let pods = &state.workloads.pods;
    if exact.is_empty() {
        pods.objects().in_namespace(namespace).collect()
    } else {
        pods.selected(namespace, &exact)
    }
}

/// Whether a pod is in the mesh, is labelled to join it, or is a waypoint.
pub(crate) fn accepts_hbone(state: &State, name: &NamespacedName, pod: &Pod) -> bool {
    if pod.phase != PodPhase::Active || pod.network != PodNetwork::Own {
        return false;
    }
    let is_waypoint = instance_of(state, &pod.labels, name)
        .is_some_and(|own| own.gateway.class == wellknown::WAYPOINT_CLASS);
    pod.tunnel != Tunnel::None
        || is_waypoint
        || is_enrolled(state, state.workloads.namespaces.get(&name.namespace), pod)
}
