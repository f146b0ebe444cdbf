// SPDX-License-Identifier: Apache-2.0
//! NetworkPolicies in the index. They are stored only for `findings`.

use crate::index::Index;
use crate::input::kubernetes::network_policy::NetworkPolicy;
use crate::object::NamespacedName;

impl Index {
    pub(in crate::index) fn set_network_policy(
        &mut self,
        name: NamespacedName,
        after: Option<NetworkPolicy>,
    ) {
        match after {
            Some(after) => self.store.network_policies.insert(name, after),
            None => self.store.network_policies.remove(&name),
        };
    }
}
