// SPDX-License-Identifier: Apache-2.0
//! Secondary indexes that map a key to a set of values.

use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;

use crate::object::NamespacedName;

pub(super) fn link<K, Q, V>(links: &mut HashMap<K, BTreeSet<V>>, key: &Q, value: &V)
where
    K: Hash + Eq,
    Q: ToOwned<Owned = K> + ?Sized,
    V: Ord + Clone,
{
    links
        .entry(key.to_owned())
        .or_default()
        .insert(value.clone());
}

/// Removes the key with its last value.
pub(super) fn unlink<K, Q, V, W>(links: &mut HashMap<K, BTreeSet<V>>, key: &Q, value: &W)
where
    K: Hash + Eq + Borrow<Q>,
    Q: Hash + Eq + ?Sized,
    V: Ord + Borrow<W>,
    W: Ord + ?Sized,
{
    if let Some(values) = links.get_mut(key) {
        values.remove(value);
        if values.is_empty() {
            links.remove(key);
        }
    }
}

/// Moves `name` in a reverse index from the keys `before` to the keys `after`.
pub(super) fn relink<K: Clone + Ord + Hash>(
    by_target: &mut HashMap<K, BTreeSet<NamespacedName>>,
    name: &NamespacedName,
    before: &BTreeSet<K>,
    after: &BTreeSet<K>,
) {
    for key in before.difference(after) {
        unlink(by_target, key, name);
    }
    for key in after {
        link(by_target, key, name);
    }
}
