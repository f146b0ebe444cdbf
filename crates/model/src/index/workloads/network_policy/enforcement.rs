// SPDX-License-Identifier: Apache-2.0
//! The calls that a CNI allows, and that the mesh would deny if it enforced NetworkPolicy.
//!
//! A CNI sees the tunnel's port, and the waypoint as a peer. The mesh sees the application's port and the original caller. The
//! comparison takes each pair of a client and a server, so only the CLI runs it.

use std::collections::{BTreeMap, BTreeSet};

use kinds::ObjectKey;
use network_policy::{Direction, TUNNEL_PORT};

use super::peers::{Blocked, PolicyPod, running};
use super::{accepts_hbone, is_enforced};
use crate::finding::Code;
use crate::index::findings::{Findings, add_finding};
use crate::index::state::State;
use crate::index::workloads::binding::waypoint_of;
use crate::input::kubernetes::pod::PodPhase;
use crate::input::kubernetes::service::{Service, TargetPort};
use crate::object::{NamespacedName, Problem};

/// How many calls a finding lists.
const MAX_EXAMPLES: usize = 3;

/// A Service whose pods are in the mesh.
struct Server<'s> {
    name: &'s NamespacedName,
    pod: PolicyPod<'s>,
    /// Its target ports.
    ports: Vec<u16>,
    waypoint: Option<PolicyPod<'s>>,
}

struct Client<'s> {
    pod: PolicyPod<'s>,
    /// An ingress gateway does not by default.
    uses_waypoints: bool,
}

/// A finding lists the first ones.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LostCall {
    is_to_pod: bool,
    crosses_namespaces: bool,
    text: String,
}

/// A finding for each policy and direction that would deny such calls.
pub(crate) fn changes(state: &State) -> Findings {
    let mut findings = Findings::new();
    if is_enforced(state) || state.workloads.network_policies.objects.is_empty() {
        return findings;
    }

    let clients = clients(state);
    let mut lost = BTreeMap::<(ObjectKey, Direction), BTreeSet<LostCall>>::new();
    let mut add = |(Blocked { policy, direction }, call)| {
        let calls = lost.entry((super::key(policy), direction));
        calls.or_default().insert(call);
    };
    for (name, service) in state.workloads.services.objects().iter() {
        let Some(server) = Server::new(state, name, service) else {
            continue;
        };
        let unlabelled = Client {
            pod: PolicyPod::without_labels(state, &name.namespace),
            uses_waypoints: true,
        };
        let callers = clients.iter().chain([&unlabelled]);
        callers
            .filter_map(|client| server.lost_call(client))
            .for_each(&mut add);
    }
    for server in clients.iter().filter(|it| it.uses_waypoints) {
        let calls = clients
            .iter()
            .filter_map(|client| lost_pod(&client.pod, &server.pod));
        calls.for_each(&mut add);
    }

    for ((policy, direction), calls) in lost {
        let mut examples = Vec::from_iter(
            calls
                .iter()
                .take(MAX_EXAMPLES)
                .map(|call| call.text.clone()),
        );
        if calls.len() > MAX_EXAMPLES {
            examples.push(format!("and {} more", calls.len() - MAX_EXAMPLES));
        }
        let reason = format!(
            "with networkPolicy.enforce, it would deny calls that pass on port {TUNNEL_PORT} today: {}",
            examples.join("; ")
        );
        let problem = Problem::new(format!("spec.{}", direction.as_str()), reason);
        add_finding(&mut findings, Code::EnforcementChanges, policy, problem);
    }
    findings
}

/// One pod of each workload that opens tunnels for itself.
fn clients(state: &State) -> Vec<Client<'_>> {
    let mut workloads = BTreeMap::new();
    for (name, pod) in state.workloads.pods.objects().iter() {
        let is_gateway = pod.runs_gateway && pod.phase == PodPhase::Active;
        let is_waypoint = !is_gateway && pod.labels.contains_key(crate::wellknown::GATEWAY_NAME);
        if is_gateway || (accepts_hbone(state, name, pod) && !is_waypoint) {
            let replicas = workloads.entry((&name.namespace, &pod.workload_name));
            replicas.or_insert_with(Vec::new).push((name, pod));
        }
    }

    let pods = workloads.into_values().filter_map(running);
    let clients = pods.map(|(name, pod)| Client {
        pod: PolicyPod::new(state, name, pod),
        uses_waypoints: !pod.runs_gateway,
    });
    clients.collect()
}

impl<'s> Server<'s> {
    fn new(state: &'s State, name: &'s NamespacedName, service: &Service) -> Option<Self> {
        let pods = &state.workloads.pods;
        let (pod_name, pod) = running(pods.selected(&name.namespace, &service.selector))?;
        if !accepts_hbone(state, pod_name, pod)
            || pod.labels.contains_key(crate::wellknown::GATEWAY_NAME)
        {
            return None;
        }

        let ports = service.ports.iter().filter_map(|port| match &port.target {
            TargetPort::Number(number) => Some(*number),
            TargetPort::Named(name) => pod.port(name),
        });
        let waypoint = waypoint_of(state, name, service).filter(|_| !service.is_headless);
        let waypoint = waypoint.and_then(|gateway| running(pods.of_gateway(&gateway)));
        Some(Self {
            name,
            pod: PolicyPod::new(state, pod_name, pod),
            ports: ports.collect(),
            waypoint: waypoint.map(|(name, pod)| PolicyPod::new(state, name, pod)),
        })
    }

    /// The policy that would deny a call of the client, and that call.
    fn lost_call(&self, client: &Client<'s>) -> Option<(Blocked<'s>, LostCall)> {
        let Client { pod, .. } = client;
        if !pod.has_policies_towards(&self.pod) {
            return None;
        }

        let has_tunnel =
            |from: &PolicyPod<'s>, to: &PolicyPod<'s>| from.denial_of(to, TUNNEL_PORT).is_none();
        let waypoint = self.waypoint.as_ref().filter(|_| client.uses_waypoints);
        let works_today = match waypoint {
            Some(waypoint) => has_tunnel(pod, waypoint) && has_tunnel(waypoint, &self.pod),
            None => has_tunnel(pod, &self.pod),
        };
        if !works_today {
            return None;
        }

        let mut ports = self.ports.iter();
        let (port, blocked) =
            ports.find_map(|port| Some((port, pod.denial_of(&self.pod, *port)?)))?;
        let through = waypoint.map_or("", |_| " through its waypoint");
        let call = LostCall {
            is_to_pod: false,
            crosses_namespaces: pod.namespace != self.pod.namespace,
            text: format!(
                "{} to port {port} of the pods of Service {}{through}",
                pod.workload, self.name
            ),
        };
        Some((blocked, call))
    }
}

/// A call to a pod's address, such as a scrape, may use any port. So it is reported only if the client would lose all of them.
fn lost_pod<'s>(client: &PolicyPod<'s>, server: &PolicyPod<'s>) -> Option<(Blocked<'s>, LostCall)> {
    if !client.has_policies_towards(server) || client.denial_of(server, TUNNEL_PORT).is_some() {
        return None;
    }

    let mut blocked = None;
    for port in client.first_ports_towards(server) {
        blocked = Some(client.denial_of(server, port)?);
    }
    let call = LostCall {
        is_to_pod: true,
        crosses_namespaces: client.namespace != server.namespace,
        text: format!("{} to every port of {}", client.workload, server.workload),
    };
    Some((blocked?, call))
}
