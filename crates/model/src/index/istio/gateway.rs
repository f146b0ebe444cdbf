// SPDX-License-Identifier: Apache-2.0
//! Ingress gateways as Istio's kinds see them: workloads that selectors match. A gateway is a Gateway API Gateway, or
//! a Deployment that runs the proxy in gateway mode without one.
//!
//! ```text
//!  pods, Services, Istio Gateways, Secrets ─► GatewayWorkload ─► listeners, VirtualService routes, policies
//! ```
//!
//! A [`GatewayWorkload`] is recomputed as a whole before any key is derived. A selector matches a gateway if it matches
//! any of its pods.

mod findings;
mod listeners;
mod policies;
mod routes;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kinds::Kind;
use proto::waypoint as wire;

use self::listeners::{Listeners, is_compatible};
use crate::index::links::{link, unlink};
use crate::index::store::replace;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::gateway::IstioGateway;
use crate::input::istio::topology::Topology;
use crate::input::kubernetes::pod::{Pod, PodPhase};
use crate::input::route::RouteId;
use crate::object::{Labels, NamespacedName, Problem, selects};
use crate::status::{GATEWAY_ACCEPTED, Verdict, condition, summarize};
use crate::wellknown;

/// Begins the name of a gateway that has no Gateway object. No object's name has a colon.
const WORKLOAD_PREFIX: &str = "workload:";

/// The part of the store for Istio's Gateways.
#[derive(Debug, Default)]
pub(in crate::index) struct IstioIngress {
    objects: BTreeMap<NamespacedName, IstioGateway>,
    /// The active pods that claim to be instances of each gateway.
    pods: HashMap<NamespacedName, BTreeSet<Arc<str>>>,
    /// The VirtualServices that are bound to each Istio Gateway.
    virtual_services: HashMap<NamespacedName, BTreeSet<NamespacedName>>,
    workloads: BTreeMap<NamespacedName, GatewayWorkload>,
}

/// What an ingress gateway's pods and the Istio Gateways that select them add up to.
#[derive(Debug, Default, PartialEq)]
struct GatewayWorkload {
    /// The distinct label sets of its pods.
    labels: BTreeSet<Arc<Labels>>,
    topology: Topology,
    listeners: Listeners,
}

impl GatewayWorkload {
    fn is_selected_by(&self, selector: &Labels) -> bool {
        self.labels.iter().any(|labels| selects(selector, labels))
    }
}

/// The gateway that a pod is an instance of, if that is an ingress gateway.
fn gateway_of(namespace: &Arc<str>, pod: &Pod) -> Option<NamespacedName> {
    let name = match pod.labels.get(wellknown::GATEWAY_NAME) {
        _ if pod.phase != PodPhase::Active || !pod.runs_gateway => return None,
        Some(name) => name.clone(),
        None => format!("{WORKLOAD_PREFIX}{}", pod.workload_name),
    };
    Some(NamespacedName::new(namespace.clone(), name))
}

impl Index {
    /// The gateway of a pod that runs in gateway mode and belongs to no Gateway API Gateway.
    pub fn workload_gateway(&self, namespace: &str, pod: &str) -> Option<NamespacedName> {
        let gateway = gateway_of(&namespace.into(), self.pod(namespace, pod)?)?;
        (self.is_workload_gateway(&gateway) && self.is_ingress(&gateway)).then_some(gateway)
    }

    pub(in crate::index) fn is_workload_gateway(&self, name: &NamespacedName) -> bool {
        name.name.starts_with(WORKLOAD_PREFIX) && self.store.istio_ingress.pods.contains_key(name)
    }

    /// Adds the listeners of the Istio Gateways that select a gateway, unless they conflict with its own, and the Secrets
    /// whose keys they need.
    pub(in crate::index) fn add_istio_listeners(
        &self,
        gateway: &NamespacedName,
        message: &mut wire::Gateway,
        keys: &mut BTreeSet<NamespacedName>,
    ) {
        let Some(workload) = self.store.istio_ingress.workloads.get(gateway) else {
            return;
        };
        message.proxy_protocol = workload.topology.proxy_protocol;
        let own = message.listeners.len();
        for listener in &workload.listeners.messages {
            let conflicts = |other: &wire::Listener| {
                other.port == listener.target_port
                    && (other.hostname == listener.hostname
                        || !is_compatible(other.kind(), listener.kind()))
            };
            if !message.listeners[..own].iter().any(conflicts) {
                let names = listener.tls.iter().flat_map(|tls| &tls.certificates);
                let names = names.filter_map(|name| name.split_once('/'));
                keys.extend(names.map(|(namespace, name)| NamespacedName::new(namespace, name)));
                message.listeners.push(listener.clone());
            }
        }
    }

    /// Whether a gateway is an ingress gateway, as of the last time that its listeners were resolved.
    pub(in crate::index) fn has_gateway_workload(&self, gateway: &NamespacedName) -> bool {
        self.store.istio_ingress.workloads.contains_key(gateway)
    }

    /// The Secrets that Istio Gateways refer to.
    pub(in crate::index) fn istio_secrets(&self) -> impl Iterator<Item = &NamespacedName> {
        let workloads = self.store.istio_ingress.workloads.values();
        workloads.flat_map(|workload| &workload.listeners.secrets)
    }

    /// The ingress gateways that the objects of a namespace can select.
    pub(in crate::index) fn gateways_below<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = &'a NamespacedName> {
        let is_root = namespace == self.mesh.root_namespace;
        let all = self.store.istio_ingress.workloads.keys();
        all.filter(move |gateway| is_root || *gateway.namespace == *namespace)
    }

    /// Marks the listeners of the gateways in a namespace, or of all for the root namespace.
    pub(in crate::index) fn mark_gateway_workloads(&mut self, namespace: &str) {
        let gateways: Vec<_> = self.gateways_below(namespace).cloned().collect();
        self.dirty_gateways.extend(gateways);
    }

    pub(in crate::index) fn set_gateway_pod(&mut self, name: &NamespacedName, after: Option<&Pod>) {
        let before = self.pod(&name.namespace, &name.name);
        let pods = before.into_iter().chain(after);
        let shared = pods.flat_map(|pod| self.policies_shared_with_gateways(&name.namespace, pod));
        let shared: Vec<_> = shared.map(DirtyKey::Policy).collect();
        let [before, after] = [before, after].map(|pod| gateway_of(&name.namespace, pod?));
        self.dirty.extend(shared);
        if let Some(gateway) = &before {
            unlink(&mut self.store.istio_ingress.pods, gateway, &name.name);
        }
        if let Some(gateway) = &after {
            link(&mut self.store.istio_ingress.pods, gateway, &name.name);
        }
        self.dirty_gateways.extend(before.into_iter().chain(after));
    }

    pub(in crate::index) fn set_istio_gateway(
        &mut self,
        name: &NamespacedName,
        after: Option<IstioGateway>,
    ) {
        if replace(&mut self.store.istio_ingress.objects, name, after.clone()) != after {
            self.mark_istio_gateway(name);
            self.mark_gateway_workloads(&self.mesh.root_namespace.clone());
        }
    }

    /// Marks the status of an Istio Gateway, and the VirtualServices that are bound to it.
    fn mark_istio_gateway(&mut self, name: &NamespacedName) {
        self.dirty.insert(DirtyKey::IstioGateway(name.clone()));
        let bound = self.store.istio_ingress.virtual_services.get(name);
        let ids = bound.into_iter().flatten().map(|name| RouteId {
            kind: Kind::VirtualService,
            name: name.clone(),
        });
        self.dirty.extend(ids.map(DirtyKey::Route));
    }

    /// Recomputes a gateway's [`GatewayWorkload`], and marks what depends on the parts that changed.
    pub(in crate::index) fn refresh_gateway_workload(&mut self, name: &NamespacedName) {
        let after = self.is_ingress(name).then(|| self.gateway_workload(name));
        let workloads = &mut self.store.istio_ingress.workloads;
        if workloads.get(name) == after.as_ref() {
            return;
        }
        let before = replace(workloads, name, after);
        let both = [before.as_ref(), workloads.get(name)];
        let is_relabelled = both[0].map(|old| &old.labels) != both[1].map(|new| &new.labels);
        let objects = both.into_iter().flatten();
        let objects = objects.flat_map(|workload| workload.listeners.objects.keys().cloned());
        for object in objects.collect::<BTreeSet<_>>() {
            self.mark_istio_gateway(&object);
        }
        self.dirty.insert(DirtyKey::Waypoint(name.clone()));
        if is_relabelled {
            self.mark_selecting_policies(&name.namespace);
        }
    }

    fn gateway_workload(&self, name: &NamespacedName) -> GatewayWorkload {
        let names = self
            .store
            .istio_ingress
            .pods
            .get(name)
            .into_iter()
            .flatten();
        let pods: Vec<&Pod> = names
            .filter_map(|pod| self.pod(&name.namespace, pod))
            .collect();
        let mut labels: BTreeSet<_> = pods.iter().map(|pod| pod.labels.clone()).collect();
        if labels.is_empty() {
            let label = (wellknown::GATEWAY_NAME.to_owned(), name.name.to_string());
            labels.insert(Arc::new([label].into()));
        }
        let config = &self.store.mesh_config;
        let mut workload = GatewayWorkload {
            labels,
            topology: pods
                .iter()
                .find_map(|pod| pod.topology)
                .unwrap_or(Topology {
                    trusted_hops: config.trusted_hops,
                    proxy_protocol: config.proxy_protocol,
                }),
            listeners: Listeners::default(),
        };
        let objects = self.store.istio_ingress.objects.iter();
        let mut objects: Vec<_> = objects
            .filter(|(_, object)| workload.is_selected_by(&object.selector))
            .collect();
        objects.sort_by_key(|(name, object)| (object.created, *name));
        workload.listeners = self.plan_listeners(name, &pods, &objects);
        workload
    }

    /// Derives the status of an Istio Gateway.
    pub(in crate::index) fn derive_istio_gateway(&self, name: &NamespacedName) -> Option<Derived> {
        let object = self.store.istio_ingress.objects.get(name)?;
        let (mut selected, mut serving, mut problems) = (Vec::new(), Vec::new(), Vec::new());
        for (gateway, workload) in &self.store.istio_ingress.workloads {
            let Some(servers) = workload.listeners.objects.get(name) else {
                continue;
            };
            selected.push(gateway.clone());
            for server in servers {
                let is_served =
                    |listener: &wire::Listener| self.served_listeners(gateway).contains(listener);
                let conflict = (!workload.listeners.of(server).all(is_served))
                    .then(|| "conflicts with a listener of the Gateway API Gateway".to_owned());
                problems.extend(server.errors.iter().chain(&conflict).map(|error| {
                    let field = format!("spec.servers[{}]", server.index);
                    Problem::new(field, format!("at {gateway}: {error}"))
                }));
            }
            if servers.iter().any(|server| !server.listeners.is_empty()) {
                serving.push(gateway);
            }
        }
        if selected.is_empty() {
            let reason = "matches no pod that runs Culvert's proxy with PROXY_MODE=gateway";
            problems.push(Problem::new("spec.selector", reason));
        }
        let all: Vec<_> = object.problems.iter().chain(&problems).collect();
        let (verdict, reason, message) = match (serving.is_empty(), all.is_empty()) {
            (true, _) if selected.is_empty() => (Verdict::False, "TargetNotFound", summarize(&all)),
            (true, _) => (Verdict::False, "Invalid", summarize(&all)),
            (false, false) => (Verdict::True, "PartiallyInvalid", summarize(&all)),
            (false, true) => (Verdict::True, "Accepted", served_by(&serving)),
        };
        Some(Derived {
            conditions: vec![condition(GATEWAY_ACCEPTED, verdict, reason, message)],
            problems,
            gateways: selected,
            ..Derived::default()
        })
    }
}

fn served_by(gateways: &[&NamespacedName]) -> String {
    format!("applied by {}", summarize(gateways).replace("; ", ", "))
}
