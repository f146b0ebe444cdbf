// SPDX-License-Identifier: Apache-2.0
//! The path from an ingress gateway to the pods of a Service: the pods may refuse the gateway, or it may skip their waypoint.

use std::collections::{BTreeMap, BTreeSet};

use kinds::{Kind, ObjectKey};
use proto::security::{Action, Authorization};
use proto::waypoint::PolicyAction;

use super::{Findings, add_finding};
use crate::finding::Code;
use crate::index::ingress::policies::selecting_gateway;
use crate::index::policy::authorization::{for_ztunnels, policies_for};
use crate::index::policy::bypass::required_waypoints;
use crate::index::policy::targets::policy_namespaces;
use crate::index::routes::route::find_route;
use crate::index::routes::virtual_service::virtual_services_for;
use crate::index::state::State;
use crate::index::workloads::binding::{parent_service, waypoint_of};
use crate::index::workloads::network_policy::accepts_hbone;
use crate::input::istio::authorization_policy::callers::{Certainty, Client, certainty};
use crate::input::istio::target_refs::TargetKey;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::Service;
use crate::input::route::{ParentKey, Reference};
use crate::input::waypoint::IngressUse;
use crate::object::{NamespacedName, Problem, selects};

/// The most workloads of one Service that are checked.
const MAX_WORKLOADS: usize = 8;

pub(super) fn check(state: &State, findings: &mut Findings) {
    for (name, service) in state.workloads.services.objects().iter() {
        let host = state.mesh().hostname(&name.namespace, &name.name);
        let ingress = service
            .ingress
            .or(state.workloads.namespaces.get(&name.namespace).ingress);
        for (gateway, ports) in routed_ports(state, name, &host) {
            let waypoint = waypoint_of(state, name, service);
            if waypoint.is_some() && ingress == Some(IngressUse::Waypoint) {
                break;
            }

            let path = DirectPath {
                state,
                gateway,
                name,
                service,
                ports,
            };
            if let Some((object, problem)) = path.refusal() {
                add_finding(findings, Code::GatewayRefused, object, problem);
            } else if let (Some(waypoint), None) = (waypoint, ingress) {
                path.skipped_policies(&waypoint, findings);
                path.skipped_routes(&host, findings);
            }
        }
    }
}

/// The gateways that route to a Service, each with the ports that its routes name.
fn routed_ports<'s>(
    state: &'s State,
    service: &NamespacedName,
    hostname: &str,
) -> BTreeMap<&'s NamespacedName, BTreeSet<u16>> {
    let mut all = BTreeMap::<_, BTreeSet<u16>>::new();
    for id in state.ingress.routes.routes_to(hostname) {
        let targets = find_route(state, id)
            .into_iter()
            .flat_map(|route| route.targets());
        let ports = Vec::from_iter(targets.filter_map(|(_, target)| match &target.reference {
            Reference::Service { name, port } if name == service => Some(*port),
            Reference::Destination { host, port, .. } if **host == *hostname => *port,
            _ => None,
        }));
        for gateway in state.ingress.routes.gateways_of(id) {
            all.entry(gateway).or_default().extend(&ports);
        }
    }
    all
}

struct DirectPath<'s> {
    state: &'s State,
    gateway: &'s NamespacedName,
    name: &'s NamespacedName,
    service: &'s Service,
    /// Empty if the routes name none.
    ports: BTreeSet<u16>,
}

impl DirectPath<'_> {
    /// One mesh pod of each workload.
    fn pods(&self) -> Vec<(&NamespacedName, &Pod)> {
        if self.service.selector.is_empty() {
            return Vec::new();
        }
        let mut pods = self
            .state
            .workloads
            .pods
            .selected(&self.name.namespace, &self.service.selector);
        pods.sort_by_key(|(name, _)| *name);
        pods.retain(|(name, pod)| accepts_hbone(self.state, name, pod));
        pods.dedup_by_key(|(_, pod)| &pod.workload_name);
        pods.truncate(MAX_WORKLOADS);
        pods
    }

    /// The policies that a pod's ztunnel enforces.
    fn policies_of(&self, pod: &Pod) -> Vec<(&NamespacedName, Authorization)> {
        let state = self.state;
        let all = policy_namespaces(state, &self.name.namespace).flat_map(|namespace| {
            state
                .policy
                .authorizations
                .objects()
                .in_namespace(namespace)
        });
        all.filter(|(_, policy)| selects(policy.scope.labels(), &pod.labels))
            .filter_map(|(name, policy)| {
                Some((
                    name,
                    for_ztunnels(state, policy).filter(|sent| !sent.dry_run)?,
                ))
            })
            .collect()
    }

    /// The object that makes a workload refuse the gateway on all routed ports.
    fn refusal(&self) -> Option<(ObjectKey, Problem)> {
        let Self {
            state,
            gateway,
            name,
            service,
            ..
        } = *self;
        let account = &state
            .workloads
            .pods
            .get(state.ingress.workloads.pods_of(gateway).next()?)?
            .service_account;
        let principal = format!(
            "{}/ns/{}/sa/{account}",
            state.mesh().trust_domain.as_str(),
            gateway.namespace
        );
        let identity = format!("spiffe://{principal}").parse().ok()?;
        let effect =
            format!("the ingress gateway {gateway} ({principal}), so its routes to {name} fail");

        self.pods().into_iter().find_map(|(pod_name, pod)| {
            let workload = &pod.workload_name;
            let services = Vec::from_iter(
                state
                    .workloads
                    .services
                    .selecting(&name.namespace, &pod.labels),
            );
            if required_waypoints(
                state,
                pod_name,
                &pod.labels,
                pod.bypass,
                services.into_iter(),
            )
            .is_some_and(|required| !required.contains(gateway))
            {
                let reason =
                    format!("the pods of {workload} require their waypoint and refuse {effect}");
                return Some((
                    name.key(Kind::Service),
                    Problem::new("metadata.labels", reason),
                ));
            }

            let policies = self.policies_of(pod);
            let routed = service
                .ports
                .iter()
                .filter(|entry| self.ports.is_empty() || self.ports.contains(&entry.port));
            let refusing = routed.map(|entry| {
                refusing_policy(
                    &policies,
                    Client {
                        identity: &identity,
                        port: super::ports::at_pod(entry, pod)?,
                    },
                )
            });
            let policy = *refusing.collect::<Option<Vec<_>>>()?.first()?;
            Some((
                policy.key(Kind::AuthorizationPolicy),
                Problem::new(
                    "spec.rules",
                    format!("the pods of {workload} refuse {effect}"),
                ),
            ))
        })
    }

    fn skipped_policies(&self, waypoint: &NamespacedName, findings: &mut Findings) {
        let Self {
            state,
            gateway,
            name,
            ..
        } = *self;
        let at_gateway = policies_for(state, &TargetKey::Gateway(gateway.clone()));
        // Where outside clients have rules of their own, the waypoint's ALLOW policies are for the mesh alone.
        let has_own_rules = !at_gateway.is_empty()
            || selecting_gateway(state, &state.policy.authorizations.gateway_scopes, gateway)
                .next()
                .is_some()
            || self
                .pods()
                .iter()
                .flat_map(|(_, pod)| self.policies_of(pod))
                .any(|(_, policy)| policy.action() == Action::Allow);

        let mut targets = vec![
            TargetKey::Service(name.clone()),
            TargetKey::Gateway(waypoint.clone()),
        ];
        targets.extend(
            state
                .workloads
                .gateways
                .get(waypoint)
                .map(|found| TargetKey::GatewayClass(found.class.clone())),
        );
        let all = &state.policy.authorizations;
        for policy_name in
            BTreeSet::from_iter(targets.iter().flat_map(|target| all.by_target.get(target)))
        {
            let Some(policy) = all
                .get(policy_name)
                .and_then(|policy| policy.for_waypoints.as_ref())
            else {
                continue;
            };
            let is_repeated = at_gateway
                .iter()
                .any(|other| other.action == policy.action && other.rules == policy.rules);
            let restricts = match policy.action() {
                PolicyAction::Allow => !has_own_rules,
                PolicyAction::Audit => false,
                _ => !is_repeated,
            };
            if restricts && !policy.dry_run {
                let reason = format!(
                    "does not apply to outside clients: the ingress gateway {gateway} routes to {name} without its waypoint"
                );
                add_finding(
                    findings,
                    Code::WaypointSkipped,
                    policy_name.key(Kind::AuthorizationPolicy),
                    Problem::new("spec.targetRefs", reason),
                );
            }
        }
    }

    fn skipped_routes(&self, host: &str, findings: &mut Findings) {
        let Self {
            state,
            gateway,
            name,
            ..
        } = *self;
        let parent = ParentKey::Service(name.clone());
        let has_routes = state.routes.gateway_api.of_parent(&parent).next().is_some()
            || parent_service(state, &parent).is_some_and(|(_, binding)| {
                !virtual_services_for(state, host, &name.namespace, &binding).is_empty()
            });
        if !has_routes {
            return;
        }

        let routes = &state.ingress.routes;
        for id in routes
            .routes_to(host)
            .into_iter()
            .filter(|id| routes.gateways_of(id).any(|other| other == gateway))
        {
            let reason = format!(
                "the routes of {name} do not apply to its traffic: {gateway} skips the waypoint"
            );
            add_finding(
                findings,
                Code::RoutesSkipped,
                id.name.key(id.kind),
                Problem::new("spec", reason),
            );
        }
    }
}

/// A DENY policy that is sure to match or, if no ALLOW policy can, the one with most rules.
fn refusing_policy<'p>(
    policies: &[(&'p NamespacedName, Authorization)],
    client: Client<'_>,
) -> Option<&'p NamespacedName> {
    let (allowing, denying): (Vec<_>, Vec<_>) = policies
        .iter()
        .partition(|(_, policy)| policy.action() == Action::Allow);
    if let Some((name, _)) = denying
        .iter()
        .find(|(_, policy)| certainty(policy, client) == Certainty::Always)
    {
        return Some(name);
    }
    let (name, _) = allowing
        .iter()
        .max_by_key(|(_, policy)| policy.rules.len())?;
    allowing
        .iter()
        .all(|(_, policy)| certainty(policy, client) == Certainty::Never)
        .then_some(name)
}
