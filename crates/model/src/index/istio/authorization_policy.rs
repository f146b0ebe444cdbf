// SPDX-License-Identifier: Apache-2.0
//! AuthorizationPolicies in the index: what a change marks dirty, the policies of a workload or waypoint, and their
//! conditions.

mod callers;
mod cidr_groups;

use std::collections::BTreeSet;
use std::sync::Arc;

use proto::waypoint as wire;

use crate::index::derive::authorization_resource;
use crate::index::kubernetes::pod::mark_selected;
use crate::index::links::relink;
use crate::index::store::{NamespaceObjects, replace};
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::authorization_policy::Policy;
use crate::input::istio::authorization_policy::status::{
    unless_invalid, waypoint_accepted, ztunnel_accepted, ztunnels_differ,
};
use crate::input::istio::peer_authentication::mtls;
use crate::input::istio::peer_authentication::mtls::{MtlsRequirement, STATIC_STRICT};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::TargetKey;
use crate::object::{Labels, NamespacedName};

impl Index {
    fn set_policy(&mut self, name: &NamespacedName, after: Option<Policy>) {
        let ns = self.store.objects_mut(&name.namespace);
        let before = ns.policies.get(&name.name).cloned();
        if before != after {
            self.dirty.insert(DirtyKey::Policy(name.clone()));
            if let Some(WorkloadScope::Selected(labels)) =
                before.as_ref().map(|policy| &policy.scope)
            {
                ns.policies_by_selector.remove(&name.name, labels);
            }
            if let Some(WorkloadScope::Selected(labels)) =
                after.as_ref().map(|policy| &policy.scope)
            {
                ns.policies_by_selector.insert(&name.name, labels);
            }
            self.link_targets(name, before.as_ref(), after.as_ref());
            self.mark_gateway_settings(&name.namespace);
            // Workloads refer to the policy only by name, so only its scope affects them.
            let selecting_scope = |policy: &Option<Policy>| {
                policy
                    .as_ref()
                    .filter(|p| p.authorization.is_some())
                    .map(|p| p.scope.clone())
            };
            let (old, new) = (selecting_scope(&before), selecting_scope(&after));
            let ns = self.store.objects_mut(&name.namespace);
            replace(&mut ns.policies, &name.name, after);
            if old != new {
                for scope in old.iter().chain(&new) {
                    self.mark_scope(&name.namespace, scope);
                }
            }
        }
        self.prune_namespace(&name.namespace);
    }

    /// Indexes a policy by its targetRefs, and marks the old and new targets.
    fn link_targets(
        &mut self,
        name: &NamespacedName,
        before: Option<&Policy>,
        after: Option<&Policy>,
    ) {
        let keys = |policy: Option<&Policy>| -> BTreeSet<TargetKey> {
            let targets = policy.into_iter().flat_map(|policy| &policy.targets);
            targets
                .filter_map(|target| target.key.clone().ok())
                .collect()
        };
        let (before, after) = (keys(before), keys(after));
        relink(&mut self.store.policies_by_target, name, &before, &after);
        self.mark_targets(before.union(&after));
    }

    /// Marks the workloads that a policy's selector matches, in all namespaces for a policy in the root namespace.
    /// Workloads do not list namespace-wide or mesh-wide policies.
    pub(in crate::index) fn mark_scope(&mut self, namespace: &Arc<str>, scope: &WorkloadScope) {
        let WorkloadScope::Selected(labels) = scope else {
            return;
        };
        let mut dirty = BTreeSet::new();
        let mesh_wide = **namespace == *self.mesh.root_namespace;
        let namespaces = self
            .store
            .namespaces
            .iter()
            .filter(|(name, _)| mesh_wide || *name == namespace);
        for (name, ns) in namespaces {
            mark_selected(name, ns, labels, &mut dirty);
            let entries = ns.selected_entries(labels).cloned();
            dirty.extend(
                entries.map(|entry| DirtyKey::Entry(NamespacedName::new(name.clone(), entry))),
            );
        }
        self.dirty.extend(dirty);
    }

    pub(in crate::index) fn derive_policy(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let policy = ns.policies.get(&name.name)?;
        let mut gateways = Vec::new();
        let targets = self.resolve_targets(&policy.targets, &mut gateways);
        let notes = policy.stricter.iter().cloned();
        let notes = notes.chain(self.remote_ip_note(policy, &gateways));
        let notes = notes.reduce(|first, second| format!("{first}; {second}"));
        let stricter = notes.as_deref();
        let provider_error = self.provider_error(policy);
        let waypoint_condition = waypoint_accepted(&targets, stricter, provider_error.as_deref());
        let scope = policy.for_gateways.as_ref().map(|_| &policy.scope);
        let gateway_condition = self.gateway_accepted(name, scope, policy.stricter.as_deref());
        let gateway_condition =
            gateway_condition.map(|condition| unless_invalid(condition, provider_error.as_deref()));
        let sent = policy.authorization.iter();
        let resources = sent.map(|sent| authorization_resource(name, &self.for_ztunnels(sent)));
        let caller_dependence = self.caller_dependent.get(name);
        Some(Derived {
            resources: resources.collect(),
            conditions: ztunnel_accepted(&policy.acceptance)
                .filter(|_| !self.selects_only_gateways(&name.namespace, &policy.scope))
                .into_iter()
                .chain(waypoint_condition)
                .chain(gateway_condition)
                .map(|condition| unless_invalid(condition, policy.invalid.as_deref()))
                .chain(caller_dependence.cloned().map(ztunnels_differ))
                .collect(),
            problems: Vec::from_iter(
                caller_dependence.map(|message| crate::object::Problem::new("spec.rules", message)),
            ),
            gateways,
            ..Derived::default()
        })
    }

    /// The policy names for a workload: the AuthorizationPolicies that select it, then the one that enforces its mTLS
    /// mode.
    pub(in crate::index) fn policy_names(
        &self,
        namespace: &str,
        ns: &NamespaceObjects,
        labels: &Labels,
    ) -> Vec<String> {
        let root = &*self.mesh.root_namespace;
        let selecting = |namespace: &str, objects: &NamespaceObjects| -> Vec<String> {
            objects
                .policies_selecting(labels)
                .map(|policy| format!("{namespace}/{policy}"))
                .collect()
        };
        let mut names = selecting(namespace, ns);
        if namespace != root
            && let Some(root_ns) = self.store.objects_in(root)
        {
            names.extend(selecting(root, root_ns));
        }
        names.sort_unstable();
        names.dedup();
        let own = if namespace == root {
            None
        } else {
            ns.workload_peer_auth(labels)
        };
        let parent = self.inherited_mtls(namespace, ns);
        match mtls::requirement(own.map(|(_, peer)| peer), parent) {
            MtlsRequirement::None => {}
            MtlsRequirement::Strict => names.push(format!("{root}/{STATIC_STRICT}")),
            MtlsRequirement::ByPort(_) => {
                // Only a policy that selects the workload can have port-level modes.
                names.extend(own.map(|(peer, _)| {
                    let peer = NamespacedName::new(namespace, peer.clone());
                    mtls::derived_name(&peer).to_string()
                }));
            }
        }
        names
    }

    /// The authorization policies that apply to a target.
    pub(in crate::index) fn policies_for(&self, target: &TargetKey) -> Vec<wire::Policy> {
        let namespace = TargetKey::Namespace(match target {
            TargetKey::Gateway(name) | TargetKey::Service(name) | TargetKey::ServiceEntry(name) => {
                name.namespace.to_string()
            }
            TargetKey::GatewayClass(_) => self.mesh.root_namespace.clone(),
            TargetKey::Namespace(namespace) => namespace.clone(),
        });
        let (store, member) = (&self.store, self.member_target(target));
        let keys: Vec<_> = member.iter().chain([target, &namespace]).collect();
        let names = keys
            .iter()
            .filter_map(|key| store.policies_by_target.get(key));
        let policies = names.flatten().filter_map(|name| {
            let ns = store.objects_in(&name.namespace)?;
            ns.policies.get(&name.name)?.for_waypoints.clone()
        });
        let names = keys
            .iter()
            .filter_map(|key| store.authentications_by_target.get(key));
        let denials = names.flatten().filter_map(|name| {
            let ns = store.objects_in(&name.namespace)?;
            ns.authentications.get(&name.name)?.deny_policy.clone()
        });
        policies.chain(denials).collect()
    }

    /// Why the ext_authz provider of a CUSTOM policy is unusable, if it is.
    pub(in crate::index) fn provider_error(&self, policy: &Policy) -> Option<String> {
        let message = policy
            .for_waypoints
            .as_ref()
            .or(policy.for_gateways.as_ref())?;
        if message.action() != wire::PolicyAction::Custom {
            return None;
        }
        let reason = self
            .store
            .mesh_config
            .authorizer_error(&message.authorizer)?;
        Some(format!(
            "provider {:?} {reason}; requests that match the rules are denied",
            message.authorizer
        ))
    }

    /// A note on how a policy that matches the remote IP differs from Istio, unless all its waypoints name trusted
    /// gateways.
    pub(in crate::index) fn remote_ip_note(
        &self,
        policy: &Policy,
        gateways: &[NamespacedName],
    ) -> Option<String> {
        let rules = policy.for_waypoints.iter().flat_map(|policy| &policy.rules);
        let matches = rules
            .flat_map(|rule| &rule.clauses)
            .flat_map(|clause| &clause.matches);
        let mut conditions = matches.flat_map(|matcher| &matcher.conditions);
        let is_configured = |name| {
            let gateway = self.store.gateway(name);
            self.is_ingress(name)
                || gateway.is_some_and(|(gateway, _)| !gateway.trusted_gateways.is_empty())
        };
        let differs = conditions
            .any(|condition| condition.attribute() == wire::Attribute::RemoteIp)
            && (gateways.is_empty() || !gateways.iter().all(is_configured));
        differs.then(|| {
            format!(
                "unlike in Istio, remoteIpBlocks and remote.ip use X-Forwarded-For only if the waypoint's {} \
                 annotation names the client, or the mesh sets numTrustedProxies",
                crate::wellknown::TRUSTED_GATEWAYS
            )
        })
    }
}
