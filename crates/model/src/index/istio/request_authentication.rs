// SPDX-License-Identifier: Apache-2.0
//! RequestAuthentications and their JWKS in the index: the JWT rules of a waypoint or service, and their conditions.

use std::collections::BTreeSet;

use proto::waypoint as wire;

use crate::index::links::relink;
use crate::index::store::replace;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::authorization_policy::status as policies;
use crate::input::istio::request_authentication::{Authentication, JwksSource, JwtRule};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{TargetKey, valid_keys};
use crate::object::{NamespacedName, Problem};
use crate::status;
use crate::status::Verdict;

impl Index {
    pub(in crate::index) fn set_authentication(
        &mut self,
        name: &NamespacedName,
        policy: Option<Authentication>,
    ) {
        let ns = self.store.objects_mut(&name.namespace);
        let before = replace(&mut ns.authentications, &name.name, policy.clone());
        if before != policy {
            let keys = |policy: Option<&Authentication>| -> BTreeSet<TargetKey> {
                let targets = policy.into_iter().flat_map(|policy| &policy.targets);
                targets
                    .filter_map(|target| target.key.clone().ok())
                    .collect()
            };
            let (before, after) = (keys(before.as_ref()), keys(policy.as_ref()));
            relink(
                &mut self.store.authentications_by_target,
                name,
                &before,
                &after,
            );
            self.mark_targets(before.union(&after));
            self.mark_gateway_settings(&name.namespace);
            self.dirty.insert(DirtyKey::Authentication(name.clone()));
        }
        self.prune_namespace(&name.namespace);
    }

    pub(in crate::index) fn apply_jwks(
        &mut self,
        source: JwksSource,
        jwks: Result<String, String>,
    ) {
        if self.store.jwks.get(&source) == Some(&jwks) {
            return;
        }
        let policies = self.store.namespaces.values();
        let policies = policies.flat_map(|ns| ns.authentications.values());
        let dependents = policies.filter(|authentication| {
            let mut rules = authentication.rules.iter();
            rules.any(|rule| rule.jwks_source.as_ref() == Some(&source))
        });
        let is_used = dependents.clone().next().is_some();
        let targets = dependents.flat_map(|authentication| valid_keys(&authentication.targets));
        let targets: BTreeSet<TargetKey> = targets.cloned().collect();
        if is_used {
            self.store.jwks.insert(source, jwks);
            self.mark_gateway_settings(&self.mesh.root_namespace.clone());
            self.mark_targets(targets.iter());
        }
    }

    /// Returns the JWKS sources in use, and evicts the cached JWKS of all others.
    pub fn jwks_sources(&mut self) -> BTreeSet<JwksSource> {
        let policies = self.store.namespaces.values();
        let policies = policies.flat_map(|ns| ns.authentications.values());
        let rules = policies.flat_map(|authentication| &authentication.rules);
        let sources = rules.filter_map(|rule| rule.jwks_source.clone());
        let sources: BTreeSet<JwksSource> = sources.collect();
        self.store.jwks.retain(|source, _| sources.contains(source));
        sources
    }

    /// The JWT rules that apply to a target, with their fetched JWKS.
    pub(in crate::index) fn jwt_rules_for(&self, target: &TargetKey) -> Vec<wire::TokenRule> {
        let member = self.member_target(target);
        let keys = member.iter().chain([target]);
        let names = keys.filter_map(|key| self.store.authentications_by_target.get(key));
        let rules = names.flatten().filter_map(|name| {
            let ns = self.store.objects_in(&name.namespace)?;
            Some(&ns.authentications.get(&name.name)?.rules)
        });
        rules.flatten().map(|rule| self.with_jwks(rule)).collect()
    }

    pub(super) fn with_jwks(&self, rule: &JwtRule) -> wire::TokenRule {
        let mut message = rule.message.clone();
        if let (Some(source), true) = (&rule.jwks_source, message.no_keys.is_empty()) {
            match self.store.jwks.get(source) {
                Some(Ok(jwks)) => message.keys.clone_from(jwks),
                Some(Err(reason)) => message.no_keys.clone_from(reason),
                None => message.no_keys = format!("{source}: not fetched yet"),
            }
        }
        message
    }

    /// Derives the status of a RequestAuthentication.
    pub(in crate::index) fn derive_authentication(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let config = ns.authentications.get(&name.name)?;
        let mut gateways = Vec::new();
        let targets = self.resolve_targets(&config.targets, &mut gateways);
        let join = |problems: &mut dyn Iterator<Item = &Problem>| {
            problems
                .map(Problem::to_string)
                .reduce(|first, second| format!("{first}; {second}"))
        };
        let warning = join(&mut config.problems.iter());
        let at_gateways = self.gateway_accepted(name, config.scope.as_ref(), warning.as_deref());
        let is_for_workloads =
            targets.is_empty() || matches!(config.scope, Some(WorkloadScope::Selected(_)));
        let unenforced = (is_for_workloads && at_gateways.is_none()).then(|| {
            let reason = "applies to workloads, but ztunnel cannot see JWTs, so it is not enforced; use targetRefs to attach it to a waypoint";
            Problem::new("spec", reason)
        });
        let message = join(&mut unenforced.iter().chain(&config.problems));
        let at_waypoints = match targets.as_slice() {
            [] if at_gateways.is_some() => None,
            [] => Some(status::waypoint_accepted(
                Verdict::False,
                "UnsupportedValue",
                message.unwrap_or_default(),
            )),
            targets => policies::waypoint_accepted(targets, message.as_deref(), None),
        };
        let invalid = config.invalid.as_deref();
        let conditions = at_waypoints.into_iter().chain(at_gateways);
        Some(Derived {
            conditions: conditions
                .map(|condition| policies::unless_invalid(condition, invalid))
                .collect(),
            problems: unenforced.into_iter().collect(),
            gateways,
            ..Derived::default()
        })
    }
}
