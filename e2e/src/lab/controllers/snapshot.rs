// SPDX-License-Identifier: Apache-2.0
//! The objects of a cluster as JSON, and the operations that the controllers share. No I/O.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value, json};
use xxhash_rust::xxh64::xxh64;

/// Marks objects that a controller created. The value is the owner's uid, or [`NO_OWNER`].
const OWNER_ANNOTATION: &str = "lab.culvert/owner";
pub(super) const NO_OWNER: &str = "none";

/// Identifies an object of any kind. The namespace is empty for cluster-scoped kinds.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) kind: String,
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Key {
    pub(super) fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self {
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(super) fn of(object: &Value) -> Self {
        let field = |pointer| text(object, pointer);
        let kind = match field("/kind") {
            "Gateway" if field("/apiVersion").starts_with("networking.istio.io/") => {
                "Gateway.networking.istio.io"
            }
            kind => kind,
        };
        Self::new(kind, field("/metadata/namespace"), field("/metadata/name"))
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => write!(f, "{} {}", self.kind, self.name),
            namespace => write!(f, "{} {namespace}/{}", self.kind, self.name),
        }
    }
}

/// A cluster during one pass of the controllers.
#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    /// The objects as they are stored.
    pub(super) objects: BTreeMap<Key, Value>,
    /// The status of objects, by uid.
    pub(super) statuses: BTreeMap<String, Value>,
    /// The errors that the controllers reported in this pass.
    pub(super) problems: Vec<String>,
    /// The current time, in RFC 3339 format.
    pub(super) now: String,
    /// The source of uids and generated names.
    pub(super) seed: u64,
}

impl Snapshot {
    pub(super) fn all<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = (&'a Key, &'a Value)> {
        let from = self.objects.range(Key::new(kind, "", "")..);
        from.take_while(move |(key, _)| key.kind == kind)
    }

    /// Copies the objects of a kind, for a caller that changes the snapshot while it iterates.
    pub(super) fn list(&self, kind: &str) -> Vec<Value> {
        self.all(kind).map(|(_, object)| object.clone()).collect()
    }

    pub(super) fn random(&mut self) -> u64 {
        self.seed = xxh64(b"next", self.seed);
        self.seed
    }

    /// Creates or replaces a controller-managed object.
    pub(super) fn upsert(&mut self, mut object: Value, owner: &str) {
        let key = Key::of(&object);
        let (uid, created) = match self.objects.get(&key) {
            Some(old) => {
                crate::manifests::assigned::preserve(&mut object, old);
                let created = &old["metadata"]["creationTimestamp"];
                (uid(old).to_owned(), created.clone())
            }
            None => {
                let mut uid = format!("{:016x}{:016x}", self.random(), self.random());
                for at in [20, 16, 12, 8] {
                    uid.insert(at, '-');
                }
                (uid, json!(self.now))
            }
        };
        let metadata = &mut object["metadata"];
        metadata["uid"] = json!(uid);
        metadata["creationTimestamp"] = created;
        if !metadata["annotations"].is_object() {
            metadata["annotations"] = json!({});
        }
        metadata["annotations"][OWNER_ANNOTATION] = json!(owner);
        self.objects.insert(key, object);
    }

    /// Deletes an object. A scheduled pod is only marked as terminating: its kubelet stops and removes it.
    pub(super) fn delete(&mut self, key: &Key) {
        let has_kubelet = self.objects.get(key).is_some_and(|pod| {
            let node = Key::new("Node", "", text(pod, "/spec/nodeName"));
            key.kind == "Pod" && self.objects.contains_key(&node)
        });
        match self.objects.get_mut(key).filter(|_| has_kubelet) {
            Some(pod) if is_terminating(pod) => {}
            Some(pod) => {
                let grace = pod["spec"]["terminationGracePeriodSeconds"].as_i64();
                pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace.unwrap_or(30));
                pod["metadata"]["deletionTimestamp"] = json!(self.now);
            }
            None => drop(self.objects.remove(key)),
        }
    }

    pub(super) fn delete_where(&mut self, condition: impl Fn(&Key, &Value) -> bool) {
        let found = self
            .objects
            .iter()
            .filter(|(key, object)| condition(key, object));
        let keys: Vec<Key> = found.map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| self.delete(key));
    }

    pub(super) fn is_ready(&self, pod: &Value) -> bool {
        let status = self.statuses.get(uid(pod));
        let conditions = status.and_then(|status| status["conditions"].as_array());
        let mut conditions = conditions.into_iter().flatten();
        conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
    }

    pub(super) fn report(&mut self, object: &Value, problem: impl fmt::Display) {
        self.problems
            .push(format!("{}: {problem}", Key::of(object)));
    }
}

/// The string at a JSON pointer; empty if there is none.
pub(super) fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    let found = object.pointer(pointer).and_then(Value::as_str);
    found.unwrap_or_default()
}

pub(super) fn uid(object: &Value) -> &str {
    text(object, "/metadata/uid")
}

/// The owner annotation. `None` for an object that a user applied.
pub(super) fn owner(object: &Value) -> Option<&str> {
    object["metadata"]["annotations"][OWNER_ANNOTATION].as_str()
}

pub(super) fn is_terminating(object: &Value) -> bool {
    object["metadata"]["deletionTimestamp"].is_string()
}

/// Whether `labels` has every entry of `selector`.
pub(super) fn has_labels(labels: &Value, selector: &Value) -> bool {
    let mut selector = selector.as_object().into_iter().flatten();
    selector.all(|(name, value)| labels[name] == *value)
}
