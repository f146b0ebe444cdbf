// SPDX-License-Identifier: Apache-2.0
//! Every misconfiguration that the index knows, by object: for `/debug/problems` and `ambient analyze`.
//!
//! It joins the problems of fields, the negative conditions, and checks of what has no condition. It is computed on
//! request, in one pass over the facts, and nothing that proxies are sent depends on it.

mod network_policies;
mod references;
mod selectors;

use std::{collections::BTreeMap, sync::Arc};

use cluster::{Kind, ObjectKey};

use super::{Index, world::Inhabitants};
use crate::{
    facts::{
        NamespacedName, Problem,
        gateway::{Gateway, Readiness},
        mistakes::NO_INGRESS,
        pod::Life,
        policy::Reach,
        waypoint::Choice,
    },
    status,
    translate::{
        policy::{Target, TargetKey},
        route::{Host, ParentKey, RouteId},
        waypoint::Addressed,
    },
    wellknown,
};

/// The findings of each object that has any.
pub type Findings = BTreeMap<ObjectKey, Vec<Problem>>;

/// The traffic that an object is meant for.
#[derive(Debug, Default, serde::Serialize)]
pub struct Affected {
    /// Traffic to the services with these host names.
    pub hosts: Vec<String>,
    /// Traffic to any service or pod of the object's namespace.
    pub namespace: bool,
}

fn add(findings: &mut Findings, kind: Kind, name: &NamespacedName, problem: Problem) {
    let key = ObjectKey::namespaced(kind, &*name.namespace, &*name.name);
    findings.entry(key).or_default().push(problem);
}

impl Index {
    /// All that is misconfigured now.
    pub fn findings(&self) -> Findings {
        let mut findings = self.mistakes.clone();
        for (object, problem) in self.problems() {
            findings
                .entry(object.clone())
                .or_default()
                .push(problem.clone());
        }
        for object in self.world.standings.keys() {
            let of_parents = self.parents(object).iter().flat_map(|one| &one.conditions);
            let own = self.conditions(object);
            add_conditions(
                &mut findings,
                || object.clone(),
                own.iter().chain(of_parents),
            );
        }
        for (namespace, here) in &self.world.namespaces {
            self.check_waypoint_labels(namespace, here, &mut findings);
            self.check_selectors(namespace, here, &mut findings);
            references::check_target_ports(namespace, here, &mut findings);
            for (name, gateway) in &here.gateways {
                if let Some(reason) = self.unserved_class(gateway) {
                    let name = NamespacedName::new(namespace.clone(), name.clone());
                    let problem = Problem::new("spec.gatewayClassName", reason);
                    add(&mut findings, Kind::Gateway, &name, problem);
                }
            }
        }
        self.check_service_accounts(&mut findings);
        self.check_tls_policies(&mut findings);
        self.check_network_policies(&mut findings);
        findings
    }

    /// Namespaces and pods carry no conditions; this finds the one that a Service with their label would get.
    fn check_waypoint_labels(
        &self,
        namespace: &Arc<str>,
        here: &Inhabitants,
        findings: &mut Findings,
    ) {
        let condition = |choice: &Choice| {
            let object = NamespacedName::new(namespace.clone(), namespace.clone());
            let binding = self.bind(choice, &object, Addressed::Workload, &mut Vec::new());
            status::waypoint_bound(&binding, None, Addressed::Workload)
        };
        let key = || ObjectKey::cluster_wide(Kind::Namespace, &**namespace);
        add_conditions(findings, key, condition(&Choice::Unset).iter());
        for (name, pod) in &here.pods {
            let choice = Choice::read(&pod.labels);
            let is_gateway = pod.labels.contains_key(wellknown::GATEWAY_NAME);
            if choice != Choice::Unset && pod.life == Life::Live && !is_gateway {
                let key = || ObjectKey::namespaced(Kind::Pod, &**namespace, &**name);
                add_conditions(findings, key, condition(&choice).iter());
            }
        }
    }

    /// A Gateway that has an address, or a class of another product, is some other controller's.
    fn unserved_class(&self, gateway: &Gateway) -> Option<String> {
        let (class, waypoint) = (gateway.class.as_str(), wellknown::WAYPOINT_CLASS);
        if gateway.readiness == Readiness::Ready || [waypoint, "istio-remote"].contains(&class) {
            return None;
        }
        let is_hbone = gateway.listeners.iter().any(|one| one.protocol == "HBONE");
        let is_unknown = !self.world.classes.contains_key(class);
        if ["istio", "istio-east-west"].contains(&class) {
            Some(format!("class {class:?} is not served: {NO_INGRESS}"))
        } else {
            (is_unknown && (is_hbone || class.starts_with("istio"))).then(|| {
                format!("there is no GatewayClass {class:?}; a waypoint has the class {waypoint}")
            })
        }
    }

    /// A BackendTLSPolicy's status has no condition for this.
    fn check_tls_policies(&self, findings: &mut Findings) {
        for (name, policy) in &self.world.tls_policies {
            let targets = policy
                .targets
                .iter()
                .filter_map(|one| one.key.as_ref().ok());
            for host in targets.flat_map(|key| self.names_led_to(key)) {
                if let Some(unapplied) = self.unreached(&host) {
                    let problem = Problem::new("spec.targetRefs", unapplied.message);
                    add(findings, Kind::BackendTLSPolicy, name, problem);
                }
            }
        }
    }

    /// Which traffic an object is meant for. Nothing for a pod, or for a policy whose selector matches: a proxy names
    /// those itself.
    pub fn affected_by(&self, object: &ObjectKey) -> Affected {
        let namespace = object.namespace.as_deref().unwrap_or(&object.name);
        let name = NamespacedName::new(namespace, object.name.as_str());
        let here = self.world.inhabitants(namespace);
        let of_hosts = |hosts: Vec<Host>| Affected {
            hosts: hosts.iter().map(ToString::to_string).collect(),
            namespace: false,
        };
        let whole = |namespace| Affected {
            hosts: Vec::new(),
            namespace,
        };
        let of_targets = |targets: &[Target]| {
            let mut affected = whole(targets.is_empty());
            for target in targets {
                let parent = match &target.key {
                    Ok(TargetKey::Service(name)) => Some(ParentKey::Service(name.clone())),
                    Ok(TargetKey::Entry(name)) => Some(ParentKey::Entry(name.clone())),
                    _ => None,
                };
                let hosts = parent.iter().flat_map(|parent| self.names_led_to(parent));
                affected.hosts.extend(hosts.map(|host| host.to_string()));
                affected.namespace |= parent.is_none();
            }
            affected
        };
        let id = RouteId {
            kind: object.kind,
            name: name.clone(),
        };
        if let Some(route) = self.route(&id) {
            let parents = route
                .parents
                .iter()
                .flat_map(|one| self.names_led_to(&one.object));
            return of_hosts(parents.chain(route.hosts.iter().cloned()).collect());
        }
        let affected = match object.kind {
            Kind::Pod | Kind::WorkloadEntry => Some(whole(false)),
            Kind::Service => Some(of_hosts(self.names_led_to(&ParentKey::Service(name)))),
            Kind::ServiceEntry => Some(of_hosts(self.names_led_to(&ParentKey::Entry(name)))),
            Kind::DestinationRule => self
                .rule(&name)
                .map(|rule| of_hosts(Vec::from_iter(rule.host.clone()))),
            Kind::BackendTLSPolicy => self.world.tls_policies.get(&name).map(|policy| {
                let keys = policy
                    .targets
                    .iter()
                    .filter_map(|one| one.key.as_ref().ok());
                of_hosts(keys.flat_map(|key| self.names_led_to(key)).collect())
            }),
            Kind::AuthorizationPolicy => {
                let policy = here.and_then(|here| here.policies.get(&name.name));
                policy.map(|policy| match &policy.reach {
                    Reach::Selected(labels) => whole(!self.selects_any(namespace, labels)),
                    Reach::All => of_targets(&policy.targets),
                })
            }
            Kind::RequestAuthentication => here
                .and_then(|here| here.authentications.get(&name.name))
                .map(|one| of_targets(&one.targets)),
            _ => None,
        };
        affected.unwrap_or_else(|| whole(true))
    }
}

fn add_conditions<'c>(
    findings: &mut Findings,
    object: impl FnOnce() -> ObjectKey,
    conditions: impl Iterator<Item = &'c status::Condition>,
) {
    let mut negative = conditions.filter(|one| one.is_negative()).peekable();
    if negative.peek().is_some() {
        status::problems::add(findings.entry(object()).or_default(), negative);
    }
}
