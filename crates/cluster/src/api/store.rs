// SPDX-License-Identifier: Apache-2.0
//! The objects of one resource, decoded as a type of the caller's and kept current by a watch.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kube::runtime::watcher::Event;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::list_watch::{ListWatch, Retry, Subscriber};
use super::spec::{Resource, WatchSpec};
use super::stream::RawObject;
use crate::client::{Client, RequestError};

/// How many updates wait for the store's owner before the watch blocks.
const QUEUE_SIZE: usize = 1024;

/// Identifies an object of a resource. It deserializes from the object's `metadata`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(default)]
pub struct Key {
    /// Empty if the resource is cluster-scoped.
    pub namespace: String,
    pub name: String,
}

impl Key {
    /// The key of a namespaced object.
    pub fn new(namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            namespace: namespace.into(),
            name: name.into(),
        }
    }

    /// The key of a cluster-scoped object.
    pub fn cluster(name: impl Into<String>) -> Self {
        Self::new("", name)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.namespace {
            "" => f.write_str(&self.name),
            namespace => write!(f, "{namespace}/{}", self.name),
        }
    }
}

/// The watched objects. They change only during [`Store::changed`]. While the watch fails, and while an object cannot be
/// read as `T`, the last known state is kept. Dropping the store ends the watch.
#[derive(Debug)]
pub struct Store<T> {
    kind: &'static str,
    updates: mpsc::Receiver<Update>,
    objects: BTreeMap<Key, T>,
    /// The objects whose current state cannot be read.
    invalid: BTreeSet<Key>,
    invalid_gauge: &'static str,
    is_listed: bool,
    is_optional: bool,
    /// The last failure of the watch, so that it is logged once.
    failure: Option<RequestError>,
    watch: JoinSet<()>,
}

#[derive(Debug)]
enum Update {
    /// A complete list. Objects that it lacks have been deleted.
    Listed(Vec<Box<RawValue>>),
    Applied(Box<RawValue>),
    /// An object was deleted, or no longer matches the filter.
    Deleted(Box<RawValue>),
    /// A request failed and will be retried. The code is 404 if none of the versions is served.
    Failed(RequestError),
}

impl<T: DeserializeOwned> Store<T> {
    /// Starts the watch on the current runtime. The gauge of this name counts the invalid objects, by kind.
    pub fn start(client: Client, spec: WatchSpec<&Resource>, invalid_gauge: &'static str) -> Self {
        let (sender, updates) = mpsc::channel(QUEUE_SIZE);
        let mut store = Self::new(spec.kind.kind, updates, invalid_gauge);
        spawn_watch(client, spec, sender, &mut store.watch);
        store
    }

    fn new(
        kind: &'static str,
        updates: mpsc::Receiver<Update>,
        invalid_gauge: &'static str,
    ) -> Self {
        Self {
            kind,
            updates,
            objects: BTreeMap::new(),
            invalid: BTreeSet::new(),
            invalid_gauge,
            is_listed: false,
            is_optional: false,
            failure: None,
            watch: JoinSet::new(),
        }
    }

    /// Makes a resource that is not served count as an empty first list. Otherwise the first list waits for its CRD.
    #[must_use]
    pub fn optional(mut self) -> Self {
        self.is_optional = true;
        self
    }

    /// Waits for a list or a change, applies all that are queued, and returns the keys of the objects that may have been
    /// created, changed or deleted. Cancel-safe.
    pub async fn changed(&mut self) -> BTreeSet<Key> {
        let mut keys = BTreeSet::new();
        let mut updates = Vec::new();
        let was_listed = self.is_listed;

        while keys.is_empty() && self.is_listed == was_listed {
            let received = self.updates.recv_many(&mut updates, QUEUE_SIZE).await;
            assert!(received > 0, "broken invariant: a watch never ends");
            for update in updates.drain(..) {
                self.apply(update, &mut keys);
            }
        }

        metrics::gauge!(self.invalid_gauge, "kind" => self.kind).set(self.invalid.len() as f64);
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

    /// The last valid state of an object.
    pub fn get(&self, key: &Key) -> Option<&T> {
        self.objects.get(key)
    }

    /// The last valid state of each object.
    pub fn objects(&self) -> &BTreeMap<Key, T> {
        &self.objects
    }

    fn apply(&mut self, update: Update, keys: &mut BTreeSet<Key>) {
        match update {
            Update::Listed(list) => {
                let listed: BTreeSet<Key> = list.iter().map(|json| self.insert(json)).collect();
                keys.extend(self.objects.keys().chain(&self.invalid).cloned());
                self.objects.retain(|key, _| listed.contains(key));
                self.invalid.retain(|key| listed.contains(key));
                self.is_listed = true;
            }
            Update::Applied(json) => _ = keys.insert(self.insert(&json)),
            Update::Deleted(json) => {
                let key = key_of(&json);
                self.objects.remove(&key);
                self.invalid.remove(&key);
                keys.insert(key);
            }
            Update::Failed(error) => {
                self.is_listed |= self.is_optional && error.code() == Some(404);
                if self.failure.as_ref() != Some(&error) {
                    self.log_failure(&error);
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
                let kind = self.kind;
                tracing::warn!(kind, object = %key, %error, "invalid object, keeping its last valid state");
                self.invalid.insert(key.clone());
            }
        }
        key
    }

    fn log_failure(&self, error: &RequestError) {
        let kind = self.kind;
        match error.code() {
            Some(404) if self.is_optional => tracing::info!(kind, "the CRD is not installed"),
            Some(404) => tracing::warn!(kind, "the CRD is not installed, waiting for it"),
            // An expired watch is routine, and the loop has logged it.
            Some(410) => {}
            _ => tracing::warn!(kind, %error, "watch failed, keeping the last known state"),
        }
    }
}

/// Not generic, so that the loop is compiled once.
fn spawn_watch(
    client: Client,
    spec: WatchSpec<&Resource>,
    updates: mpsc::Sender<Update>,
    tasks: &mut JoinSet<()>,
) {
    let feed = Feed {
        versions: spec.kind.versions,
        version: 0,
        list: Vec::new(),
        updates,
    };
    tasks.spawn(ListWatch::new(client, *spec.kind, spec.filter, feed).run());
}

/// Passes a watch's events to a store. It tries the versions in turn, which needs no right to read CRDs.
struct Feed {
    versions: &'static [&'static str],
    /// An index into `versions`.
    version: usize,
    /// The pages so far. The store never sees a part of a list.
    list: Vec<Box<RawValue>>,
    updates: mpsc::Sender<Update>,
}

impl Subscriber for Feed {
    async fn choose_version(&mut self) -> Result<Option<&'static str>, RequestError> {
        Ok(Some(self.versions[self.version]))
    }

    async fn on_event(&mut self, event: Event<RawObject>) {
        let update = match event {
            Event::Init => return self.list.clear(),
            Event::InitApply(object) => return self.list.push(object.json),
            Event::InitDone => Update::Listed(std::mem::take(&mut self.list)),
            Event::Apply(object) => Update::Applied(object.json),
            Event::Delete(object) => Update::Deleted(object.json),
        };
        // The receiver is dropped only when this task is aborted.
        _ = self.updates.send(update).await;
    }

    async fn on_failure(&mut self, error: RequestError, _: Instant) -> Retry {
        if error.code() == Some(404) {
            self.version = (self.version + 1) % self.versions.len();
            if self.version != 0 {
                return Retry::AtOnce;
            }
        }

        _ = self.updates.send(Update::Failed(error)).await;
        Retry::AfterBackoff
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
        let mut store = Store::<Counted>::new("Node", events, "invalid");
        let [a, b] = ["a", "b"].map(Key::cluster);
        let send = |event| sender.try_send(event).unwrap();
        send(Update::Listed(vec![object("a", 1), object("b", 2)]));
        store.listed().await;

        send(Update::Failed(RequestError::Transport("reset".into())));
        send(Update::Applied(object("a", -1)));
        assert_eq!(store.changed().await, [a.clone()].into());
        assert_eq!(store.get(&a), Some(&Counted { count: 1 }));
        assert!(store.invalid.contains(&a));

        send(Update::Listed(vec![object("a", 3)]));
        assert_eq!(store.changed().await, [a.clone(), b].into());
        assert_eq!(*store.objects(), [(a, Counted { count: 3 })].into());
        assert!(store.invalid.is_empty());
    }
}
