// SPDX-License-Identifier: Apache-2.0
//! MeshConfig's `discoverySelectors`: hides the objects of namespaces that match no selector.
//!
//! Passes on the events of selected namespaces. When a namespace enters or leaves the selection, replays all its
//! objects as applied or deleted. This requires a copy of every object, so the filter exists only if selectors are set
//! at startup.

use std::collections::{BTreeMap, HashMap};

use kinds::labels::Selector;
use kinds::{Event, Events, Kind, Object, ObjectKey};

use crate::object::Labels;

#[derive(Debug)]
pub(super) struct DiscoveryFilter {
    /// At least one must match. Empty selects every namespace.
    selectors: Vec<Selector>,
    /// Namespaces selected regardless of labels: otherwise proxies get no certificate, or mesh-wide policies are lost.
    always: [String; 2],
    labels: HashMap<String, Labels>,
    /// By namespace. Each object is packed as one event.
    objects: HashMap<String, BTreeMap<ObjectKey, Events>>,
}

impl DiscoveryFilter {
    pub(super) fn new(selectors: Vec<Selector>, always: [String; 2]) -> Self {
        Self {
            selectors,
            always,
            labels: HashMap::new(),
            objects: HashMap::new(),
        }
    }

    fn selects(&self, namespace: &str) -> bool {
        self.always.iter().any(|name| name == namespace)
            || matches(&self.selectors, self.labels.get(namespace))
    }

    /// Maps an event to the events that the index should see.
    pub(super) fn filter(&mut self, event: Event) -> Vec<Event> {
        let (key, object) = match &event {
            Event::Applied(object) => (object.key(), Some(object)),
            Event::Deleted(key) => (key.clone(), None),
        };
        let mut events = Vec::new();
        if key.kind == Kind::Namespace {
            let was_selected = self.selects(&key.name);
            match object {
                Some(object) => self
                    .labels
                    .insert(key.name.clone(), object.labels().clone()),
                None => self.labels.remove(&key.name),
            };
            events = self.transition(&key.name, was_selected);
        } else if let Some(namespace) = key.namespace.clone() {
            self.cache(&namespace, key, object);
            if !self.selects(&namespace) {
                return events;
            }
        }
        events.push(event);
        events
    }

    /// Replaces the selectors, and returns the events for namespaces that enter or leave the selection.
    pub(super) fn set_selectors(&mut self, selectors: &[Selector]) -> Vec<Event> {
        if self.selectors == selectors {
            return Vec::new();
        }
        let names = self.objects.keys();
        let before: Vec<_> = names
            .map(|name| (name.clone(), self.selects(name)))
            .collect();
        self.selectors = selectors.to_vec();
        let transitions = before
            .iter()
            .flat_map(|(name, was_selected)| self.transition(name, *was_selected));
        transitions.collect()
    }

    fn cache(&mut self, namespace: &str, key: ObjectKey, object: Option<&Object>) {
        let objects = self.objects.entry(namespace.to_owned()).or_default();
        match object {
            Some(object) => objects.insert(key, Events::from_iter([object.clone()])),
            None => objects.remove(&key),
        };
        if objects.is_empty() {
            self.objects.remove(namespace);
        }
    }

    fn transition(&self, namespace: &str, was_selected: bool) -> Vec<Event> {
        let objects = self.objects.get(namespace).into_iter().flatten();
        match (was_selected, self.selects(namespace)) {
            (false, true) => objects.flat_map(|(_, object)| object.iter()).collect(),
            (true, false) => objects
                .map(|(key, _)| Event::Deleted(key.clone()))
                .collect(),
            _ => Vec::new(),
        }
    }
}

/// Whether the selectors include a namespace with these labels. `None` stands for one without a Namespace object.
pub(super) fn matches(selectors: &[Selector], labels: Option<&Labels>) -> bool {
    let has_match = |labels| selectors.iter().any(|selector| selector.matches(labels));
    selectors.is_empty() || labels.is_some_and(has_match)
}
