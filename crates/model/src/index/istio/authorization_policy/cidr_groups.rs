// SPDX-License-Identifier: Apache-2.0
//! CiliumCIDRGroups in the index. A change to a group translates the policies that refer to it again.

use std::sync::Arc;

use kinds::{AuthorizationPolicy, Kind};

use crate::index::Index;
use crate::input::istio::authorization_policy::cidr_groups::{CidrGroup, references};
use crate::input::istio::authorization_policy::{Policy, translate_with_groups};
use crate::object::{NamespacedName, Parsed, Problem};

impl Index {
    /// Translates a policy with the current CIDR groups.
    pub fn translate_policy(&self, policy: &AuthorizationPolicy) -> Parsed<Policy> {
        let groups = self.has_cidr_groups().then_some(&self.store.cidr_groups);
        translate_with_groups(policy, &self.mesh.root_namespace, groups)
    }

    pub(in crate::index) fn has_cidr_groups(&self) -> bool {
        self.startup.installation.cidr_groups
    }

    /// Applies or deletes a policy, and returns its problems.
    pub(in crate::index) fn apply_policy(
        &mut self,
        name: &NamespacedName,
        policy: Option<&Arc<AuthorizationPolicy>>,
    ) -> Vec<Problem> {
        match policy.filter(|policy| references(&policy.metadata).next().is_some()) {
            Some(policy) => self
                .store
                .policies_with_groups
                .insert(name.clone(), policy.clone()),
            None => self.store.policies_with_groups.remove(name),
        };
        let Some(policy) = policy else {
            self.set_policy(name, None);
            return Vec::new();
        };
        let Parsed {
            mut value,
            problems,
        } = self.translate_policy(policy);
        if !self.mesh.dry_run_at_ztunnels {
            value.reject_dry_run();
        }
        self.set_policy(name, Some(value));
        problems
    }

    pub(in crate::index) fn set_cidr_group(&mut self, group: &str, after: Option<CidrGroup>) {
        if self.store.cidr_groups.get(group) == after.as_ref() {
            return;
        }
        match after {
            Some(after) => self.store.cidr_groups.insert(group.to_owned(), after),
            None => self.store.cidr_groups.remove(group),
        };
        let affected: Vec<_> = (self.store.policies_with_groups.iter())
            .filter(|(_, policy)| references(&policy.metadata).any(|name| name == group))
            .map(|(name, policy)| (name.clone(), policy.clone()))
            .collect();
        for (name, policy) in affected {
            let problems = self.apply_policy(&name, Some(&policy));
            self.set_problems(&name.key(Kind::AuthorizationPolicy), problems);
        }
    }
}
