// SPDX-License-Identifier: Apache-2.0
//! Finds the objects that select a workload with several label sets, without a scan of all.

use std::collections::BTreeSet;
use std::hash::Hash;

use super::{Links, Table, Work};
use crate::object::{Labels, selects};

/// A namespace with a label, or without one for all of its workloads.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ScopeKey {
    namespace: String,
    label: Option<(String, String)>,
}

impl ScopeKey {
    /// For scopes that cross namespaces.
    pub(crate) const ANY_NAMESPACE: &str = "";

    /// The keys of all selectors that may match these labels.
    pub(crate) fn all_of(namespace: &str, labels: &Labels) -> impl Iterator<Item = Self> {
        let labels = labels
            .iter()
            .map(|(key, value)| Some((key.clone(), value.clone())));
        labels.chain([None]).map(|label| Self {
            namespace: namespace.to_owned(),
            label,
        })
    }

    /// The key of a selector: its label with the fewest values in `links`.
    pub(crate) fn rarest<V: Ord + Clone>(
        links: &Links<Self, V>,
        namespace: &str,
        selector: &Labels,
    ) -> Self {
        let with_label = Self::all_of(namespace, selector).take(selector.len());
        with_label
            .min_by_key(|key| links.get(key).len())
            .unwrap_or_else(|| Self {
                namespace: namespace.to_owned(),
                label: None,
            })
    }
}

/// Objects by one label of their selector. An empty selector matches every workload.
#[derive(Debug)]
pub(crate) struct ScopeIndex<V> {
    by_key: Links<ScopeKey, V>,
    selectors: Table<V, Labels>,
}

impl<V> Default for ScopeIndex<V> {
    fn default() -> Self {
        Self {
            by_key: Links::default(),
            selectors: Table::default(),
        }
    }
}

impl<V: Ord + Hash + Clone + 'static> ScopeIndex<V> {
    pub(crate) fn set(
        &mut self,
        object: &V,
        namespace: &str,
        selector: Option<&Labels>,
        work: &mut Work,
    ) {
        if self.selectors.get(object) != selector {
            let key = selector.map(|selector| ScopeKey::rarest(&self.by_key, namespace, selector));
            self.by_key.set(object, key, work);
            self.selectors.set(object, selector.cloned(), work);
        }
    }

    /// The objects whose selector matches any of the label sets. Their order depends on the order of the writes.
    pub(crate) fn selecting<'i>(
        &'i self,
        namespace: &str,
        label_sets: &[&Labels],
    ) -> impl Iterator<Item = &'i V> {
        let keys = BTreeSet::from_iter(
            label_sets
                .iter()
                .flat_map(|labels| ScopeKey::all_of(namespace, labels)),
        );
        let candidates = keys.into_iter().flat_map(|key| self.by_key.get(&key));
        candidates.filter(move |object| {
            let selector = self.selectors.get(*object);
            selector
                .is_some_and(|selector| label_sets.iter().any(|labels| selects(selector, labels)))
        })
    }
}
