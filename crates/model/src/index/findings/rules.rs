// SPDX-License-Identifier: Apache-2.0
//! The values of AuthorizationPolicies that nothing in the mesh matches. In a DENY rule such a value protects nothing, and in an
//! ALLOW rule it locks its caller out.

mod sources;
mod targets;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use kinds::{Kind, ProblemKind};
use proto::security::{Action, Authorization};

use self::sources::Sources;
use super::Findings;
use crate::finding::{Code, Finding};
use crate::index::ingress::policies::{
    gateways_in_scope, selecting_gateway, selects_only_gateways,
};
use crate::index::policy::guards::is_enforced;
use crate::index::policy::targets::{
    gateways_of_target, selected_by_policy, service_of_target, unmatched_scope,
};
use crate::index::state::State;
use crate::index::workloads::binding::{parent_service, waypoint_of, waypoints_of};
use crate::index::workloads::network_policy::accepts_hbone;
use crate::input::gateway_api::gateway::WaypointFor;
use crate::input::istio::authorization_policy::Policy;
use crate::input::istio::authorization_policy::named::{NamedValue, Value};
use crate::input::istio::request_authentication::Authentication;
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{TargetKey, valid_keys};
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::{ServicePort, TargetPort};
use crate::object::{Labels, NamespacedName};

/// The pods of a policy that selects more are not compared with it, which bounds the work.
const MAX_SELECTED_PODS: usize = 2048;

pub(super) fn check(state: &State, findings: &mut Findings) {
    let mut checker = Checker {
        state,
        sources: Sources::new(state),
        pod_ports: HashMap::new(),
        served: OnceCell::new(),
    };
    for (name, policy) in state.policy.authorizations.objects().iter() {
        let mut found = Vec::from_iter(
            unmatched_scope(state, name, &policy.scope)
                .map(|problem| Code::NoMatchingWorkload.of(problem)),
        );
        found.extend(outside_mesh(state, name, policy));
        if let Some(known) = findings.get_mut(&name.key(Kind::AuthorizationPolicy))
            && is_left_to_waypoints(state, name, policy)
        {
            known.retain(|finding| finding.kind != ProblemKind::NeedsWaypoint);
        }
        if let Some(known) = findings.get_mut(&name.key(Kind::AuthorizationPolicy))
            && let Some(enforced) = policy.for_waypoints.as_ref().filter(|it| is_enforced(it))
            && targets::are_guards(state, &policy.targets)
        {
            if targets::needs_waypoint(enforced) {
                targets::add_refusal(known);
            } else {
                known.retain(|finding| finding.code != Code::NoWaypoint);
            }
        }
        found.extend(
            valid_keys(&policy.targets).filter_map(|target| targets::check(state, policy, target)),
        );
        found.extend(checker.values(name, policy));
        if !found.is_empty() {
            findings
                .entry(name.key(Kind::AuthorizationPolicy))
                .or_default()
                .extend(found);
        }
    }

    for (name, authentication) in state.policy.authentications.objects().iter() {
        if let Some(known) = findings.get_mut(&name.key(Kind::RequestAuthentication))
            && authentication.requires_token
            && targets::are_guards(state, &authentication.targets)
        {
            targets::add_refusal(known);
        }
    }

    for (name, policy) in state
        .policy
        .peer_authentications
        .objects()
        .iter()
        .filter(|(_, policy)| !policy.ports.is_empty())
    {
        let ports = checker
            .pod_ports
            .entry((&name.namespace, policy.scope.labels()))
            .or_insert_with(|| ports_of_pods(state, name, &policy.scope));
        for reason in policy
            .ports
            .keys()
            .filter_map(|port| ports.never_matches(*port))
        {
            findings
                .entry(name.key(Kind::PeerAuthentication))
                .or_default()
                .push(Code::PortNeverMatches.at("spec.portLevelMtls", reason));
        }
    }
}

struct Checker<'s> {
    state: &'s State,
    sources: Sources<'s>,
    /// By a policy's namespace and selector.
    pod_ports: HashMap<(&'s str, &'s Labels), Ports>,
    /// The Services of each waypoint.
    served: OnceCell<BTreeMap<NamespacedName, Vec<&'s NamespacedName>>>,
}

/// The ports that a policy's enforcers see.
#[derive(Clone, Default)]
struct Ports {
    seen: BTreeSet<u16>,
    /// Whether there are no others. A pod need not declare its ports.
    is_complete: bool,
    /// The numbers that the same traffic has elsewhere, each with an explanation.
    mistaken: BTreeMap<u16, String>,
}

impl Ports {
    fn never_matches(&self, port: u16) -> Option<String> {
        if self.seen.contains(&port) {
            return None;
        }
        let cause = self.mistaken.get(&port).cloned().or_else(|| {
            let seen = Vec::from_iter(self.seen.iter().take(8).map(u16::to_string));
            (self.is_complete && !seen.is_empty())
                .then(|| format!("its targets have the ports {}", seen.join(", ")))
        })?;
        Some(format!("port {port} never matches: {cause}"))
    }

    fn add_service(&mut self, name: &NamespacedName, ports: &[ServicePort]) {
        for entry in ports {
            self.seen.insert(entry.port);
            if let TargetPort::Number(target) = entry.target {
                self.mistaken.insert(
                    target,
                    format!(
                        "it is a targetPort of {name}, and a waypoint sees the service's port {}",
                        entry.port
                    ),
                );
            }
        }
    }

    fn add_gateway(&mut self, state: &State, gateway: &NamespacedName) {
        for listener in state.ingress.gateways.served_listeners(gateway) {
            let bound = if listener.target_port == 0 {
                listener.port
            } else {
                listener.target_port
            };
            self.seen.insert(bound as u16);
            self.mistaken.insert(
                listener.port as u16,
                format!("the gateway {gateway} sees its pod's port {bound}"),
            );
        }
    }
}

impl<'s> Checker<'s> {
    fn values(&mut self, name: &'s NamespacedName, policy: &'s Policy) -> Vec<Finding> {
        let mut ports = None;
        let mut issuers = None;
        let found = policy
            .named
            .iter()
            .filter_map(|NamedValue { field, value }| {
                let (code, reason) = match value {
                    Value::Malformed(reason) => (Code::MalformedValue, reason.clone()),
                    Value::Namespace(pattern) => (
                        Code::UnknownSource,
                        self.sources.unknown_namespace(pattern)?,
                    ),
                    Value::Account(account) => {
                        (Code::UnknownSource, self.sources.unknown_account(account)?)
                    }
                    Value::Port(port) => (
                        Code::PortNeverMatches,
                        ports
                            .get_or_insert_with(|| self.ports(name, policy))
                            .never_matches(*port)?,
                    ),
                    Value::Token { principal } => {
                        let issuers = issuers.get_or_insert_with(|| self.issuers(name, policy));
                        (
                            Code::MissingAuthentication,
                            unverified(issuers, principal.as_deref())?,
                        )
                    }
                };
                Some(code.at(field, reason))
            });
        found.collect()
    }

    fn ports(&mut self, name: &'s NamespacedName, policy: &'s Policy) -> Ports {
        let state = self.state;
        if policy.targets.is_empty() {
            let key = (&*name.namespace, policy.scope.labels());
            let mut ports = self
                .pod_ports
                .entry(key)
                .or_insert_with(|| ports_of_pods(state, name, &policy.scope))
                .clone();
            for gateway in gateways_in_scope(state, &name.namespace, Some(&policy.scope)) {
                ports.add_gateway(state, gateway);
            }
            return ports;
        }

        let mut ports = Ports {
            is_complete: true,
            ..Ports::default()
        };
        for target in valid_keys(&policy.targets) {
            let service = service_of_target(target);
            match (
                target,
                service
                    .as_ref()
                    .and_then(|service| Some((service.name(), parent_service(state, service)?.0))),
            ) {
                (_, Some((service, entries))) => ports.add_service(service, entries),
                (TargetKey::Gateway(gateway), _) if state.ingress.workloads.contains(gateway) => {
                    ports.add_gateway(state, gateway)
                }
                (TargetKey::Gateway(gateway), _) if serves_only_services(state, gateway) => {
                    ports.is_complete = false;
                    for name in self.services_of(gateway) {
                        ports.add_service(
                            name,
                            state
                                .workloads
                                .services
                                .get(name)
                                .map_or(&[], |service| &service.ports),
                        );
                    }
                    let entries = state
                        .workloads
                        .entries
                        .objects()
                        .in_namespace(&gateway.namespace);
                    ports.seen.extend(
                        entries
                            .flat_map(|(_, entry)| &entry.ports)
                            .map(|entry| entry.port),
                    );
                }
                _ => return Ports::default(),
            }
        }
        ports
    }

    fn services_of(&self, waypoint: &NamespacedName) -> &[&'s NamespacedName] {
        let all = self.served.get_or_init(|| {
            let mut all = BTreeMap::<_, Vec<_>>::new();
            for (name, service) in self.state.workloads.services.objects().iter() {
                if let Some(waypoint) = waypoint_of(self.state, name, service) {
                    all.entry(waypoint).or_default().push(name);
                }
            }
            all
        });
        all.get(waypoint).map_or(&[], Vec::as_slice)
    }

    /// The issuers whose tokens are verified, for each service or gateway at which the policy reads them.
    fn issuers(
        &self,
        name: &NamespacedName,
        policy: &Policy,
    ) -> Vec<(NamespacedName, Vec<&'s str>)> {
        let state = self.state;
        let mut targets = Vec::from_iter(valid_keys(&policy.targets).cloned());
        if selects_only_gateways(state, &name.namespace, &policy.scope) {
            targets.extend(
                gateways_in_scope(state, &name.namespace, Some(&policy.scope))
                    .into_iter()
                    .cloned()
                    .map(TargetKey::Gateway),
            );
        }

        let targeting =
            |target: &TargetKey| issuers_of(state.policy.authentications.targeting(target));
        let by_target = targets.iter().filter_map(|target| {
            let (TargetKey::Gateway(name)
            | TargetKey::Service(name)
            | TargetKey::ServiceEntry(name)) = target
            else {
                return None;
            };
            let mut issuers = targeting(target);
            for gateway in gateways_of_target(state, target) {
                issuers.extend(issuers_at_gateway(state, &gateway));
            }
            if let TargetKey::Gateway(gateway) = target {
                issuers.extend(
                    self.services_of(gateway)
                        .iter()
                        .flat_map(|&service| targeting(&TargetKey::Service(service.clone()))),
                );
            }
            Some((name.clone(), issuers))
        });
        by_target.collect()
    }
}

/// The issuers whose tokens a waypoint or an ingress gateway verifies for all its traffic.
pub(super) fn issuers_at_gateway<'s>(state: &'s State, gateway: &NamespacedName) -> Vec<&'s str> {
    issuers_of(authentications_at_gateway(state, gateway).into_iter())
}

pub(super) fn authentications_at_gateway<'s>(
    state: &'s State,
    gateway: &NamespacedName,
) -> Vec<&'s Authentication> {
    let all = &state.policy.authentications;
    let class = state
        .workloads
        .gateways
        .get(gateway)
        .map(|found| TargetKey::GatewayClass(found.class.clone()));
    let targeting = class
        .into_iter()
        .chain([TargetKey::Gateway(gateway.clone())])
        .flat_map(|target| all.targeting(&target));

    let mut found = Vec::from_iter(targeting);
    if state.ingress.workloads.contains(gateway) {
        let selecting = selecting_gateway(state, &all.gateway_scopes, gateway);
        found.extend(selecting.filter_map(|name| all.get(name)));
    }
    found
}

fn issuers_of<'s>(all: impl Iterator<Item = &'s Authentication>) -> Vec<&'s str> {
    all.flat_map(|one| &one.rules)
        .map(|rule| &*rule.message.issuer)
        .collect()
}

/// Why no request has a token with this principal, which may end in `*`, or any token.
fn unverified(issuers: &[(NamespacedName, Vec<&str>)], principal: Option<&str>) -> Option<String> {
    if let Some((target, _)) = issuers.iter().find(|(_, issuers)| issuers.is_empty()) {
        return Some(format!(
            "no RequestAuthentication applies to {target}, so no request has a verified token"
        ));
    }

    let principal = principal?;
    let may_match = |issuer: &&str| {
        let start = format!("{issuer}/");
        issuer.is_empty()
            || principal.starts_with(&start)
            || principal
                .strip_suffix('*')
                .is_some_and(|prefix| start.starts_with(prefix))
    };
    let mut all = issuers.iter().flat_map(|(_, issuers)| issuers);
    let first = all.clone().next()?;
    (!all.any(may_match)).then(|| format!("{principal:?} never matches: it is ISSUER/SUBJECT, and the verified issuer is {first:?}"))
}

fn serves_only_services(state: &State, gateway: &NamespacedName) -> bool {
    state
        .workloads
        .gateways
        .get(gateway)
        .is_some_and(|found| matches!(found.waypoint_for, None | Some(WaypointFor::Services)))
}

/// Empty if there are too many.
fn selected_pods<'s>(
    state: &'s State,
    name: &'s NamespacedName,
    scope: &'s WorkloadScope,
) -> Vec<(&'s NamespacedName, &'s Pod)> {
    let pods = &state.workloads.pods;
    let limit = MAX_SELECTED_PODS + 1;
    let selected: Vec<_> = match scope.selector() {
        Some(selector) => {
            let names = selected_by_policy(state, pods.labels(), &name.namespace, selector);
            names
                .filter_map(|name| Some((name, pods.get(name)?)))
                .take(limit)
                .collect()
        }
        None if *name.namespace == *state.root_namespace() => Vec::new(),
        None => pods
            .objects()
            .in_namespace(&name.namespace)
            .take(limit)
            .collect(),
    };
    if selected.len() == limit {
        Vec::new()
    } else {
        selected
    }
}

fn ports_of_pods(state: &State, name: &NamespacedName, scope: &WorkloadScope) -> Ports {
    let mut ports = Ports::default();
    let mut workloads = BTreeSet::new();
    for (name, pod) in selected_pods(state, name, scope) {
        if !workloads.insert((&name.namespace, &pod.workload_name)) {
            continue;
        }
        ports.seen.extend(pod.ports.iter().map(|(_, port)| port));
        for (name, service) in state
            .workloads
            .services
            .selecting(&name.namespace, &pod.labels)
        {
            for entry in service.ports.iter().chain(&service.udp_ports) {
                let target = super::ports::at_pod(entry, pod).unwrap_or(entry.port);
                ports.seen.insert(target);
                ports.mistaken.insert(entry.port, format!("it is a port of the Service {name}, and ztunnel sees the pod's port {target}"));
            }
        }
    }
    ports
}

/// Reports a policy for ztunnels whose pods have none. Without its Namespace, a pod's membership is not known.
fn outside_mesh(state: &State, name: &NamespacedName, policy: &Policy) -> Option<Finding> {
    policy.authorization.as_ref()?;
    let workload = workload_outside_mesh(state, &selected_pods(state, name, &policy.scope))?;
    let reason =
        format!("is not enforced: its pods, such as those of {workload}, are not in the mesh");
    Some(Code::Unprotected.at("spec", reason))
}

/// Whether it is an ALLOW policy with HTTP conditions, all of whose pods have a waypoint to enforce those.
fn is_left_to_waypoints(state: &State, name: &NamespacedName, policy: &Policy) -> bool {
    let is_for_requests =
        |sent: &Authorization| sent.action() == Action::Allow && sent.request_rules.is_some();
    policy.authorization.as_ref().is_some_and(is_for_requests) && {
        let pods = selected_pods(state, name, &policy.scope);
        !pods.is_empty()
            && pods
                .iter()
                .all(|(name, pod)| !waypoints_of(state, name, pod).is_empty())
    }
}

/// The workload of one of these pods, if all are outside the mesh.
fn workload_outside_mesh<'p>(
    state: &State,
    pods: &[(&NamespacedName, &'p Pod)],
) -> Option<&'p str> {
    let is_outside = |(name, pod): &(&NamespacedName, &Pod)| {
        let has_own_proxy = pod.runs_gateway
            || pod.linkerd.is_some()
            || pod.labels.contains_key(crate::wellknown::GATEWAY_NAME);
        state.workloads.namespaces.object(&name.namespace).is_some()
            && !has_own_proxy
            && !accepts_hbone(state, name, pod)
    };
    let first = pods.iter().map(|(_, pod)| &*pod.workload_name).min();
    first.filter(|_| pods.iter().all(is_outside))
}
