// SPDX-License-Identifier: Apache-2.0
//! The copies of its inputs that Culvert's control plane leaves with a client. They are opaque here. No I/O.

use std::collections::BTreeMap;

use proto::ads::{DeltaDiscoveryRequest, HeldCopies, InputCopies};

/// Twice what a control plane sends.
const MAX_BYTES: usize = 4 << 20;
const MAX_COPIES: usize = 1 << 16;

/// The copies by their ids. They outlive streams.
#[derive(Default)]
pub(crate) struct CopyStore {
    copies: BTreeMap<u64, Vec<u8>>,
    /// Whether the control plane of this stream keeps them current.
    is_maintained: bool,
}

impl CopyStore {
    /// Starts a stream, and returns the list for its first request.
    pub(crate) fn open(&mut self) -> HeldCopies {
        self.is_maintained = false;
        let ids = self.copies.keys().copied().collect();
        HeldCopies { ids }
    }

    /// Applies a message, and returns the reply if it needs one.
    pub(crate) fn apply(&mut self, message: InputCopies) -> Option<DeltaDiscoveryRequest> {
        self.is_maintained = true;
        for id in &message.removed {
            self.copies.remove(id);
        }

        let mut bytes: usize = self.copies.values().map(Vec::len).sum();
        for (id, copy) in message.added {
            if bytes + copy.len() <= MAX_BYTES && self.copies.len() < MAX_COPIES {
                bytes += copy.len();
                self.copies.insert(id, copy);
            }
        }

        let mut wanted = message.wanted;
        wanted.sort_unstable();
        wanted.dedup();
        let copies = wanted.iter().filter_map(|id| self.copies.get(id));
        (!wanted.is_empty()).then(|| DeltaDiscoveryRequest {
            response_nonce: proto::INPUT_COPIES_NONCE.into(),
            returned_copies: copies.cloned().collect(),
            ..DeltaDiscoveryRequest::default()
        })
    }

    /// Resources from a control plane that does not update the copies may be newer than those.
    pub(crate) fn drop_unless_maintained(&mut self) {
        if !self.is_maintained {
            self.copies.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store_with(sizes: &[usize]) -> CopyStore {
        let mut store = CopyStore::default();
        store.apply(InputCopies {
            added: (0..).zip(sizes.iter().map(|size| vec![0; *size])).collect(),
            ..InputCopies::default()
        });
        store
    }

    #[test]
    fn copies_over_the_limit_are_not_kept() {
        assert_eq!(store_with(&[1, MAX_BYTES, 1]).open().ids, [0, 2]);
    }

    #[test]
    fn resources_from_an_older_control_plane_discard_the_copies() {
        let mut store = store_with(&[1]);
        store.drop_unless_maintained();
        assert_eq!(store.open().ids, [0]);

        store.drop_unless_maintained();
        assert!(store.open().ids.is_empty());
    }
}
