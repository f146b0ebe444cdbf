// SPDX-License-Identifier: Apache-2.0
//! The derivations that read each part of the state.
//!
//! The replicas of a workload get consecutive ids and read mostly the same parts. So one entry holds a bitmap for a
//! block of ids, instead of one id.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use super::NodeId;
use super::tracking::Token;

type Bitmap = u32;

const BLOCK_SIZE: u32 = Bitmap::BITS;

#[derive(Debug, Default)]
pub(super) struct Readers {
    /// By part and block. No bitmap is zero.
    blocks: BTreeMap<(Token, u32), Bitmap>,
}

impl Readers {
    pub(super) fn insert(&mut self, token: Token, id: NodeId) {
        *self.blocks.entry((token, id / BLOCK_SIZE)).or_default() |= bit(id);
    }

    pub(super) fn remove(&mut self, token: Token, id: NodeId) {
        if let Entry::Occupied(mut block) = self.blocks.entry((token, id / BLOCK_SIZE)) {
            *block.get_mut() &= !bit(id);
            if *block.get() == 0 {
                block.remove();
            }
        }
    }

    /// The readers of a part, in order.
    pub(super) fn of(&self, token: Token) -> impl Iterator<Item = NodeId> {
        let blocks = self.blocks.range((token, 0)..=(token, u32::MAX));
        blocks.flat_map(|(&(_, block), &bitmap)| {
            let ids = (0..BLOCK_SIZE).map(move |offset| block * BLOCK_SIZE + offset);
            ids.filter(move |id| bitmap & bit(*id) != 0)
        })
    }
}

fn bit(id: NodeId) -> Bitmap {
    1 << (id % BLOCK_SIZE)
}

#[cfg(test)]
mod tests {
    use super::super::Tracker;
    use super::*;

    #[test]
    fn a_removal_keeps_the_other_readers_of_its_block() {
        let token = Tracker::default().token("part");
        let mut readers = Readers::default();
        for id in [0, 1, 31, 32, NodeId::MAX] {
            readers.insert(token, id);
        }

        readers.remove(token, 1);

        assert_eq!(Vec::from_iter(readers.of(token)), [0, 31, 32, NodeId::MAX]);
    }
}
