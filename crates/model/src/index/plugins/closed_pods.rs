// SPDX-License-Identifier: Apache-2.0
//! The pods whose sidecars would have run an EnvoyFilter's guard. ztunnel denies all connections to them.

use std::sync::Arc;

use proto::security::{Action, Authorization, Rule, Scope};

use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, SelectorIndex, Table, Work};
use crate::index::state::State;
use crate::object::{Labels, NamespacedName};

/// By the name of the policy that stands for each EnvoyFilter.
#[derive(Debug, Default)]
pub(crate) struct ClosedPods {
    policies: Table<NamespacedName, ()>,
    pub(crate) selectors: SelectorIndex,
}

impl ClosedPods {
    pub(super) fn set(
        &mut self,
        filter: &NamespacedName,
        labels: Option<&Labels>,
        work: &mut Work,
    ) {
        let name = format!("{}{}", proto::ENVOY_FILTER_PREFIX, filter.name);
        let name = NamespacedName::new(Arc::clone(&filter.namespace), name);
        self.selectors.set(&name, labels, work);
        self.policies.set(&name, labels.map(drop), work);
        work.ensure(ClosingPolicy(name));
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ClosingPolicy(NamespacedName);

impl Derivation for ClosingPolicy {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let name = &self.0;
        state.plugins.objects.closed_pods.policies.get(name)?;
        let policy = Authorization {
            name: name.name.to_string(),
            namespace: name.namespace.to_string(),
            scope: Scope::WorkloadSelector.into(),
            action: Action::Deny.into(),
            rules: vec![Rule::default()],
            ..Authorization::default()
        };
        Some(Derived::from_resources([Resource::authorization(
            name, &policy,
        )]))
    }
}
