// SPDX-License-Identifier: Apache-2.0
//! The pods whose sidecars would have run an EnvoyFilter's guard. ztunnel denies all connections to them.

use std::sync::Arc;

use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, SelectorIndex, Table, Work};
use crate::index::state::State;
use crate::input::istio::selector::WorkloadScope;
use crate::object::NamespacedName;

/// By the name of the policy that stands for each EnvoyFilter.
#[derive(Debug, Default)]
pub(crate) struct ClosedPods {
    policies: Table<NamespacedName, WorkloadScope>,
    pub(crate) selectors: SelectorIndex,
}

impl ClosedPods {
    pub(super) fn set(
        &mut self,
        filter: &NamespacedName,
        scope: Option<WorkloadScope>,
        work: &mut Work,
    ) {
        let name = format!("{}{}", proto::ENVOY_FILTER_PREFIX, filter.name);
        let name = NamespacedName::new(Arc::clone(&filter.namespace), name);
        let labels = scope.as_ref().and_then(WorkloadScope::selector);
        self.selectors.set(&name, labels, work);
        self.policies.set(&name, scope, work);
        work.ensure(ClosingPolicy(name));
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ClosingPolicy(NamespacedName);

impl Derivation for ClosingPolicy {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let name = &self.0;
        let scope = state.plugins.objects.closed_pods.policies.get(name)?;
        let scope = scope.to_wire(&name.namespace, state.root_namespace());
        Some(Derived::from_resources([Resource::denial(name, scope)]))
    }
}
