// SPDX-License-Identifier: Apache-2.0
//! CiliumNetworkPolicies and the CiliumCIDRGroups that they refer to, if the mesh enforces them.

use std::sync::Arc;

use kinds::network_policies::cilium;
use kinds::{CiliumCIDRGroup, CiliumNetworkPolicy, Kind, ObjectKey};

use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Table};
use crate::index::state::{Change, Component, State};
use crate::index::statuses::Origin;
use crate::object::{NamespacedName, created};

#[derive(Debug, Default)]
pub(crate) struct CiliumPolicies {
    objects: Table<NamespacedName, Arc<CiliumNetworkPolicy>>,
    groups: Table<Arc<str>, Arc<CiliumCIDRGroup>>,
}

impl Component for CiliumPolicies {
    const KINDS: &[Kind] = &[Kind::CiliumNetworkPolicy, Kind::CiliumCIDRGroup];

    fn apply(&mut self, change: &mut Change<'_>) {
        if !change.settings.startup.installation.enforces_cilium_policy {
            return;
        }
        if change.kind == Kind::CiliumCIDRGroup {
            let after = change.object::<CiliumCIDRGroup>().cloned();
            self.groups.set(&change.name.name, after, change.work);
        } else {
            let after = change.object::<CiliumNetworkPolicy>().cloned();
            self.objects.set(change.name, after, change.work);
            change.work.ensure(PolicyResources(change.name.clone()));
        }
    }
}

/// A resource for each of a policy's specs.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PolicyResources(NamespacedName);

impl Derivation for PolicyResources {
    type Stored = ();

    const ORIGIN: Origin = Origin::Translation;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::CiliumNetworkPolicy))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let CiliumPolicies { objects, groups } = &state.workloads.cilium_policies;
        let object = objects.get(&self.0)?;
        let groups = groups.iter().map(|(name, group)| (&**name, &**group));

        let mut derived = Derived::default();
        let policies = cilium::parse(object, &groups.collect(), &mut derived.problems);
        let key = self.0.key(Kind::CiliumNetworkPolicy);
        let created = created(&object.metadata).unwrap_or_default();
        super::add_resources(state, key, created, &policies, &mut derived);
        Some(derived)
    }
}
