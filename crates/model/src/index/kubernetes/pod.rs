// SPDX-License-Identifier: Apache-2.0
//! Pods in the index: what a change marks dirty, and the Workload that is derived from a pod.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::index::derive::workload_resource;
use crate::index::links::{link, unlink};
use crate::index::store::NamespaceObjects;
use crate::index::{Derived, DirtyKey, Index, addresses};
use crate::input::kubernetes::pod;
use crate::input::kubernetes::pod::PodPhase;
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::Binding;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::{bypass as bypass_policy, ports, workload};
use crate::wellknown;

impl Index {
    /// The pod of this name, in any phase.
    pub fn pod(&self, namespace: &str, name: &str) -> Option<&pod::Pod> {
        self.store.objects_in(namespace)?.pods.get(name)
    }

    /// Whether the node has a pod with this service account that has not terminated.
    pub fn has_live_pod(&self, node: &str, namespace: &str, service_account: &str) -> bool {
        let on_node = self.store.pods_by_node.get(node).into_iter().flatten();
        on_node
            .filter(|name| *name.namespace == *namespace)
            .filter_map(|name| self.pod(namespace, &name.name))
            .any(|pod| pod.phase == PodPhase::Active && *pod.service_account == *service_account)
    }

    pub(in crate::index) fn set_pod(&mut self, name: &NamespacedName, after: Option<pod::Pod>) {
        let after = after.map(|after| self.interner.intern_pod(after));
        self.set_gateway_pod(name, after.as_ref());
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
            let owner = owner
                .filter(|pod| pod.phase == PodPhase::Active && pod.network == pod::PodNetwork::Own);
            addresses::assigned(owner.map_or(&[], |pod| &pod.addresses))
        });
        let key = DirtyKey::Pod(name.clone());
        self.store.addresses.replace(&key, &old, &new);
        let accounts = [before.as_ref(), after.as_ref()].map(|pod| pod.and_then(gateway_account));
        if accounts[0] != accounts[1] {
            for (gateway, _) in accounts.iter().flatten() {
                let gateway = NamespacedName::new(name.namespace.clone(), &**gateway);
                let dependents = self.gateway_dependents.get(&gateway).into_iter().flatten();
                let policies = dependents.filter(|key| {
                    matches!(
                        key,
                        DirtyKey::RequireWaypoint(_) | DirtyKey::LinkerdPolicy(_)
                    )
                });
                self.dirty.extend(policies.cloned());
            }
        }
        let labels = [before.as_ref(), after.as_ref()].map(|pod| pod.map(|pod| pod.labels.clone()));
        if let Some(before) = before {
            ns.pods_by_labels.remove(&name.name, &before.labels);
            unlink(&mut self.store.pods_by_node, &before.node, name);
        }
        if let Some(after) = after {
            ns.pods_by_labels.insert(&name.name, &after.labels);
            link(&mut self.store.pods_by_node, &after.node, name);
            ns.pods.insert(name.name.clone(), after);
        }
        self.dirty.insert(key);
        if labels[0] != labels[1] {
            let labels = labels.each_ref().map(Option::as_deref);
            self.mark_subsets_of(&name.namespace, &labels);
        }
        self.prune_namespace(&name.namespace);
    }

    pub(in crate::index) fn derive_pod(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let pod = ns.pods.get(&name.name)?;
        if pod.phase == PodPhase::Terminated || (pod.addresses.is_empty() && !pod.awaits_addresses)
        {
            return None;
        }
        let mut gateways = Vec::new();
        let own_gateway = self.instance_of(&pod.labels, name, &mut gateways);
        let (waypoint, required_waypoints) = match own_gateway {
            // A waypoint's own pods never go through a waypoint.
            Some(_) => (Binding::Unbound, None),
            None => (
                self.bind_workload(&WaypointChoice::parse(&pod.labels), name, &mut gateways),
                self.required_waypoints((name, pod), ns, &mut gateways),
            ),
        };
        let mut policies = self.policy_names(&name.namespace, ns, &pod.labels);
        policies.extend(required_waypoints.as_ref().map(|waypoints| {
            bypass_policy::name(&self.mesh.root_namespace, waypoints).to_string()
        }));
        let port_policies = self.port_policies((name, pod), ns, &mut gateways);
        let names = port_policies.iter();
        policies.extend(names.map(|policy| format!("{}/{}", name.namespace, policy.name())));
        let services = ns.services_of(&name.name, pod).into_iter();
        let services = services.map(|(service, model)| {
            let ports = if model.selector.is_empty() {
                let slices = ns.slices_referencing(&name.name, pod);
                let slices = slices.filter(|slice| slice.service == **service);
                slices
                    .flat_map(|slice| ports::slice_of_service(model, slice))
                    .collect()
            } else {
                ports::service_at_pod(model, pod)
            };
            let service = NamespacedName::new(name.namespace.clone(), service.clone());
            (workload::service_key(&self.mesh, &service), ports)
        });
        let entries = self.entries_selecting(&name.namespace, ns, &pod.labels);
        let entries = entries.map(|(key, entry)| (key, ports::entry_at_pod(entry, pod)));
        // A pod without an address can only be a client.
        let services = services.chain(entries).filter(|_| !pod.awaits_addresses);
        let message = workload::pod(
            &self.mesh,
            workload::PodInput {
                name,
                pod,
                network: self.network(),
                locality: self.store.nodes.get(&*pod.node),
                // Keys are unique: in a namespace, a Service and a ServiceEntry never own the same host.
                services: services.collect(),
                policies,
                waypoint,
                application_tunnel: own_gateway.and_then(|gateway| gateway.application_tunnel()),
            },
        );
        let mut message = self.with_network_gateway(message);
        message.linkerd = self.linkerd_of_pod(name, &ns.namespace, pod);
        self.set_opaque_ports(kinds::Kind::Pod, &mut message);
        if self.is_multi_cluster() {
            let managed = pod.labels.get(wellknown::GATEWAY_MANAGED);
            message.east_west_gateway =
                managed.is_some_and(|by| by == wellknown::EAST_WEST_MANAGED);
            for slice in ns.slices_referencing(&name.name, pod) {
                let service = NamespacedName::new(name.namespace.clone(), slice.service.as_str());
                self.add_shared_names(&service, &mut message);
            }
        }
        Some(Derived {
            resources: vec![workload_resource(message)],
            gateways,
            required_waypoints,
            port_policies,
            ..Derived::default()
        })
    }
}

/// The Gateway name and service account of an active gateway pod.
fn gateway_account(pod: &pod::Pod) -> Option<(String, Arc<str>)> {
    let gateway = pod.labels.get(wellknown::GATEWAY_NAME)?;
    (pod.phase == PodPhase::Active).then(|| (gateway.clone(), pod.service_account.clone()))
}

/// Marks the pods and WorkloadEntries that a non-empty selector matches.
pub(in crate::index) fn mark_selected(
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
pub(in crate::index) fn mark_workloads(
    namespace: &Arc<str>,
    ns: &NamespaceObjects,
    dirty: &mut BTreeSet<DirtyKey>,
) {
    let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
    dirty.extend(ns.pods.keys().map(qualify).map(DirtyKey::Pod));
    let entries = ns.workload_entries.keys();
    dirty.extend(entries.map(qualify).map(DirtyKey::WorkloadEntry));
    dirty.extend(ns.entries.keys().map(qualify).map(DirtyKey::Entry));
}
