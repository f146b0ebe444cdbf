// SPDX-License-Identifier: Apache-2.0
//! A sorted map that is cheap to compile.
//!
//! Each pair of key and value types adds several thousand lines of LLVM IR for its own B-tree, and the state has over a
//! hundred such pairs. Here the tree holds only positions, so all maps with one key type share its code.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use slab::Slab;

/// The methods are those of [`BTreeMap`].
#[derive(Debug)]
pub(super) struct SortedMap<K, V> {
    positions: BTreeMap<K, usize>,
    values: Slab<V>,
}

impl<K, V> SortedMap<K, V> {
    pub(super) fn new() -> Self {
        Self {
            positions: BTreeMap::new(),
            values: Slab::new(),
        }
    }
}

impl<K: Ord, V> SortedMap<K, V> {
    pub(super) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (key, position) = self.positions.get_key_value(key)?;
        Some((key, &self.values[*position]))
    }

    pub(super) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        Some(&self.values[*self.positions.get(key)?])
    }

    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        Some(&mut self.values[*self.positions.get(key)?])
    }

    pub(super) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.positions.contains_key(key)
    }

    pub(super) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let replaced = self.positions.insert(key, self.values.insert(value))?;
        Some(self.values.remove(replaced))
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        Some(self.values.remove(self.positions.remove(key)?))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &K> {
        self.positions.keys()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        self.positions
            .iter()
            .map(|(key, position)| (key, &self.values[*position]))
    }

    /// The entries from `first` on.
    pub(super) fn range_from<'m>(
        &'m self,
        first: &K,
    ) -> impl Iterator<Item = (&'m K, &'m V)> + use<'m, K, V> {
        self.positions
            .range(first..)
            .map(|(key, position)| (key, &self.values[*position]))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn it_holds_exactly_what_a_btree_map_holds(writes in prop::collection::vec((0..8u8, any::<Option<u8>>()), 0..32)) {
            let mut map = SortedMap::new();
            let mut expected = BTreeMap::new();
            for (key, value) in writes {
                match value {
                    Some(value) => prop_assert_eq!(map.insert(key, value), expected.insert(key, value)),
                    None => prop_assert_eq!(map.remove(&key), expected.remove(&key)),
                }
                prop_assert!(map.range_from(&key).eq(expected.range(key..)));
            }
            prop_assert!(map.iter().eq(&expected));
            prop_assert_eq!(map.values.len(), expected.len());
        }
    }
}
