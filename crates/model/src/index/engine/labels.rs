// SPDX-License-Identifier: Apache-2.0
//! Inverted indexes from labels to objects and to selectors, whose reads are recorded.
//!
//! Each keeps the labels or the selector itself. A match therefore needs no scan, and does not depend on the other
//! fields of an object.

use std::collections::{BTreeMap, HashMap};
use std::iter;
use std::sync::Arc;

use super::Work;
use super::tracking::{Part, Token, Tracker};
use crate::object::{Labels, NamespacedName, selects};

/// Object names by the token of a namespace and a label. Labels may share a token, so these are only candidates.
///
/// Each list is sorted. Most are as short as a workload has replicas, and a tree would take twice the memory for them.
#[derive(Debug, Default)]
struct Candidates(HashMap<Token, Vec<NamespacedName>>);

impl Candidates {
    fn get(&self, token: Token) -> &[NamespacedName] {
        self.0.get(&token).map_or(&[], Vec::as_slice)
    }

    fn insert(&mut self, token: Token, name: &NamespacedName) {
        let names = self.0.entry(token).or_default();
        let Err(position) = names.binary_search(name) else {
            return;
        };

        // Grows by a quarter, where `Vec` would double.
        if names.len() == names.capacity() {
            names.reserve_exact(names.len() / 4 + 1);
        }
        names.insert(position, name.clone());
    }

    fn remove(&mut self, token: Token, name: &NamespacedName) {
        let Some(names) = self.0.get_mut(&token) else {
            return;
        };
        if let Ok(position) = names.binary_search(name) {
            names.remove(position);
        }
        if names.is_empty() {
            self.0.remove(&token);
        }
    }
}

/// The labels of objects, to find those that a selector matches.
#[derive(Debug, Default)]
pub(crate) struct LabelIndex {
    labels: BTreeMap<NamespacedName, Arc<Labels>>,
    candidates: Candidates,
    tracker: Tracker,
}

impl LabelIndex {
    pub(crate) fn set(
        &mut self,
        name: &NamespacedName,
        after: Option<Arc<Labels>>,
        work: &mut Work,
    ) {
        if self.labels.get(name) == after.as_ref() {
            return;
        }
        let before = self.labels.remove(name);

        // A reader depends on only one label of its selector, so a change counts for all labels of the object.
        for label in before.iter().chain(&after).flat_map(|labels| labels.iter()) {
            self.tracker
                .write(Part::Key((&name.namespace, label)), work);
            self.tracker.write(Part::Group(label), work);
        }

        for label in before.iter().flat_map(|labels| labels.iter()) {
            self.candidates
                .remove(self.tracker.token((&name.namespace, label)), name);
        }
        if let Some(after) = after {
            for label in after.iter() {
                self.candidates
                    .insert(self.tracker.token((&name.namespace, label)), name);
            }
            self.labels.insert(name.clone(), after);
        }
    }

    /// The objects of a namespace that a selector matches, by name, with their labels. An empty selector matches none.
    pub(crate) fn selected<'i, 'q>(
        &'i self,
        namespace: &'q str,
        selector: &'q Labels,
    ) -> impl Iterator<Item = (&'i NamespacedName, &'i Labels)> + use<'i, 'q> {
        let rarest = self.rarest_label(namespace, selector);
        if let Some(label) = rarest {
            self.tracker.read(Part::Key((namespace, label)));
        }
        self.matching(namespace, selector, rarest)
    }

    /// As [`Self::selected`], in all namespaces.
    pub(crate) fn selected_anywhere<'i>(
        &'i self,
        selector: &'i Labels,
    ) -> impl Iterator<Item = (&'i NamespacedName, &'i Labels)> {
        if let Some(label) = selector.first_key_value() {
            self.tracker.read(Part::Group(label));
        }

        let first_of_next_namespace = |name: &&NamespacedName| {
            let start = NamespacedName::new(format!("{}\0", name.namespace), "");
            Some(self.labels.range(start..).next()?.0)
        };
        iter::successors(self.labels.keys().next(), first_of_next_namespace).flat_map(|first| {
            let rarest = self.rarest_label(&first.namespace, selector);
            self.matching(&first.namespace, selector, rarest)
        })
    }

    /// How many objects a selector matches. If they are many, an upper bound that takes no time to find.
    pub(crate) fn count_selected(&self, namespace: &str, selector: &Labels) -> usize {
        const MAX_COUNTED: usize = 64;
        let count = self.selected(namespace, selector).take(MAX_COUNTED).count();
        if count < MAX_COUNTED {
            return count;
        }

        // The smallest list changes with any of the labels.
        let lengths = selector.iter().map(|label| {
            self.tracker.read(Part::Key((namespace, label)));
            self.candidates
                .get(self.tracker.token((namespace, label)))
                .len()
        });
        lengths.min().unwrap_or_default()
    }

    fn rarest_label<'q>(
        &self,
        namespace: &str,
        selector: &'q Labels,
    ) -> Option<(&'q String, &'q String)> {
        let count = |label: &(&String, &String)| {
            self.candidates
                .get(self.tracker.token((namespace, label)))
                .len()
        };
        selector.iter().min_by_key(count)
    }

    fn matching<'i, 'q>(
        &'i self,
        namespace: &'q str,
        selector: &'q Labels,
        label: Option<(&String, &String)>,
    ) -> impl Iterator<Item = (&'i NamespacedName, &'i Labels)> + use<'i, 'q> {
        let token = label.map(|label| self.tracker.token((namespace, label)));
        let candidates = token
            .into_iter()
            .flat_map(|token| self.candidates.get(token));
        candidates.filter_map(move |name| {
            let labels = &**self.labels.get(name)?;
            (*name.namespace == *namespace && selects(selector, labels)).then_some((name, labels))
        })
    }
}

/// The selectors of objects, to find those that match a set of labels. Each is indexed by one of its labels.
#[derive(Debug, Default)]
pub(crate) struct SelectorIndex {
    selectors: BTreeMap<NamespacedName, IndexedSelector>,
    candidates: Candidates,
    /// By namespace, how many selectors are indexed by each label key. A reader skips its labels with other keys, which
    /// keeps the recorded reads of a pod few.
    keys: HashMap<Arc<str>, HashMap<String, usize>>,
    tracker: Tracker,
}

#[derive(Debug, Default)]
struct IndexedSelector {
    labels: Labels,
    /// That of the label by which it is indexed.
    position: usize,
}

impl IndexedSelector {
    fn indexed_label(&self) -> Option<(&String, &String)> {
        self.labels.iter().nth(self.position)
    }
}

impl SelectorIndex {
    /// Chooses the first label, unless many selectors are indexed by it: each object with that label would be compared with all.
    fn index(&self, namespace: &Arc<str>, labels: &Labels) -> IndexedSelector {
        const MANY: usize = 16;
        let counts = labels.iter().map(|label| {
            self.candidates
                .get(self.tracker.token((namespace, label)))
                .len()
        });
        let rarest = counts
            .enumerate()
            .min_by_key(|(_, count)| (*count).max(MANY));
        IndexedSelector {
            labels: labels.clone(),
            position: rarest.map_or(0, |(position, _)| position),
        }
    }

    /// An empty selector matches nothing.
    pub(crate) fn set(&mut self, name: &NamespacedName, after: Option<&Labels>, work: &mut Work) {
        let after = after.filter(|selector| !selector.is_empty());
        if self.selectors.get(name).map(|selector| &selector.labels) == after {
            return;
        }
        let namespace = &name.namespace;
        let before = self.selectors.remove(name).unwrap_or_default();
        let before = before.indexed_label();
        let after = after.map(|labels| self.index(namespace, labels));
        let keys = self.keys.entry(namespace.clone()).or_default();

        // The new key is counted first, so that a selector that keeps its key does not affect the whole namespace.
        if let Some((key, _)) = after.as_ref().and_then(IndexedSelector::indexed_label) {
            let count = keys.entry(key.clone()).or_default();
            *count += 1;
            if *count == 1 {
                self.tracker.write(Part::Group(namespace), work);
            }
        }
        if let Some((key, _)) = before
            && let Some(count) = keys.get_mut(key)
        {
            *count -= 1;
            if *count == 0 {
                keys.remove(key);
            }
        }
        if keys.is_empty() {
            self.keys.remove(namespace);
        }

        if let Some(label) = before {
            self.candidates
                .remove(self.tracker.token((namespace, label)), name);
            self.tracker.write(Part::Key((namespace, label)), work);
        }
        if let Some(after) = after
            && let Some(label) = after.indexed_label()
        {
            self.candidates
                .insert(self.tracker.token((namespace, label)), name);
            self.tracker.write(Part::Key((namespace, label)), work);
            self.selectors.insert(name.clone(), after);
        }
    }

    /// The objects of a namespace whose selector matches these labels, by name.
    pub(crate) fn selecting<'i>(
        &'i self,
        namespace: &str,
        labels: &Labels,
    ) -> Vec<&'i NamespacedName> {
        self.tracker.read(Part::Group(namespace));
        let Some(keys) = self.keys.get(namespace) else {
            return Vec::new();
        };

        let mut names = Vec::new();
        for label in labels.iter().filter(|(key, _)| keys.contains_key(*key)) {
            self.tracker.read(Part::Key((namespace, label)));
            for name in self.candidates.get(self.tracker.token((namespace, label))) {
                let selector = &self.selectors[name];
                let is_indexed_here =
                    *name.namespace == *namespace && selector.indexed_label() == Some(label);
                if is_indexed_here && selects(&selector.labels, labels) {
                    names.push(name);
                }
            }
        }
        // The labels by which they are indexed depend on the order of their arrival.
        names.sort_unstable();
        names
    }
}
