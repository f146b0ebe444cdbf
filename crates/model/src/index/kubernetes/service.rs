// SPDX-License-Identifier: Apache-2.0
//! Services and their EndpointSlices in the index: what a change marks dirty, and the resources and conditions that are
//! derived from them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::pod::mark_selected;
use crate::index::derive::{service_resource, workload_resource};
use crate::index::links::{link, unlink};
use crate::index::store::NamespaceObjects;
use crate::index::{Derived, DirtyKey, Index, addresses, networks};
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::service::Service;
use crate::input::kubernetes::slice::Slice;
use crate::input::route::ParentKey;
use crate::input::waypoint::binding::DestinationKind;
use crate::input::waypoint::status::waypoint_bound;
use crate::object::NamespacedName;
use crate::output::xds::{service, workload};

impl Index {
    pub(in crate::index) fn service(&self, name: &NamespacedName) -> Option<&Service> {
        self.store
            .objects_in(&name.namespace)?
            .services
            .get(&name.name)
    }

    pub(in crate::index) fn set_service(&mut self, name: &NamespacedName, after: Option<Service>) {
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
            self.mark_gateway_workloads(&name.namespace);
        }
        self.prune_namespace(&name.namespace);
    }

    pub(in crate::index) fn set_slice(&mut self, name: &NamespacedName, after: Option<Slice>) {
        let ns = self.store.objects_mut(&name.namespace);
        let before = ns.slices.remove(&name.name);
        if before != after {
            self.dirty.insert(DirtyKey::Slice(name.clone()));
            for pod in before.iter().chain(&after).flat_map(|slice| &slice.pods) {
                let pod = NamespacedName::new(name.namespace.clone(), pod.name.as_str());
                self.dirty.insert(DirtyKey::Pod(pod));
            }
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

    pub(in crate::index) fn derive_service(
        &self,
        dirty_key: &DirtyKey,
        name: &NamespacedName,
    ) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let model = ns.services.get(&name.name)?;
        let mut gateways = Vec::new();
        let binding = self.bind_service(&model.waypoint, name, Visibility::Public, &mut gateways);
        let input = service::ServiceInput {
            name,
            namespace: &ns.namespace,
            network: self.network(),
            waypoint: &binding,
        };
        let mut message = service::kubernetes(&self.mesh, model, input);
        let remote_identities = self.remote_identities(&name.namespace, ns, &model.selector);
        networks::add_sans(&mut message, remote_identities);
        let split_horizon = self.add_remote_members(name, model, &mut message);
        let ingress = model.ingress.or(ns.namespace.ingress);
        let bound = waypoint_bound(&binding, ingress, DestinationKind::Service);
        // A generated Service has no status.
        let bound = bound.filter(|_| !self.is_generated(name));
        let key = workload::service_key(&self.mesh, name);
        let parent = ParentKey::Service(name.clone());
        Some(Derived {
            waypoint_resources: self.waypoint_resources(
                &parent,
                &message.hostname,
                &self.with_opaque_ports(&ns.namespace, model),
                &binding,
            ),
            resources: std::iter::once(service_resource(key, message))
                .chain(split_horizon.into_iter().map(workload_resource))
                .collect(),
            conditions: bound.into_iter().collect(),
            problems: self.shared_cluster_ips(dirty_key, &model.vips),
            gateways,
            ..Derived::default()
        })
    }

    pub(in crate::index) fn derive_slice(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let slice = ns.slices.get(&name.name)?;
        let service = ns.services.get(slice.service.as_str())?;
        let service_name = NamespacedName::new(name.namespace.clone(), slice.service.as_str());
        let messages = slice.endpoints.iter().map(|endpoint| {
            let input = workload::SliceInput {
                slice_name: name,
                slice,
                endpoint,
                service,
                network: self.network(),
            };
            let mut message = workload::slice_endpoint(&self.mesh, input);
            self.add_shared_names(&service_name, &mut message);
            workload_resource(message)
        });
        Some(Derived {
            resources: messages.collect(),
            ..Derived::default()
        })
    }
}

/// Marks a service's slices and the pods that they reference.
pub(in crate::index) fn mark_slices(
    service: &NamespacedName,
    ns: &NamespaceObjects,
    dirty: &mut BTreeSet<DirtyKey>,
) {
    let slices = ns.slices_by_service.get(&*service.name);
    for name in slices.into_iter().flatten() {
        let slice = NamespacedName::new(service.namespace.clone(), name.clone());
        dirty.insert(DirtyKey::Slice(slice));
        for pod in ns.slices.get(name).iter().flat_map(|slice| &slice.pods) {
            let pod = NamespacedName::new(service.namespace.clone(), pod.name.as_str());
            dirty.insert(DirtyKey::Pod(pod));
        }
    }
}
