// SPDX-License-Identifier: Apache-2.0
//! The limit on the ports that one namespace opens at another's gateway, where each takes a file descriptor.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use crate::index::state::State;
use crate::object::NamespacedName;

const MAX_PORTS: usize = 256;

/// The ports of each namespace at one gateway.
#[derive(Default)]
pub(super) struct PortLimit(HashMap<Arc<str>, BTreeSet<u16>>);

#[derive(Debug, thiserror::Error)]
#[error("a namespace may use at most {MAX_PORTS} ports of another namespace's gateway")]
pub(super) struct TooManyPorts;

impl PortLimit {
    /// Adds all ports of an object, or none.
    pub(super) fn admit(
        &mut self,
        state: &State,
        gateway: &NamespacedName,
        object: &NamespacedName,
        ports: impl Iterator<Item = u16>,
    ) -> Result<(), TooManyPorts> {
        if object.namespace == gateway.namespace
            || *object.namespace == *state.mesh().root_namespace
        {
            return Ok(());
        }

        let used = self.0.entry(object.namespace.clone()).or_default();
        let added: BTreeSet<_> = ports.filter(|port| !used.contains(port)).collect();
        if used.len() + added.len() > MAX_PORTS {
            return Err(TooManyPorts);
        }
        used.extend(added);
        Ok(())
    }
}
