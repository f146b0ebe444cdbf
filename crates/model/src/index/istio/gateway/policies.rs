// SPDX-License-Identifier: Apache-2.0
//! The policies without `targetRefs` that apply to an ingress gateway. Unlike a waypoint, a gateway honours those that
//! select its pods, its namespace or the whole mesh.

use std::sync::Arc;

use proto::waypoint as wire;

use super::served_by;
use crate::index::store::NamespaceObjects;
use crate::index::{DirtyKey, Index};
use crate::input::istio::selector::WorkloadScope;
use crate::input::kubernetes::pod::Pod;
use crate::object::{Labels, NamespacedName};
use crate::status::{Condition, GATEWAY_ACCEPTED, Verdict, condition};

impl Index {
    /// Whether a selector in the gateway's namespace or the root namespace matches it.
    pub(in crate::index) fn selects_gateway(
        &self,
        selector: &Labels,
        gateway: &NamespacedName,
    ) -> bool {
        let workload = self.store.istio_ingress.workloads.get(gateway);
        workload.is_some_and(|workload| workload.is_selected_by(selector))
    }

    pub(in crate::index) fn is_in_scope(
        &self,
        scope: Option<&WorkloadScope>,
        gateway: &NamespacedName,
    ) -> bool {
        match scope {
            None => false,
            Some(WorkloadScope::All) => true,
            Some(WorkloadScope::Selected(labels)) => self.selects_gateway(labels, gateway),
        }
    }

    /// The AuthorizationPolicies that select a gateway and may select this pod. Their status depends on the pod.
    pub(super) fn policies_shared_with_gateways(
        &self,
        namespace: &Arc<str>,
        pod: &Pod,
    ) -> Vec<NamespacedName> {
        let mut names = Vec::new();
        for (namespace, ns) in self.policy_namespaces(&NamespacedName::new(namespace.clone(), "")) {
            for name in ns.policies_by_selector.candidates(&pod.labels) {
                let scope = ns.policies.get(name).map(|policy| &policy.scope);
                let mut gateways = self.gateways_below(namespace);
                if gateways.any(|gateway| self.is_in_scope(scope, gateway)) {
                    names.push(NamespacedName::new(namespace.clone(), name.clone()));
                }
            }
        }
        names
    }

    /// Whether a policy's selector matches gateway pods and no others, so that it does not matter what ztunnel can
    /// enforce of it.
    pub(in crate::index) fn selects_only_gateways(
        &self,
        namespace: &str,
        scope: &WorkloadScope,
    ) -> bool {
        let WorkloadScope::Selected(labels) = scope else {
            return false;
        };
        let is_root = namespace == self.mesh.root_namespace;
        let mut namespaces = self
            .store
            .namespaces
            .iter()
            .filter(|(name, _)| is_root || ***name == *namespace);
        self.gateways_below(namespace)
            .any(|gateway| self.selects_gateway(labels, gateway))
            && namespaces.all(|(_, ns)| {
                ns.selected_pods(labels)
                    .all(|pod| ns.pods[pod].runs_gateway)
            })
    }

    /// The root namespace and the gateway's own.
    pub(super) fn policy_namespaces(
        &self,
        gateway: &NamespacedName,
    ) -> impl Iterator<Item = (&Arc<str>, &NamespaceObjects)> {
        let (root, namespaces) = (self.mesh.root_namespace.as_str(), &self.store.namespaces);
        let own = namespaces
            .get_key_value(&gateway.namespace)
            .filter(|(own, _)| ***own != *root);
        namespaces.get_key_value(root).into_iter().chain(own)
    }

    /// Marks the settings of the gateways that a namespace's policies can select.
    pub(in crate::index) fn mark_gateway_settings(&mut self, namespace: &str) {
        let gateways: Vec<_> = self.gateways_below(namespace).cloned().collect();
        self.dirty
            .extend(gateways.into_iter().map(DirtyKey::Waypoint));
    }

    /// Marks the status of the policies that can select a gateway in this namespace.
    pub(super) fn mark_selecting_policies(&mut self, namespace: &Arc<str>) {
        let mut dirty = Vec::new();
        for (namespace, ns) in self.policy_namespaces(&NamespacedName::new(namespace.clone(), "")) {
            let qualify = |name: &Arc<str>| NamespacedName::new(namespace.clone(), name.clone());
            dirty.extend(ns.policies.keys().map(qualify).map(DirtyKey::Policy));
            dirty.extend(
                ns.authentications
                    .keys()
                    .map(qualify)
                    .map(DirtyKey::Authentication),
            );
        }
        dirty.extend(
            self.store
                .telemetries
                .keys()
                .cloned()
                .map(DirtyKey::Telemetry),
        );
        self.dirty.extend(dirty);
        self.mark_plugins_selecting(namespace);
    }

    /// Adds what applies only to ingress gateways to their settings.
    pub(in crate::index) fn add_gateway_policies(
        &self,
        gateway: &NamespacedName,
        message: &mut wire::Waypoint,
    ) {
        let Some(workload) = self.store.istio_ingress.workloads.get(gateway) else {
            return;
        };
        message.trusted_hops = workload.topology.trusted_hops;
        // Outside clients have no identity to trust.
        message.trusted_gateways.clear();
        for (_, ns) in self.policy_namespaces(gateway) {
            let policies = ns.policies.values();
            let policies = policies.filter(|policy| self.is_in_scope(Some(&policy.scope), gateway));
            message
                .policies
                .extend(policies.filter_map(|policy| policy.for_gateways.clone()));
            for authentication in ns.authentications.values() {
                if self.is_in_scope(authentication.scope.as_ref(), gateway) {
                    message.policies.extend(authentication.deny_policy.clone());
                    message
                        .token_rules
                        .extend(authentication.rules.iter().map(|rule| self.with_jwks(rule)));
                }
            }
        }
    }

    /// The condition of a policy without `targetRefs`, if it applies to any gateway. `warning` says how it is not
    /// applied as written.
    pub(in crate::index) fn gateway_accepted(
        &self,
        name: &NamespacedName,
        scope: Option<&WorkloadScope>,
        warning: Option<&str>,
    ) -> Option<Condition> {
        let gateways = self.gateways_below(&name.namespace);
        let gateways: Vec<_> = gateways
            .filter(|gateway| self.is_in_scope(scope, gateway))
            .collect();
        let (reason, message) = match warning {
            _ if gateways.is_empty() => return None,
            None => ("Accepted", served_by(&gateways)),
            Some(warning) => ("PartiallyInvalid", warning.to_owned()),
        };
        Some(condition(GATEWAY_ACCEPTED, Verdict::True, reason, message))
    }
}
