// SPDX-License-Identifier: Apache-2.0
//! A map and a single value whose reads are recorded.

use std::any::Any;
use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::Arc;

use super::Work;
use super::sorted_map::SortedMap;
use super::tracking::{ALL, Part, Tracker};
use crate::object::NamespacedName;

/// A sorted map. A lookup depends on its key, whether that exists or not, and an iteration on all that it may return.
#[derive(Debug)]
pub(crate) struct Table<K, V> {
    entries: SortedMap<K, V>,
    tracker: Tracker,
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self {
            entries: SortedMap::new(),
            tracker: Tracker::default(),
        }
    }
}

impl<K: Ord + Hash + Clone + 'static, V: PartialEq> Table<K, V> {
    pub(crate) fn get<Q>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
        Q: Ord + Hash + ?Sized,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    pub(crate) fn get_key_value<Q>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
        Q: Ord + Hash + ?Sized,
    {
        self.tracker.read(Part::Key(key));
        self.entries.get_key_value(key)
    }

    /// Does not depend on the value.
    pub(crate) fn contains_key<Q>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
        Q: Ord + Hash + ?Sized,
    {
        self.tracker.read(Part::Presence(key));
        self.entries.contains_key(key)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> + Clone {
        self.tracker.read(ALL);
        self.entries.iter()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> + Clone {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Sets or removes the value of a key. An equal value affects no reader.
    pub(crate) fn set(&mut self, key: &K, value: Option<V>, work: &mut Work) {
        let before = self.entries.get(key);
        if before == value.as_ref() {
            return;
        }

        if before.is_some() != value.is_some() {
            self.tracker.write(Part::Presence(key), work);
        }
        if let Some(name) = (key as &dyn Any).downcast_ref::<NamespacedName>() {
            self.tracker.write(Part::Group(&name.namespace), work);
        }
        self.tracker.write(Part::Key(key), work);
        self.tracker.write(ALL, work);

        match value {
            Some(value) => self.entries.insert(key.clone(), value),
            None => self.entries.remove(key),
        };
    }

    /// Replaces the whole content. Only the keys that differ affect their readers.
    pub(crate) fn set_all(&mut self, entries: BTreeMap<K, V>, work: &mut Work) {
        let removed = self.entries.keys().filter(|key| !entries.contains_key(key));
        for key in removed.cloned().collect::<Vec<_>>() {
            self.set(&key, None, work);
        }
        for (key, value) in entries {
            self.set(&key, Some(value), work);
        }
    }
}

impl<V> Table<NamespacedName, V> {
    /// The entries of one namespace, by name.
    pub(crate) fn in_namespace<'t>(
        &'t self,
        namespace: &str,
    ) -> impl Iterator<Item = (&'t NamespacedName, &'t V)> + use<'t, V> {
        self.tracker.read(Part::Group(namespace));

        let first = NamespacedName::new(namespace, Arc::default());
        let rest = self.entries.range_from(&first);
        rest.take_while(move |(name, _)| name.namespace == first.namespace)
    }
}

/// A single value.
#[derive(Debug, Default)]
pub(crate) struct Value<T> {
    value: T,
    tracker: Tracker,
}

impl<T> Value<T> {
    pub(crate) fn get(&self) -> &T {
        self.tracker.read(ALL);
        &self.value
    }

    /// For a change in place. It affects all readers.
    pub(crate) fn get_mut(&mut self, work: &mut Work) -> &mut T {
        self.tracker.write(ALL, work);
        &mut self.value
    }

    /// An equal value affects no reader.
    pub(crate) fn set(&mut self, value: T, work: &mut Work)
    where
        T: PartialEq,
    {
        if self.value != value {
            *self.get_mut(work) = value;
        }
    }
}
