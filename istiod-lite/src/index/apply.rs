// SPDX-License-Identifier: Apache-2.0
//! Applies one event to the store and marks the dependent keys dirty.

use std::collections::BTreeSet;
use std::sync::Arc;

use cluster::{Event, Kind, Object, ObjectKey};

mod backend_tls;
mod cross_namespace;
mod entries;
mod mesh_config;
mod policies;
mod routes;
mod telemetry;
mod traffic;
mod virtual_services;

use super::store::{NamespaceObjects, ObservedStatus, StatusTarget};
use super::{DirtyKey, Index, addresses};
use crate::model::network_policy::{self, NetworkPolicy};
use crate::model::policy::{self, WorkloadScope};
use crate::model::service::{self, Service};
use crate::model::slice::{self, Slice};
use crate::model::{
    self, Labels, NamespacedName, Parsed, Problem, gateway, lints, namespace, plugin, pod,
    service_entry, workload_entry,
};
use crate::translate::policy::{self as authorization, TargetKey};
use crate::translate::route::{self, ParentKey, Route, RouteId};
use crate::translate::{self, authentication, destination_rule};
use crate::wellknown;

impl Index {
    /// Applies one event. Returns the object's key if its status may need an update.
    pub(super) fn apply_event(&mut self, event: Event) -> Option<ObjectKey> {
        match event {
            Event::Applied(object) => match self.other_revision(&object) {
                Some(revision) => self.apply_other_revision(revision, &object),
                None => self.apply_object(&object),
            },
            Event::Deleted(key) => self.apply_deletion(key),
        }
    }

    /// The object's revision, if it belongs to another control plane.
    fn other_revision<'a>(&self, object: &'a Object) -> Option<&'a str> {
        let revision = object.labels().get(wellknown::REVISION)?.as_str();
        let is_revisioned =
            !self.revisions.is_empty() && object.kind().group().ends_with(".istio.io");
        let is_ours =
            revision.is_empty() || self.revisions.iter().any(|handled| handled == revision);
        (is_revisioned && !is_ours).then_some(revision)
    }

    /// Treats an object of another revision as deleted, but tracks its status so that our old conditions can be
    /// removed.
    fn apply_other_revision(&mut self, revision: &str, object: &Object) -> Option<ObjectKey> {
        let key = object.key();
        let before = self.store.status_targets.get(&key).cloned();
        self.apply_deletion(key.clone());
        if key.kind.is_advisory() {
            return None;
        }
        let reason = format!(
            "{revision:?} is the revision of another control plane: this one ignores the object"
        );
        let field = format!("metadata.labels[{}]", wellknown::REVISION);
        self.set_problems(&key, vec![Problem::new(field, reason)]);
        let target = StatusTarget::for_other_revision(object, ObservedStatus::from_object(object)?);
        let changed = before.as_ref() != Some(&target);
        self.store.status_targets.insert(key.clone(), target);
        changed.then_some(key)
    }

    fn apply_object(&mut self, object: &Object) -> Option<ObjectKey> {
        let key = object.key();
        let name = NamespacedName::new(self.interner.intern_str(object.namespace()), object.name());
        let mut problems = Vec::new();
        match object {
            Object::Namespace(o) => self.set_namespace(&name.name, namespace::parse(o)),
            Object::Node(o) => self.set_node(&name.name, namespace::parse_node(o)),
            Object::Pod(o) => self.set_pod(&name, Some(take_value(pod::parse(o), &mut problems))),
            Object::Service(o) => {
                let value = service::parse(o).map(|parsed| take_value(parsed, &mut problems));
                self.set_service(&name, value);
                let spec = o.spec.as_ref();
                let alias = spec.filter(|spec| spec.type_.as_deref() == Some("ExternalName"));
                self.set_alias(&name, alias.and_then(|spec| spec.external_name.as_deref()));
            }
            Object::EndpointSlice(o) => {
                let value = slice::parse(o).map(|parsed| take_value(parsed, &mut problems));
                self.set_slice(&name, value);
            }
            Object::ServiceEntry(o) => {
                self.set_entry(&name, take_value(service_entry::parse(o), &mut problems));
            }
            Object::WorkloadEntry(o) => {
                self.set_workload_entry(&name, take_value(workload_entry::parse(o), &mut problems));
            }
            Object::ConfigMap(o) if self.is_mesh_config(&name) => {
                match model::mesh_config::parse(o) {
                    Ok(config) => self.apply_mesh_config(&name.name, Some(config)),
                    Err(problem) => problems.push(problem),
                }
            }
            Object::ConfigMap(o) => {
                let bundle = translate::backend_tls::certificates(o);
                self.apply_bundle(&name, Some(bundle));
            }
            Object::Gateway(o) => {
                self.set_gateway(&name, Some(take_value(gateway::parse(o), &mut problems)));
            }
            Object::GatewayClass(o) => {
                self.set_class(
                    &name.name,
                    Some(take_value(gateway::parse_class(o), &mut problems)),
                );
            }
            Object::AuthorizationPolicy(o) => {
                let mut parsed = authorization::translate(o, &self.mesh.root_namespace);
                if !self.mesh.dry_run_at_ztunnels {
                    parsed.value.reject_dry_run();
                }
                self.set_policy(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::RequestAuthentication(o) => {
                let parsed = authentication::translate(o, &self.mesh.root_namespace);
                self.set_authentication(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::Telemetry(o) => {
                let parsed = translate::telemetry::parse(o, &self.mesh.root_namespace);
                self.set_telemetry(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::PeerAuthentication(o) => {
                let value = take_value(policy::parse_peer_authentication(o), &mut problems);
                if *name.namespace == *self.mesh.root_namespace && value.scope != WorkloadScope::All
                {
                    problems.push(Problem::new(
                        "spec.selector",
                        "has no effect in the root namespace: the policy is ignored",
                    ));
                }
                self.set_peer_authentication(&name, Some(value));
            }
            Object::HTTPRoute(o) => {
                self.apply_route(&key, name, route::http(o), &mut problems);
            }
            Object::GRPCRoute(o) => {
                self.apply_route(&key, name, route::grpc(o), &mut problems);
            }
            Object::TLSRoute(o) => {
                self.apply_route(&key, name, route::tls(o), &mut problems);
            }
            Object::TCPRoute(o) => {
                self.apply_route(&key, name, route::tcp(o), &mut problems);
            }
            Object::BackendTLSPolicy(o) => {
                let parsed = translate::backend_tls::parse(o);
                self.set_tls_policy(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::VirtualService(o) => {
                self.set_virtual_service(&name, Some(o), &mut problems);
            }
            Object::DestinationRule(o) => {
                let parsed = destination_rule::parse(o, &self.mesh);
                self.set_destination_rule(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::WasmPlugin(o) => {
                let parsed = plugin::parse(o, &self.mesh.root_namespace);
                self.set_plugin(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::NetworkPolicy(o) => self.set_network_policy(name, network_policy::parse(o)),
            _ => {}
        }
        super::replace_values(&mut self.lints, &key, lints::check(object));
        // Security kinds report their defects themselves, together with the effect.
        if !key.kind.is_security() {
            let defects = object.defects().iter();
            problems.extend(defects.map(|defect| Problem::new(&defect.field, &defect.reason)));
        }
        self.set_problems(&key, problems);
        let target = StatusTarget::new(object, ObservedStatus::from_object(object)?);
        let before = self
            .store
            .status_targets
            .insert(key.clone(), target.clone());
        (before.as_ref() != Some(&target)).then_some(key)
    }

    fn apply_deletion(&mut self, key: ObjectKey) -> Option<ObjectKey> {
        let namespace = key.namespace.as_deref().unwrap_or_default();
        let name = NamespacedName::new(self.interner.intern_str(namespace), key.name.as_str());
        match key.kind {
            Kind::Namespace => self.set_namespace(&name.name, namespace::Namespace::default()),
            Kind::Node => self.set_node(&name.name, None),
            Kind::Pod => self.set_pod(&name, None),
            Kind::Service => {
                self.set_service(&name, None);
                self.set_alias(&name, None);
            }
            Kind::EndpointSlice => self.set_slice(&name, None),
            Kind::ServiceEntry => self.set_entry(&name, None),
            Kind::WorkloadEntry => self.set_workload_entry(&name, None),
            Kind::ConfigMap if self.is_mesh_config(&name) => {
                self.apply_mesh_config(&name.name, None);
            }
            Kind::ConfigMap => self.apply_bundle(&name, None),
            Kind::Gateway => self.set_gateway(&name, None),
            Kind::GatewayClass => self.set_class(&name.name, None),
            Kind::AuthorizationPolicy => self.set_policy(&name, None),
            Kind::RequestAuthentication => self.set_authentication(&name, None),
            Kind::Telemetry => self.set_telemetry(&name, None),
            Kind::PeerAuthentication => self.set_peer_authentication(&name, None),
            kind @ (Kind::HTTPRoute | Kind::GRPCRoute | Kind::TLSRoute | Kind::TCPRoute) => {
                self.set_route(&RouteId { kind, name }, None);
            }
            Kind::BackendTLSPolicy => self.set_tls_policy(&name, None),
            Kind::VirtualService => self.set_virtual_service(&name, None, &mut Vec::new()),
            Kind::DestinationRule => self.set_destination_rule(&name, None),
            Kind::WasmPlugin => self.set_plugin(&name, None),
            Kind::NetworkPolicy => self.set_network_policy(name, None),
            _ => {}
        }
        self.lints.remove(&key);
        self.set_problems(&key, Vec::new());
        self.store.status_targets.remove(&key).map(|_| key)
    }

    fn apply_route(
        &mut self,
        key: &ObjectKey,
        name: NamespacedName,
        route: Route,
        problems: &mut Vec<Problem>,
    ) {
        let errors = route.errors.iter();
        problems.extend(errors.map(|error| Problem::new(&error.field, &error.message)));
        let id = RouteId {
            kind: key.kind,
            name,
        };
        self.set_route(&id, Some(route));
    }

    fn set_namespace(&mut self, name: &Arc<str>, after: namespace::Namespace) {
        let visibility = self.visibility(name);
        let ns = self.store.namespaces.entry(name.clone()).or_default();
        let before = std::mem::replace(&mut ns.namespace, after);
        let affects_all = (**name == *self.startup.installation.namespace
            && before.network != ns.namespace.network)
            || (**name == *self.mesh.root_namespace && before.bypass != ns.namespace.bypass);
        if before != ns.namespace {
            let mut dirty = BTreeSet::new();
            mark_namespace(name, ns, &mut dirty);
            self.dirty.extend(dirty);
            self.mark_routes_in(name);
        }
        if affects_all {
            let mut dirty = BTreeSet::new();
            for (namespace, ns) in &self.store.namespaces {
                mark_namespace(namespace, ns, &mut dirty);
            }
            self.dirty.extend(dirty);
        }
        if self.visibility(name) != visibility {
            self.mark_entries_of(name);
        }
        self.prune_namespace(name);
    }

    fn set_node(&mut self, name: &Arc<str>, after: Option<namespace::Locality>) {
        let before = match &after {
            Some(locality) => self.store.nodes.insert(name.to_string(), locality.clone()),
            None => self.store.nodes.remove(&**name),
        };
        if before != after {
            let pods = self.store.pods_by_node.get(&**name).into_iter().flatten();
            self.dirty.extend(pods.cloned().map(DirtyKey::Pod));
        }
    }

    fn set_pod(&mut self, name: &NamespacedName, after: Option<pod::Pod>) {
        let after = after.map(|after| self.interner.intern_pod(after));
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.pods.remove(&name.name);
        if before == after {
            if let Some(after) = after {
                ns.pods.insert(name.name.clone(), after);
            }
            self.prune_namespace(&name.namespace);
            return;
        }
        let [old, new] = [&before, &after].map(|pod| {
            let owner = pod.as_ref();
            let owner = owner.filter(|pod| {
                pod.phase == pod::PodPhase::Active && pod.network == pod::PodNetwork::Own
            });
            addresses::assigned(owner.map_or(&[], |pod| &pod.addresses))
        });
        let key = DirtyKey::Pod(name.clone());
        self.store.addresses.replace(&key, &old, &new);
        let accounts = [before.as_ref(), after.as_ref()].map(|pod| pod.and_then(gateway_account));
        if accounts[0] != accounts[1] {
            for (gateway, _) in accounts.iter().flatten() {
                let gateway = NamespacedName::new(name.namespace.clone(), &**gateway);
                let dependents = self.gateway_dependents.get(&gateway).into_iter().flatten();
                let policies = dependents.filter(|key| matches!(key, DirtyKey::RequireWaypoint(_)));
                self.dirty.extend(policies.cloned());
            }
        }
        let labels = [before.as_ref(), after.as_ref()].map(|pod| pod.map(|pod| pod.labels.clone()));
        if let Some(before) = before {
            ns.pods_by_labels.remove(&name.name, &before.labels);
            if let Some(pods) = self.store.pods_by_node.get_mut(&before.node) {
                pods.remove(name);
                if pods.is_empty() {
                    self.store.pods_by_node.remove(&before.node);
                }
            }
        }
        if let Some(after) = after {
            ns.pods_by_labels.insert(&name.name, &after.labels);
            self.store
                .pods_by_node
                .entry(after.node.clone())
                .or_default()
                .insert(name.clone());
            ns.pods.insert(name.name.clone(), after);
        }
        self.dirty.insert(key);
        if labels[0] != labels[1] {
            let labels = labels.each_ref().map(Option::as_deref);
            self.mark_subsets_of(&name.namespace, &labels);
        }
        self.prune_namespace(&name.namespace);
    }

    fn set_service(&mut self, name: &NamespacedName, after: Option<Service>) {
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.services.get(&name.name).cloned();
        if before != after {
            let [old, new] = [&before, &after]
                .map(|service| addresses::assigned(service.as_ref().map_or(&[], |s| &s.vips)));
            let key = DirtyKey::Service(name.clone());
            self.store.addresses.replace(&key, &old, &new);
            let mut dirty = BTreeSet::from([key]);
            for service in before
                .iter()
                .chain(&after)
                .filter(|s| !s.selector.is_empty())
            {
                mark_selected(&name.namespace, ns, &service.selector, &mut dirty);
            }
            mark_slices(name, ns, &mut dirty);
            if let Some(before) = &before {
                ns.services_by_selector.remove(&name.name, &before.selector);
            }
            match after {
                Some(after) => {
                    ns.services_by_selector.insert(&name.name, &after.selector);
                    ns.services.insert(name.name.clone(), after);
                }
                None => {
                    ns.services.remove(&name.name);
                }
            }
            self.dirty.extend(dirty);
            let hostname = Arc::from(self.mesh.hostname(&name.namespace, &name.name));
            self.dirty_hosts.insert(hostname);
            self.mark_routes_for(&ParentKey::Service(name.clone()));
            self.mark_routes_to(name);
        }
        self.prune_namespace(&name.namespace);
    }

    fn set_slice(&mut self, name: &NamespacedName, after: Option<Slice>) {
        let ns = self
            .store
            .namespaces
            .entry(name.namespace.clone())
            .or_default();
        let before = ns.slices.remove(&name.name);
        if before != after {
            self.dirty.insert(DirtyKey::Slice(name.clone()));
        }
        let pods = before.iter().chain(&after).flat_map(|slice| &slice.pods);
        let pods: BTreeSet<String> = pods.map(|pod| pod.name.clone()).collect();
        if before != after {
            let names = pods
                .iter()
                .map(|pod| NamespacedName::new(name.namespace.clone(), pod.as_str()));
            self.dirty.extend(names.map(DirtyKey::Pod));
        }
        if let Some(before) = before {
            unlink(&mut ns.slices_by_service, &before.service, &name.name);
            for pod in &before.pods {
                unlink(&mut ns.slices_by_pod, &pod.name, &name.name);
            }
        }
        if let Some(after) = after {
            link(&mut ns.slices_by_service, &after.service, &name.name);
            for pod in &after.pods {
                link(&mut ns.slices_by_pod, &pod.name, &name.name);
            }
            ns.slices.insert(name.name.clone(), after);
        }
        self.prune_namespace(&name.namespace);
    }

    fn set_gateway(&mut self, name: &NamespacedName, after: Option<gateway::Gateway>) {
        let ns = self.store.objects_in(&name.namespace);
        let before = ns.and_then(|ns| ns.gateways.get(&name.name)).cloned();
        if before == after {
            return;
        }
        self.dirty.extend(
            self.gateway_dependents
                .get(name)
                .into_iter()
                .flatten()
                .cloned(),
        );
        self.dirty.insert(DirtyKey::Waypoint(name.clone()));
        if let Some(before) = &before
            && let Some(gateways) = self.store.gateways_by_class.get_mut(&before.class)
        {
            gateways.remove(name);
            if gateways.is_empty() {
                self.store.gateways_by_class.remove(&before.class);
            }
        }
        if let Some(after) = &after {
            self.store
                .gateways_by_class
                .entry(after.class.clone())
                .or_default()
                .insert(name.clone());
        }
        // The status of a class's policies depends on whether it has any Gateway.
        for class in before
            .iter()
            .chain(&after)
            .map(|gateway| gateway.class.clone())
        {
            self.mark_policies_for(&TargetKey::GatewayClass(class));
        }
        let network = |gateway: Option<&gateway::Gateway>| {
            let gateway = gateway.and_then(|gateway| gateway.network_gateway.as_ref());
            gateway.map(|gateway| gateway.network.clone())
        };
        let (old, new) = (network(before.as_ref()), network(after.as_ref()));
        self.change_network_gateway(name, old.as_deref(), new.as_deref(), |index| {
            let ns = index.store.namespaces.entry(name.namespace.clone());
            let gateways = &mut ns.or_default().gateways;
            match after {
                Some(after) => gateways.insert(name.name.clone(), after),
                None => gateways.remove(&name.name),
            };
        });
        self.prune_namespace(&name.namespace);
    }

    fn set_class(&mut self, name: &Arc<str>, after: Option<gateway::Class>) {
        let before = match &after {
            Some(class) => self.store.classes.insert(name.to_string(), class.clone()),
            None => self.store.classes.remove(&**name),
        };
        if before != after {
            let gateways = self
                .store
                .gateways_by_class
                .get(&**name)
                .into_iter()
                .flatten();
            let dependents = gateways
                .filter_map(|gateway| self.gateway_dependents.get(gateway))
                .flatten();
            self.dirty.extend(dependents.cloned());
            self.mark_policies_for(&TargetKey::GatewayClass(name.to_string()));
        }
    }

    fn set_network_policy(&mut self, name: NamespacedName, after: Option<NetworkPolicy>) {
        match after {
            Some(after) => self.store.network_policies.insert(name, after),
            None => self.store.network_policies.remove(&name),
        };
    }

    fn set_problems(&mut self, key: &ObjectKey, problems: Vec<Problem>) {
        if problems.is_empty() {
            self.problems.remove(key);
        } else {
            self.problems.insert(key.clone(), problems);
        }
    }

    fn prune_namespace(&mut self, namespace: &Arc<str>) {
        if self
            .store
            .namespaces
            .get(namespace)
            .is_some_and(NamespaceObjects::is_empty)
        {
            self.store.namespaces.remove(namespace);
        }
    }
}

fn take_value<T>(parsed: Parsed<T>, problems: &mut Vec<Problem>) -> T {
    problems.extend(parsed.problems);
    parsed.value
}

/// The Gateway name and service account of an active gateway pod.
fn gateway_account(pod: &pod::Pod) -> Option<(String, Arc<str>)> {
    let gateway = pod.labels.get(wellknown::GATEWAY_NAME)?;
    (pod.phase == pod::PodPhase::Active).then(|| (gateway.clone(), pod.service_account.clone()))
}

/// Marks the pods and WorkloadEntries that a non-empty selector matches.
pub(super) fn mark_selected(
    namespace: &Arc<str>,
    ns: &NamespaceObjects,
    selector: &Labels,
    dirty: &mut BTreeSet<DirtyKey>,
) {
    let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
    dirty.extend(ns.selected_pods(selector).map(qualify).map(DirtyKey::Pod));
    let entries = ns.selected_workload_entries(selector);
    dirty.extend(entries.map(qualify).map(DirtyKey::WorkloadEntry));
}

/// Marks all pods, WorkloadEntries and ServiceEntries (for their inline endpoints) of a namespace.
fn mark_workloads(namespace: &Arc<str>, ns: &NamespaceObjects, dirty: &mut BTreeSet<DirtyKey>) {
    let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
    dirty.extend(ns.pods.keys().map(qualify).map(DirtyKey::Pod));
    dirty.extend(
        ns.workload_entries
            .keys()
            .map(qualify)
            .map(DirtyKey::WorkloadEntry),
    );
    dirty.extend(ns.entries.keys().map(qualify).map(DirtyKey::Entry));
}

/// Marks a service's slices and the pods that they reference.
fn mark_slices(service: &NamespacedName, ns: &NamespaceObjects, dirty: &mut BTreeSet<DirtyKey>) {
    for name in ns
        .slices_by_service
        .get(&*service.name)
        .into_iter()
        .flatten()
    {
        dirty.insert(DirtyKey::Slice(NamespacedName::new(
            service.namespace.clone(),
            name.clone(),
        )));
        for pod in ns
            .slices
            .get(name)
            .into_iter()
            .flat_map(|slice| &slice.pods)
        {
            let pod = NamespacedName::new(service.namespace.clone(), pod.name.as_str());
            dirty.insert(DirtyKey::Pod(pod));
        }
    }
}

pub(super) fn mark_namespace(
    name: &Arc<str>,
    ns: &NamespaceObjects,
    dirty: &mut BTreeSet<DirtyKey>,
) {
    let qualify = |object: &Arc<str>| NamespacedName::new(name.clone(), object.clone());
    mark_workloads(name, ns, dirty);
    dirty.extend(
        ns.services
            .keys()
            .map(|service| DirtyKey::Service(qualify(service))),
    );
    dirty.extend(
        ns.slices
            .keys()
            .map(|slice| DirtyKey::Slice(qualify(slice))),
    );
}

type Links = std::collections::HashMap<String, BTreeSet<Arc<str>>>;

fn link(links: &mut Links, from: &str, to: &Arc<str>) {
    links.entry(from.to_owned()).or_default().insert(to.clone());
}

fn unlink(links: &mut Links, from: &str, to: &str) {
    if let Some(set) = links.get_mut(from) {
        set.remove(to);
        if set.is_empty() {
            links.remove(from);
        }
    }
}
