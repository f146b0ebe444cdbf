// SPDX-License-Identifier: Apache-2.0
//! The path from an ingress gateway to the pods of a Service: the Service or its pods may refuse the gateway, and it may skip
//! the Service's routes.

use std::collections::{BTreeMap, BTreeSet};

use kinds::{Kind, ObjectKey};
use proto::security::{Action, Authorization};
use spiffe::SpiffeId;

use super::rules::authentications_at_gateway;
use super::{Findings, add_finding};
use crate::finding::Code;
use crate::index::policy::authorization::for_ztunnels;
use crate::index::policy::bypass::required_waypoints;
use crate::index::policy::targets::policy_namespaces;
use crate::index::routes::route::find_route;
use crate::index::routes::virtual_service::virtual_services_for;
use crate::index::state::State;
use crate::index::workloads::binding::{parent_service, waypoint_of};
use crate::index::workloads::network_policy::accepts_hbone;
use crate::input::istio::authorization_policy::Policy;
use crate::input::istio::authorization_policy::callers::{Certainty, Client, certainty};
use crate::input::istio::authorization_policy::named::Value;
use crate::input::istio::request_authentication::JwtRule;
use crate::input::istio::target_refs::TargetKey;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::{Service, ServicePort};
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
            let is_direct = waypoint.is_none() || ingress != Some(IngressUse::Waypoint);
            let path = IngressPath {
                state,
                gateway,
                name,
                service,
                waypoint: waypoint.as_ref(),
                ports,
            };
            let refusal = (path.refusal_of_pods().filter(|_| is_direct))
                .or_else(|| path.refusal_of_service())
                .or_else(|| path.removed_token());
            if let Some((object, problem)) = refusal {
                add_finding(findings, Code::GatewayRefused, object, problem);
            } else if waypoint.is_some() && ingress.is_none() {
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

struct IngressPath<'s> {
    state: &'s State,
    gateway: &'s NamespacedName,
    name: &'s NamespacedName,
    service: &'s Service,
    waypoint: Option<&'s NamespacedName>,
    /// Empty if the routes name none.
    ports: BTreeSet<u16>,
}

impl IngressPath<'_> {
    /// The gateway's identity, and what its refusal means.
    fn client(&self) -> Option<(SpiffeId, String)> {
        let Self {
            state,
            gateway,
            name,
            ..
        } = *self;
        let pod = state.ingress.workloads.pods_of(gateway).next()?;
        let principal = format!(
            "{}/ns/{}/sa/{}",
            state.mesh().trust_domain.as_str(),
            gateway.namespace,
            state.workloads.pods.get(pod)?.service_account
        );
        Some((
            format!("spiffe://{principal}").parse().ok()?,
            format!("the ingress gateway {gateway} ({principal}), so its routes to {name} fail"),
        ))
    }

    fn routed_ports(&self) -> impl Iterator<Item = &ServicePort> {
        let all = self.service.ports.iter();
        all.filter(|entry| self.ports.is_empty() || self.ports.contains(&entry.port))
    }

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
    fn refusal_of_pods(&self) -> Option<(ObjectKey, Problem)> {
        let Self {
            state,
            gateway,
            name,
            ..
        } = *self;
        let (identity, effect) = self.client()?;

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
            let refusing = self.routed_ports().map(|entry| {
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

    /// The policies with which the Service guards its ports.
    fn policies_of_service(&self) -> Vec<(&NamespacedName, &Policy)> {
        let mut targets = vec![TargetKey::Service(self.name.clone())];
        if let Some(waypoint) = self.waypoint {
            let found = self.state.workloads.gateways.get(waypoint);
            targets.extend(found.map(|found| TargetKey::GatewayClass(found.class.clone())));
            targets.push(TargetKey::Gateway(waypoint.clone()));
        }
        let all = &self.state.policy.authorizations;
        let names = targets.iter().flat_map(|target| all.by_target.get(target));
        let names = BTreeSet::from_iter(names).into_iter();
        names
            .filter_map(|name| Some((name, all.get(name)?)))
            .collect()
    }

    /// The policy of the Service that refuses the gateway on all routed ports, whatever its requests.
    fn refusal_of_service(&self) -> Option<(ObjectKey, Problem)> {
        let (identity, effect) = self.client()?;
        let policies = self.policies_of_service().into_iter();
        let policies =
            Vec::from_iter(policies.filter_map(|(name, it)| Some((name, it.at_best.clone()?))));
        let refusing = self.routed_ports().map(|entry| {
            let client = Client {
                identity: &identity,
                port: entry.port,
            };
            refusing_policy(&policies, client)
        });
        let policy = *refusing.collect::<Option<Vec<_>>>()?.first()?;
        Some((
            policy.key(Kind::AuthorizationPolicy),
            Problem::new("spec.rules", format!("it refuses {effect}")),
        ))
    }

    /// The gateway's RequestAuthentication that removes a token which the Service needs.
    fn removed_token(&self) -> Option<(ObjectKey, Problem)> {
        let Self {
            state,
            gateway,
            name,
            ..
        } = *self;
        let own = TargetKey::Service(name.clone());
        let mut of_service = Vec::from_iter(state.policy.authentications.targeting(&own));
        for waypoint in self.waypoint.iter() {
            of_service.extend(authentications_at_gateway(state, waypoint));
        }
        let reads_token = |(_, policy): &(_, &Policy)| {
            let mut values = policy.named.iter();
            policy.at_best.is_some() && values.any(|it| matches!(it.value, Value::Token { .. }))
        };
        if !of_service.iter().any(|it| it.requires_token)
            && !self.policies_of_service().iter().any(reads_token)
        {
            return None;
        }

        let at_gateway = authentications_at_gateway(state, gateway);
        let mut rules = at_gateway.iter().flat_map(|it| &it.rules);
        let removing = &rules
            .find(|JwtRule { message: rule, .. }| {
                let mut needed = of_service.iter().flat_map(|it| &it.rules);
                !rule.forward
                    && rule.cookies.is_empty()
                    && rule.params.is_empty()
                    && needed.any(|other| other.message.issuer == rule.issuer)
            })?
            .message;
        let (namespace, object) = removing.of.split_once('/')?;
        let reason = format!(
            "the ingress gateway {gateway} removes the token of {:?}, which the policies of its backend {name} need: set forwardOriginalToken",
            removing.issuer
        );
        Some((
            NamespacedName::new(namespace, object).key(Kind::RequestAuthentication),
            Problem::new("spec.jwtRules", reason),
        ))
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
