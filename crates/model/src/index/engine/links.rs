// SPDX-License-Identifier: Apache-2.0
//! A many-to-many index whose reads are recorded, such as policies by their targets.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::hash::Hash;

use super::Work;
use super::sorted_map::SortedMap;
use super::tracking::{ALL, Part, Tracker};

/// The values that each key has, such as the names of the objects that refer to it.
#[derive(Debug)]
pub(crate) struct Links<K, V> {
    values: SortedMap<K, BTreeSet<V>>,
    /// Each list is sorted.
    keys: SortedMap<V, Box<[K]>>,
    tracker: Tracker,
}

impl<K, V> Default for Links<K, V> {
    fn default() -> Self {
        Self {
            values: SortedMap::new(),
            keys: SortedMap::new(),
            tracker: Tracker::default(),
        }
    }
}

impl<K: Ord + Hash + Clone, V: Ord + Clone> Links<K, V> {
    /// The values of a key, in order.
    pub(crate) fn get<'l, Q>(
        &'l self,
        key: &Q,
    ) -> impl ExactSizeIterator<Item = &'l V> + use<'l, K, V, Q>
    where
        K: Borrow<Q>,
        Q: Ord + Hash + ?Sized,
    {
        self.tracker.read(Part::Key(key));
        self.values.get(key).map(BTreeSet::iter).unwrap_or_default()
    }

    /// Whether a key has any value. Only its first and its last value affect the reader.
    pub(crate) fn contains_key<Q>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
        Q: Ord + Hash + ?Sized,
    {
        self.tracker.read(Part::Presence(key));
        self.values.contains_key(key)
    }

    /// Whether any value has both keys.
    pub(crate) fn has_common_value(&self, keys: [&K; 2]) -> bool {
        let [first, second] = keys.map(|key| {
            self.tracker.read(Part::Key(key));
            self.values.get(key)
        });
        first
            .zip(second)
            .is_some_and(|(first, second)| !first.is_disjoint(second))
    }

    /// The keys that have a value, in order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.tracker.read(ALL);
        self.values.keys()
    }

    /// The keys of a value, in order.
    pub(crate) fn keys_of(&self, value: &V) -> &[K] {
        self.tracker.read(ALL);
        self.keys.get(value).map_or(&[], |keys| keys)
    }

    /// Replaces the keys of a value.
    pub(crate) fn set(&mut self, value: &V, keys: impl IntoIterator<Item = K>, work: &mut Work) {
        let mut after = Vec::from_iter(keys);
        after.sort_unstable();
        after.dedup();
        let before = self.keys.remove(value).unwrap_or_default();

        for key in before
            .iter()
            .filter(|key| after.binary_search(key).is_err())
        {
            self.unlink(key, value, work);
        }
        for key in after
            .iter()
            .filter(|key| before.binary_search(key).is_err())
        {
            self.link(key, value, work);
        }
        if !after.is_empty() {
            self.keys.insert(value.clone(), after.into());
        }
    }

    fn link(&mut self, key: &K, value: &V, work: &mut Work) {
        if let Some(values) = self.values.get_mut(key) {
            values.insert(value.clone());
        } else {
            let mut values = BTreeSet::new();
            values.insert(value.clone());
            self.values.insert(key.clone(), values);
            self.tracker.write(Part::Presence(key), work);
        }
        self.tracker.write(Part::Key(key), work);
        self.tracker.write(ALL, work);
    }

    fn unlink(&mut self, key: &K, value: &V, work: &mut Work) {
        let Some(values) = self.values.get_mut(key) else {
            return;
        };
        values.remove(value);
        if values.is_empty() {
            self.values.remove(key);
            self.tracker.write(Part::Presence(key), work);
        }
        self.tracker.write(Part::Key(key), work);
        self.tracker.write(ALL, work);
    }
}
