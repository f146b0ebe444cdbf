// SPDX-License-Identifier: Apache-2.0
//! NetworkPolicies in the index. They are stored only for `findings`.

use crate::index::Index;
use crate::index::store::replace;
use crate::input::kubernetes::network_policy::NetworkPolicy;
use crate::object::NamespacedName;

impl Index {
    pub(in crate::index) fn set_network_policy(
        &mut self,
        name: NamespacedName,
        after: Option<NetworkPolicy>,
    ) {
        replace(&mut self.store.network_policies, &name, after);
    }
}
