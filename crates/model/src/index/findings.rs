// SPDX-License-Identifier: Apache-2.0
//! All known misconfigurations by object, for `/debug/problems` and `ambient analyze`.
//!
//! Combines field problems, negative conditions and checks that have no condition. Computed on demand in one pass over
//! the store. Proxy configuration does not depend on it.

mod conditions;
mod network_policies;
mod opaque_ports;
mod references;
mod selectors;

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::{Kind, ObjectKey};

use super::Index;
use super::store::NamespaceObjects;
use crate::input::gateway_api::gateway::{Gateway, Readiness};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{Target, TargetKey};
use crate::input::kubernetes::pod::PodPhase;
use crate::input::route::{Host, ParentKey, RouteId};
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::DestinationKind;
use crate::input::waypoint::status::waypoint_bound;
use crate::object::{NamespacedName, Problem};
use crate::{status, wellknown};

/// The findings of each object that has any.
pub type Findings = BTreeMap<ObjectKey, Vec<Problem>>;

/// The traffic that an object applies to.
#[derive(Debug, Default, serde::Serialize)]
pub struct AffectedTraffic {
    /// Traffic to the services with these host names.
    pub hosts: Vec<String>,
    /// Traffic to any service or pod of the object's namespace.
    pub namespace: bool,
}

fn add(findings: &mut Findings, kind: Kind, name: &NamespacedName, problem: Problem) {
    findings.entry(name.key(kind)).or_default().push(problem);
}

impl Index {
    /// Returns all current misconfigurations.
    pub fn findings(&self) -> Findings {
        let mut findings = self.lints.clone();
        for (object, problem) in self.problems() {
            findings
                .entry(object.clone())
                .or_default()
                .push(problem.clone());
        }
        for object in self.store.status_targets.keys() {
            let parent_conditions = self
                .parents(object)
                .iter()
                .flat_map(|parent| &parent.conditions);
            let own = self.conditions(object);
            add_conditions(
                &mut findings,
                || object.clone(),
                own.iter().chain(parent_conditions),
            );
        }
        for (namespace, ns) in &self.store.namespaces {
            self.check_waypoint_labels(namespace, ns, &mut findings);
            self.check_opaque_ports(namespace, ns, &mut findings);
            self.check_selectors(namespace, ns, &mut findings);
            references::check_target_ports(self, namespace, ns, &mut findings);
            for (name, gateway) in &ns.gateways {
                if let Some(reason) = self.unsupported_class(gateway) {
                    let name = NamespacedName::new(namespace.clone(), name.clone());
                    let problem = Problem::new("spec.gatewayClassName", reason);
                    add(&mut findings, Kind::Gateway, &name, problem);
                }
            }
        }
        self.check_service_accounts(&mut findings);
        self.check_tls_policies(&mut findings);
        self.check_ingress(&mut findings);
        self.check_parents(&mut findings);
        self.check_certificate_names(&mut findings);
        self.check_gateway_workloads(&mut findings);
        self.check_network_policies(&mut findings);
        self.check_shared_services(&mut findings);
        self.check_linkerd_outbound(&mut findings);
        self.check_rate_limits(&mut findings);
        self.check_linkerd_policies(&mut findings);
        self.check_sidecars_behind_waypoints(&mut findings);
        findings
    }

    /// Namespaces and pods have no conditions; this reports the one that a Service with the same label would get.
    fn check_waypoint_labels(
        &self,
        namespace: &Arc<str>,
        ns: &NamespaceObjects,
        findings: &mut Findings,
    ) {
        let condition = |choice: &WaypointChoice| {
            let object = NamespacedName::new(namespace.clone(), namespace.clone());
            let binding = self.bind_workload(choice, &object, &mut Vec::new());
            waypoint_bound(&binding, None, DestinationKind::Workload)
        };
        let key = || ObjectKey::cluster_scoped(Kind::Namespace, &**namespace);
        add_conditions(findings, key, condition(&WaypointChoice::Unset).iter());
        for (name, pod) in &ns.pods {
            let choice = WaypointChoice::parse(&pod.labels);
            let is_gateway = pod.labels.contains_key(wellknown::GATEWAY_NAME);
            if choice != WaypointChoice::Unset && pod.phase == PodPhase::Active && !is_gateway {
                let key = || ObjectKey::namespaced(Kind::Pod, &**namespace, &**name);
                add_conditions(findings, key, condition(&choice).iter());
            }
        }
    }

    /// A Gateway that has an address, or another product's class, belongs to another controller and is not reported.
    fn unsupported_class(&self, gateway: &Gateway) -> Option<String> {
        let (class, waypoint) = (gateway.class.as_str(), wellknown::WAYPOINT_CLASS);
        if gateway.readiness == Readiness::Ready
            || [waypoint, wellknown::GATEWAY_CLASS, "istio-remote"].contains(&class)
        {
            return None;
        }
        let is_hbone = gateway
            .listeners
            .iter()
            .any(|listener| listener.protocol == "HBONE");
        let is_unknown = !self.store.classes.contains_key(class);
        if class == wellknown::EAST_WEST_CLASS {
            (!self.is_multi_cluster()).then(|| format!(
                "class {class:?} is not served: set AMBIENT_ENABLE_MULTI_NETWORK=true (chart: multiCluster.enabled)"
            ))
        } else {
            (is_unknown && (is_hbone || class.starts_with("istio"))).then(|| {
                format!("there is no GatewayClass {class:?}; a waypoint has the class {waypoint}")
            })
        }
    }

    /// Reports BackendTLSPolicies whose target no waypoint connects to. Their status has no condition for this.
    fn check_tls_policies(&self, findings: &mut Findings) {
        for (name, policy) in &self.store.tls_policies {
            for host in policy.target_keys().flat_map(|key| self.hostnames_of(key)) {
                if let Some(unapplied) = self.check_host_used(&host) {
                    let problem = Problem::new("spec.targetRefs", unapplied.message);
                    add(findings, Kind::BackendTLSPolicy, name, problem);
                }
            }
        }
    }

    /// The traffic that an object applies to. Empty for a pod, or for a policy whose selector matches, because proxies
    /// report those themselves.
    pub fn affected_by(&self, object: &ObjectKey) -> AffectedTraffic {
        let namespace = object.namespace.as_deref().unwrap_or(&object.name);
        let name = NamespacedName::new(namespace, object.name.as_str());
        let ns = self.store.objects_in(namespace);
        let for_hosts = |hosts: Vec<Host>| AffectedTraffic {
            hosts: hosts.iter().map(ToString::to_string).collect(),
            namespace: false,
        };
        let for_namespace = |namespace| AffectedTraffic {
            hosts: Vec::new(),
            namespace,
        };
        let for_targets = |targets: &[Target]| {
            let mut affected = for_namespace(targets.is_empty());
            for target in targets {
                let parent = match &target.key {
                    Ok(TargetKey::Service(name)) => Some(ParentKey::Service(name.clone())),
                    Ok(TargetKey::ServiceEntry(name)) => {
                        Some(ParentKey::ServiceEntry(name.clone()))
                    }
                    _ => None,
                };
                let hosts = parent.iter().flat_map(|parent| self.hostnames_of(parent));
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
                .flat_map(|parent| self.hostnames_of(&parent.object));
            return for_hosts(parents.chain(route.hosts.iter().cloned()).collect());
        }
        let affected = match object.kind {
            Kind::Pod | Kind::WorkloadEntry | Kind::ExternalWorkload => Some(for_namespace(false)),
            Kind::Service => Some(for_hosts(self.hostnames_of(&ParentKey::Service(name)))),
            Kind::ServiceEntry => {
                Some(for_hosts(self.hostnames_of(&ParentKey::ServiceEntry(name))))
            }
            Kind::DestinationRule => self
                .destination_rule(&name)
                .map(|rule| for_hosts(Vec::from_iter(rule.host.clone()))),
            Kind::BackendTLSPolicy => self.store.tls_policies.get(&name).map(|policy| {
                let keys = policy.target_keys();
                for_hosts(keys.flat_map(|key| self.hostnames_of(key)).collect())
            }),
            Kind::AuthorizationPolicy => {
                let policy = ns.and_then(|ns| ns.policies.get(&name.name));
                policy.map(|policy| match &policy.scope {
                    WorkloadScope::Selected(labels) => {
                        for_namespace(!self.selects_any(namespace, labels))
                    }
                    WorkloadScope::All => for_targets(&policy.targets),
                })
            }
            Kind::WasmPlugin | Kind::TrafficExtension => {
                self.plugin_targets(object.kind, name).map(for_targets)
            }
            Kind::RequestAuthentication => ns
                .and_then(|ns| ns.authentications.get(&name.name))
                .map(|policy| for_targets(&policy.targets)),
            _ => None,
        };
        affected.unwrap_or_else(|| for_namespace(true))
    }
}

fn add_conditions<'c>(
    findings: &mut Findings,
    object: impl FnOnce() -> ObjectKey,
    conditions: impl Iterator<Item = &'c status::Condition>,
) {
    let mut negative = conditions
        .filter(|condition| condition.is_negative())
        .peekable();
    if negative.peek().is_some() {
        conditions::add(findings.entry(object()).or_default(), negative);
    }
}
