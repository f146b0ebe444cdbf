// SPDX-License-Identifier: Apache-2.0
//! A cache of the objects of one resource, kept current by a watch.

use std::collections::{BTreeMap, BTreeSet};

use cluster::{Client, Filter, Projection, RawEvent, RequestError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::sync::mpsc;

use super::resources::{Key, Resource};

/// How many events wait for the store's owner before the watch blocks.
const QUEUE_SIZE: usize = 1024;

/// What to watch.
#[derive(Debug, Clone)]
pub struct Selection {
    resource: &'static Resource,
    filter: Filter,
    is_optional: bool,
}

impl Selection {
    /// All objects of a resource.
    pub fn all(resource: &'static Resource) -> Self {
        Self {
            resource,
            filter: Filter::default(),
            is_optional: false,
        }
    }

    /// Restricts the watch to one namespace.
    pub fn in_namespace(mut self, namespace: impl Into<String>) -> Self {
        self.filter.namespace = Some(namespace.into());
        self
    }

    /// Sets a field selector, such as `spec.nodeName=a`.
    pub fn with_fields(mut self, fields: impl Into<String>) -> Self {
        self.filter.fields = Some(fields.into());
        self
    }

    /// Sets a label selector, such as `app=web`.
    pub fn with_labels(mut self, labels: impl Into<String>) -> Self {
        self.filter.labels = Some(labels.into());
        self
    }

    /// Requests only `metadata`.
    pub fn metadata_only(mut self) -> Self {
        self.filter.projection = Projection::Metadata;
        self
    }

    /// Makes a CRD that is not installed count as an empty first list. Otherwise the first list waits for it.
    pub fn optional(mut self) -> Self {
        self.is_optional = true;
        self
    }
}

/// The watched objects. They change only during [`Store::changed`]. While the watch fails, and while an object cannot be
/// read as `T`, the last known state is kept.
#[derive(Debug)]
pub struct Store<T> {
    selection: Selection,
    events: mpsc::Receiver<RawEvent>,
    objects: BTreeMap<Key, T>,
    invalid: BTreeMap<Key, String>,
    is_listed: bool,
    /// The last failure of the watch, so that it is logged once.
    failure: Option<RequestError>,
}

impl<T: DeserializeOwned> Store<T> {
    pub(super) fn start(client: Client, selection: Selection) -> Self {
        let (sender, events) = mpsc::channel(QUEUE_SIZE);
        let watch =
            cluster::watch_raw(client, selection.resource, selection.filter.clone(), sender);
        ops::task::spawn("watch", watch);
        Self::new(selection, events)
    }

    fn new(selection: Selection, events: mpsc::Receiver<RawEvent>) -> Self {
        Self {
            selection,
            events,
            objects: BTreeMap::new(),
            invalid: BTreeMap::new(),
            is_listed: false,
            failure: None,
        }
    }

    /// Waits for a list or a change, applies all that are queued, and returns the keys of the objects that may have been
    /// created, changed or deleted. Cancel-safe.
    pub async fn changed(&mut self) -> BTreeSet<Key> {
        let (mut keys, mut events) = (BTreeSet::new(), Vec::new());
        let was_listed = self.is_listed;
        while keys.is_empty() && self.is_listed == was_listed {
            if self.events.recv_many(&mut events, QUEUE_SIZE).await == 0 {
                // The watch has panicked, which ends the process.
                std::future::pending::<()>().await;
            }
            for event in events.drain(..) {
                self.apply(event, &mut keys);
            }
        }
        metrics::gauge!("culvert_ipam_invalid_objects", "kind" => self.selection.resource.kind)
            .set(self.invalid.len() as f64);
        keys
    }

    /// Waits for the first list. Cancel-safe.
    pub async fn listed(&mut self) {
        while !self.is_listed {
            self.changed().await;
        }
    }

    /// Whether the first list has arrived.
    pub fn is_listed(&self) -> bool {
        self.is_listed
    }

    pub fn get(&self, key: &Key) -> Option<&T> {
        self.objects.get(key)
    }

    pub fn objects(&self) -> &BTreeMap<Key, T> {
        &self.objects
    }

    /// The objects whose current state cannot be read, with the reason.
    pub fn invalid(&self) -> &BTreeMap<Key, String> {
        &self.invalid
    }

    fn apply(&mut self, event: RawEvent, keys: &mut BTreeSet<Key>) {
        match event {
            RawEvent::Listed(list) => {
                let listed: BTreeSet<Key> = list.iter().map(|json| self.insert(json)).collect();
                keys.extend(self.objects.keys().chain(self.invalid.keys()).cloned());
                self.objects.retain(|key, _| listed.contains(key));
                self.invalid.retain(|key, _| listed.contains(key));
                self.is_listed = true;
            }
            RawEvent::Applied(json) => _ = keys.insert(self.insert(&json)),
            RawEvent::Deleted(json) => {
                let key = key_of(&json);
                self.objects.remove(&key);
                self.invalid.remove(&key);
                keys.insert(key);
            }
            RawEvent::Failed(error) => {
                let is_absent = self.selection.is_optional && error.code() == Some(404);
                self.is_listed |= is_absent;
                if self.failure.as_ref() != Some(&error) {
                    log_failure(self.selection.resource.kind, &error, is_absent);
                }
                self.failure = Some(error);
                return;
            }
        }
        self.failure = None;
    }

    fn insert(&mut self, json: &RawValue) -> Key {
        let key = key_of(json);
        match serde_json::from_str(json.get()) {
            Ok(object) => {
                self.objects.insert(key.clone(), object);
                self.invalid.remove(&key);
            }
            Err(error) => {
                let kind = self.selection.resource.kind;
                tracing::warn!(kind, object = %key, %error, "invalid object, keeping its last valid state");
                self.invalid.insert(key.clone(), error.to_string());
            }
        }
        key
    }
}

fn log_failure(kind: &str, error: &RequestError, is_absent: bool) {
    match error.code() {
        Some(404) if is_absent => tracing::info!(kind, "the CRD is not installed"),
        Some(404) => tracing::warn!(kind, "the CRD is not installed, waiting for it"),
        Some(410) => tracing::info!(kind, "watch expired (410 Gone), relisting"),
        _ => tracing::warn!(kind, %error, "watch failed, keeping the last known state"),
    }
}

fn key_of(json: &RawValue) -> Key {
    #[derive(Default, Deserialize)]
    struct Object {
        metadata: Key,
    }
    serde_json::from_str::<Object>(json.get())
        .unwrap_or_default()
        .metadata
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::resources::NODES;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Counted {
        count: u8,
    }

    fn object(name: &str, count: i32) -> Box<RawValue> {
        RawValue::from_string(format!(
            r#"{{"metadata":{{"name":"{name}"}},"count":{count}}}"#
        ))
        .unwrap()
    }

    #[tokio::test]
    async fn an_invalid_object_keeps_its_last_state_and_a_list_deletes_what_it_lacks() {
        let (sender, events) = mpsc::channel(8);
        let mut store = Store::<Counted>::new(Selection::all(&NODES), events);
        let [a, b] = ["a", "b"].map(Key::cluster);
        let send = |event| sender.try_send(event).unwrap();
        send(RawEvent::Listed(vec![object("a", 1), object("b", 2)]));
        store.listed().await;

        send(RawEvent::Failed(RequestError::Transport("reset".into())));
        send(RawEvent::Applied(object("a", -1)));
        assert_eq!(store.changed().await, [a.clone()].into());
        assert_eq!(store.get(&a), Some(&Counted { count: 1 }));
        assert!(store.invalid().contains_key(&a));

        send(RawEvent::Listed(vec![object("a", 3)]));
        assert_eq!(store.changed().await, [a.clone(), b].into());
        assert_eq!(*store.objects(), [(a, Counted { count: 3 })].into());
        assert!(store.invalid().is_empty());
    }
}
