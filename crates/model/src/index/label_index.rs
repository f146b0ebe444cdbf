// SPDX-License-Identifier: Apache-2.0
//! Inverted indexes from labels to objects and to selectors, so that matching needs no full scan.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::links::{link, unlink};
use crate::object::Labels;

type NamesByLabel = HashMap<String, HashMap<String, BTreeSet<Arc<str>>>>;

/// Indexes objects by each of their labels, to find the candidates for a selector.
#[derive(Debug, Default)]
pub(super) struct LabelIndex(NamesByLabel);

/// Indexes objects by one label of their selector, to find the candidates for a set of labels. Empty selectors are not
/// indexed.
#[derive(Debug, Default)]
pub(super) struct SelectorIndex(NamesByLabel);

impl LabelIndex {
    pub(super) fn insert(&mut self, name: &Arc<str>, labels: &Labels) {
        for (key, value) in labels {
            insert(&mut self.0, key, value, name);
        }
    }

    pub(super) fn remove(&mut self, name: &str, labels: &Labels) {
        for (key, value) in labels {
            remove(&mut self.0, key, value, name);
        }
    }

    /// A superset of the objects that a non-empty selector matches: those with its rarest label.
    pub(super) fn candidates(&self, selector: &Labels) -> impl Iterator<Item = &Arc<str>> {
        let sets = selector
            .iter()
            .map(|(key, value)| self.0.get(key).and_then(|values| values.get(value)));
        let smallest = sets
            .min_by_key(|set| set.map_or(0, BTreeSet::len))
            .flatten();
        smallest.into_iter().flatten()
    }
}

impl SelectorIndex {
    pub(super) fn insert(&mut self, name: &Arc<str>, selector: &Labels) {
        if let Some((key, value)) = selector.first_key_value() {
            insert(&mut self.0, key, value, name);
        }
    }

    pub(super) fn remove(&mut self, name: &str, selector: &Labels) {
        if let Some((key, value)) = selector.first_key_value() {
            remove(&mut self.0, key, value, name);
        }
    }

    /// A superset of the objects whose selector matches these labels.
    pub(super) fn candidates<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        labels
            .iter()
            .filter_map(|(key, value)| self.0.get(key)?.get(value))
            .flatten()
    }
}

fn insert(pairs: &mut NamesByLabel, key: &str, value: &str, name: &Arc<str>) {
    link(pairs.entry(key.to_owned()).or_default(), value, name);
}

fn remove(pairs: &mut NamesByLabel, key: &str, value: &str, name: &str) {
    let Some(values) = pairs.get_mut(key) else {
        return;
    };
    unlink(values, value, name);
    if values.is_empty() {
        pairs.remove(key);
    }
}
