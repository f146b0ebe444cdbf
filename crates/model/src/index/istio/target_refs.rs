// SPDX-License-Identifier: Apache-2.0
//! The `targetRefs` of policies: marks their targets dirty, and resolves them for the status.

use std::sync::Arc;

use crate::index::{DirtyKey, Index};
use crate::input::gateway_api::gateway::Readiness;
use crate::input::istio::authorization_policy::status;
use crate::input::istio::authorization_policy::status::TargetState;
use crate::input::istio::target_refs::{Target, TargetKey};
use crate::input::route::ParentKey;
use crate::input::waypoint::binding::Binding;
use crate::object::NamespacedName;
use crate::wellknown;

const EAST_WEST_TARGET: &str =
    "is served by east-west gateways, which enforce only AuthorizationPolicies with a selector";

impl Index {
    /// Marks the waypoint configuration of these targets.
    pub(in crate::index) fn mark_targets<'k>(&mut self, keys: impl Iterator<Item = &'k TargetKey>) {
        for key in keys {
            let dirty_key = match key {
                TargetKey::Gateway(name) => DirtyKey::Waypoint(name.clone()),
                TargetKey::Service(name) => DirtyKey::Service(name.clone()),
                TargetKey::ServiceEntry(name) => DirtyKey::Entry(name.clone()),
                TargetKey::GatewayClass(class) => {
                    let gateways = self.store.gateways_by_class.get(class);
                    let gateways = gateways.into_iter().flatten().cloned();
                    self.dirty.extend(gateways.map(DirtyKey::Waypoint));
                    continue;
                }
                TargetKey::Namespace(namespace) => {
                    self.mark_namespace_at_waypoints(namespace);
                    continue;
                }
            };
            self.dirty.insert(dirty_key);
        }
    }

    /// Marks all that [`TargetKey::Namespace`] covers.
    fn mark_namespace_at_waypoints(&mut self, namespace: &str) {
        self.mark_gateway_settings(namespace);
        let is_root = namespace == self.mesh.root_namespace;
        let gateways = self.store.gateways_by_class.values().flatten();
        let gateways = gateways.filter(|name| is_root || *name.namespace == *namespace);
        self.dirty.extend(gateways.cloned().map(DirtyKey::Waypoint));
        if let Some((namespace, ns)) = self.store.namespaces.get_key_value(namespace) {
            let name = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
            let services = ns.services.keys().map(name).map(DirtyKey::Service);
            let entries = ns.entries.keys().map(name).map(DirtyKey::Entry);
            self.dirty.extend(services.chain(entries));
        }
    }

    /// Marks the status of the policies and plugins that attach to `target`.
    pub(in crate::index) fn mark_policies_for(&mut self, target: &TargetKey) {
        let names = self.store.policies_by_target.get(target);
        let names = names.into_iter().flatten().cloned();
        self.dirty.extend(names.map(DirtyKey::Policy));
        let names = self.store.authentications_by_target.get(target);
        let names = names.into_iter().flatten().cloned();
        self.dirty.extend(names.map(DirtyKey::Authentication));
        self.mark_telemetries_for(|key| key == target);
        self.mark_plugins_for(target);
    }

    /// Marks the status of the policies and plugins that attach to any object in a namespace.
    pub(in crate::index) fn mark_policies_in(&mut self, namespace: &str) {
        let in_namespace = |target: &TargetKey| match target {
            TargetKey::Gateway(name) | TargetKey::Service(name) | TargetKey::ServiceEntry(name) => {
                *name.namespace == *namespace
            }
            TargetKey::GatewayClass(_) | TargetKey::Namespace(_) => false,
        };
        let targets = self.store.policies_by_target.iter();
        let names = targets
            .filter(|(target, _)| in_namespace(target))
            .flat_map(|(_, names)| names);
        self.dirty.extend(names.cloned().map(DirtyKey::Policy));
        let targets = self.store.authentications_by_target.iter();
        let names = targets
            .filter(|(target, _)| in_namespace(target))
            .flat_map(|(_, names)| names);
        self.dirty
            .extend(names.cloned().map(DirtyKey::Authentication));
        self.mark_telemetries_for(in_namespace);
        self.mark_plugins_in(namespace);
    }

    /// Resolves each of a policy's target references.
    pub(in crate::index) fn resolve_targets(
        &self,
        targets: &[Target],
        gateways: &mut Vec<NamespacedName>,
    ) -> Vec<status::PolicyTarget> {
        let resolved = targets.iter().map(|target| status::PolicyTarget {
            name: target.display_name.clone(),
            state: match &target.key {
                Ok(key) => self.resolve_target(key, gateways),
                Err(reason) => TargetState::Invalid(reason.clone()),
            },
        });
        resolved.collect()
    }

    fn resolve_target(&self, key: &TargetKey, gateways: &mut Vec<NamespacedName>) -> TargetState {
        let is_east_west =
            |class: &str| self.is_multi_cluster() && class == wellknown::EAST_WEST_CLASS;
        let parent = match key {
            TargetKey::GatewayClass(name) if is_east_west(name) => {
                return TargetState::Invalid(EAST_WEST_TARGET.to_owned());
            }
            TargetKey::GatewayClass(name) if self.store.classes.contains_key(name) => {
                return TargetState::Bound(name.clone());
            }
            // Gateways of the class are served even if the GatewayClass object is missing.
            TargetKey::GatewayClass(name) if self.store.gateways_by_class.contains_key(name) => {
                return TargetState::Bound(name.clone());
            }
            TargetKey::GatewayClass(_) => return TargetState::Missing,
            TargetKey::Namespace(namespace) => return TargetState::Bound(namespace.clone()),
            TargetKey::Gateway(name) => {
                gateways.push(name.clone());
                return match self.store.gateway(name) {
                    Some((gateway, _)) if is_east_west(&gateway.class) => {
                        TargetState::Invalid(EAST_WEST_TARGET.to_owned())
                    }
                    Some((gateway, _)) if gateway.readiness == Readiness::Ready => {
                        TargetState::Bound(name.to_string())
                    }
                    _ => TargetState::Missing,
                };
            }
            TargetKey::Service(name) => ParentKey::Service(name.clone()),
            TargetKey::ServiceEntry(name) => ParentKey::ServiceEntry(name.clone()),
        };
        match self.parent_service(&parent, gateways) {
            None => TargetState::Missing,
            Some((_, Binding::Bound { gateway, .. })) => TargetState::Bound(gateway.to_string()),
            Some((_, Binding::Unbound | Binding::Rejected { .. })) => TargetState::NoWaypoint,
        }
    }
}
