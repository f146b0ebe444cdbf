// SPDX-License-Identifier: Apache-2.0
//! Waypoint bypass prevention: finds the waypoints that a pod requires, and derives the policy that allows only them.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::derive::authorization_resource;
use super::store::NamespaceObjects;
use super::{Derived, Index};
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::pod::{Pod, PodPhase};
use crate::input::waypoint::binding::Binding;
use crate::input::waypoint::{Bypass, WaypointChoice};
use crate::object::{Labels, NamespacedName};
use crate::output::xds::bypass;
use crate::wellknown;

impl Index {
    /// The only waypoints that may send traffic to a pod. `None` if bypass is allowed or the pod has no waypoint.
    pub(super) fn required_waypoints(
        &self,
        (name, pod): (&NamespacedName, &Pod),
        ns: &NamespaceObjects,
        gateways: &mut Vec<NamespacedName>,
    ) -> Option<Arc<[NamespacedName]>> {
        let services = ns.services_of(&name.name, pod);
        let root = self.store.objects_in(&self.mesh.root_namespace);
        let setting = Bypass::for_pod(
            pod.bypass,
            services.values().map(|service| service.bypass),
            ns.namespace.bypass,
            root.and_then(|root| root.namespace.bypass),
        );
        if setting == Bypass::Allowed {
            return None;
        }
        let waypoints = self.waypoints_of((name, pod), ns, gateways);
        (!waypoints.is_empty()).then(|| waypoints.into_iter().collect())
    }

    /// The waypoints of a pod and of the services that it backs.
    pub(super) fn waypoints_of(
        &self,
        (name, pod): (&NamespacedName, &Pod),
        ns: &NamespaceObjects,
        gateways: &mut Vec<NamespacedName>,
    ) -> BTreeSet<NamespacedName> {
        let choice = WaypointChoice::parse(&pod.labels);
        let own = self.bind_workload(&choice, name, gateways);
        let mut waypoints: BTreeSet<NamespacedName> = requested_gateways(&own).cloned().collect();
        let services = ns.services_of(&name.name, pod).into_iter();
        let services = services.map(|(name, model)| (name, &model.waypoint, Visibility::Public));
        let visibility = self.visibility(&name.namespace);
        let entries = ns.entries_selecting(&pod.labels);
        let entries = entries.map(|(name, model)| (name, &model.waypoint, visibility));
        for (object, config, visibility) in services.chain(entries) {
            let object = NamespacedName::new(name.namespace.clone(), object.clone());
            let binding = self.bind_service(config, &object, visibility, gateways);
            waypoints.extend(requested_gateways(&binding).cloned());
        }
        waypoints
    }

    /// The policy that denies all other sources. Exists only while a pod requires it.
    pub(super) fn derive_require_waypoint(
        &self,
        waypoints: &Arc<[NamespacedName]>,
    ) -> Option<Derived> {
        self.required_waypoint_refs.get(waypoints)?;
        let key = bypass::name(&self.mesh.root_namespace, waypoints);
        let accounts: BTreeSet<(&str, &str)> = waypoints
            .iter()
            .flat_map(|waypoint| self.accounts_of(waypoint))
            .collect();
        let authorization = bypass::authorization(&self.mesh, &key, &accounts);
        Some(Derived {
            resources: vec![authorization_resource(&key, &authorization)],
            gateways: waypoints.to_vec(),
            ..Derived::default()
        })
    }

    /// The service accounts of a Gateway's pods, each with its namespace.
    pub(super) fn accounts_of(&self, gateway: &NamespacedName) -> Vec<(&str, &str)> {
        let Some((namespace, ns)) = self.store.namespaces.get_key_value(&gateway.namespace) else {
            return Vec::new();
        };
        let label = (wellknown::GATEWAY_NAME.to_owned(), gateway.name.to_string());
        let selector = Labels::from([label]);
        let pods = ns.selected_pods(&selector);
        let active = pods
            .filter_map(|pod| ns.pods.get(pod))
            .filter(|pod| pod.phase == PodPhase::Active);
        active
            .map(|pod| (&**namespace, &*pod.service_account))
            .collect()
    }
}

/// The Gateways that a binding names, including unusable ones. Traffic that requires a missing waypoint is therefore
/// denied.
fn requested_gateways(binding: &Binding) -> impl Iterator<Item = &NamespacedName> {
    let rejected = match binding {
        Binding::Rejected { gateway, .. } => Some(gateway),
        Binding::Unbound | Binding::Bound { .. } => None,
    };
    rejected.into_iter().chain(binding.gateways())
}
