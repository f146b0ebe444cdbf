// SPDX-License-Identifier: Apache-2.0
//! What is known of each referenced object, within a budget for each namespace, and the changes that the index has yet
//! to get. No I/O.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::SystemTime;

use cluster::{Event, Kind, Object, ObjectKey, RequestError, kinds};
use model::NamespacedName;
use model::index::{Changes, Index, Unread};
use model::input::gateway_api::backend_tls;
use serde_json::Value;

use super::{MAX_OBJECTS_PER_NAMESPACE, Wanted};
use crate::held_bytes::{HeldBytes, Holder, NO_ROOM};
use crate::inputs::{Input, UnknownInputs};

/// The size of the keys and certificates that are kept of the objects in one namespace.
pub(super) const MAX_BYTES_PER_NAMESPACE: usize = 32 << 20;

/// What the index gets of an object.
#[derive(Debug)]
pub(super) enum Content {
    Secret(Arc<kinds::Secret>),
    /// The CA certificates of a ConfigMap, or why it has none.
    Bundle(Result<String, String>),
    /// It does not exist, or is no longer referenced.
    Missing,
    /// It is over this limit.
    Refused(String),
}

impl Content {
    fn parse(kind: Kind, json: Option<Value>) -> Self {
        let Some(json) = json else {
            return Self::Missing;
        };
        if kind == Kind::Secret {
            return serde_json::from_value(json)
                .map_or(Self::Missing, |secret| Self::Secret(Arc::new(secret)));
        }
        Self::Bundle(match serde_json::from_value::<kinds::ConfigMap>(json) {
            Ok(map) => backend_tls::certificates(&map),
            Err(error) => Err(format!("failed to parse it: {error}")),
        })
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Secret(secret) => {
                let values = secret.keys().into_iter().filter_map(|key| secret.get(key));
                values.map(|value| value.len()).sum()
            }
            Self::Bundle(Ok(pem)) => pem.len(),
            Self::Bundle(Err(_)) | Self::Missing | Self::Refused(_) => 0,
        }
    }
}

/// The objects whose content has changed.
#[derive(Debug, Default)]
pub(crate) struct Updates(pub(super) BTreeMap<ObjectKey, Content>);

impl Updates {
    pub(crate) fn objects(&self) -> impl Iterator<Item = &ObjectKey> {
        self.0.keys()
    }

    pub(crate) fn apply(self, index: &mut Index) -> Changes {
        let reasons = self.0.iter().map(|(object, content)| match content {
            Content::Refused(reason) => (object.clone(), Some(Unread::Refused(reason.clone()))),
            _ => (object.clone(), None),
        });
        let mut changes = index.set_unread(reasons);

        let mut secrets = Vec::new();
        for (object, content) in self.0 {
            let bundle = match content {
                Content::Secret(secret) => {
                    secrets.push(Event::Applied(Object::Secret(secret)));
                    continue;
                }
                _ if object.kind == Kind::Secret => {
                    secrets.push(Event::Deleted(object));
                    continue;
                }
                Content::Bundle(bundle) => Some(bundle),
                Content::Missing | Content::Refused(_) => None,
            };
            let name = NamespacedName::new(object.namespace.unwrap_or_default(), object.name);
            changes = changes.merge(index.set_bundle(&name, bundle));
        }
        changes.merge(index.apply(secrets))
    }
}

#[derive(Debug)]
pub(super) struct Contents {
    objects: BTreeMap<ObjectKey, KnownObject>,
    /// The bytes that are kept, by the namespace of the objects.
    bytes: BTreeMap<Option<String>, usize>,
    /// Their sum.
    total: usize,
    held: Arc<HeldBytes>,
    updates: Updates,
    unknown: Arc<UnknownInputs>,
}

#[derive(Debug, Default)]
struct KnownObject {
    state: ReadState,
    bytes: usize,
    /// Only the first of consecutive failures is logged.
    is_failing: bool,
    /// When the last read succeeded, until one fails.
    read_at: Option<SystemTime>,
}

#[derive(Debug, Default, PartialEq)]
enum ReadState {
    #[default]
    Unread,
    /// The index has this resource version, which is null for a missing object.
    Sent(Value),
    TooMany,
    TooLarge,
}

impl Contents {
    pub(super) fn new(unknown: Arc<UnknownInputs>, held: Arc<HeldBytes>) -> Self {
        Self {
            objects: BTreeMap::new(),
            bytes: BTreeMap::new(),
            total: 0,
            held,
            updates: Updates::default(),
            unknown,
        }
    }

    /// Forgets the objects that are no longer wanted, and refuses those over the limit on their number.
    pub(super) fn set_wanted(&mut self, wanted: &Wanted) {
        let admitted = wanted.objects();
        let is_unused = |object: &&ObjectKey| {
            !admitted.contains(object) && !wanted.refused.contains_key(object)
        };
        let unused: Vec<_> = self.objects.keys().filter(is_unused).cloned().collect();
        for object in unused {
            self.set(&object, ReadState::Unread, Content::Missing);
            self.objects.remove(&object);
        }

        for object in admitted {
            let known = self.objects.entry(object.clone()).or_default();
            if known.state == ReadState::TooMany || wanted.unread.contains(object) {
                known.state = ReadState::Unread;
            }
        }

        for (object, namespace) in &wanted.refused {
            if self
                .objects
                .get(object)
                .is_none_or(|known| known.state != ReadState::TooMany)
            {
                let reason = format!(
                    "namespace {namespace} references more than {MAX_OBJECTS_PER_NAMESPACE} Secrets and ConfigMaps"
                );
                self.set(object, ReadState::TooMany, Content::Refused(reason));
            }
        }
    }

    /// Records the result of a read. A failure keeps the previous content.
    pub(super) fn record(
        &mut self,
        object: ObjectKey,
        result: Result<Option<Value>, RequestError>,
    ) {
        let known = self.objects.get_mut(&object);
        let Some(known) = known.filter(|known| known.state != ReadState::TooMany) else {
            return;
        };
        let was_failing = mem::replace(&mut known.is_failing, result.is_err());
        let json = match result {
            Ok(json) => json,
            Err(error) => {
                if !was_failing {
                    tracing::warn!(%object, %error, "failed to read a referenced object");
                }
                let input = Input::of_object(&object);
                return match known.read_at.take() {
                    Some(read_at) => self.unknown.fail_since(input, read_at, &error),
                    None => self.unknown.fail(input, &error),
                };
            }
        };
        known.read_at = Some(SystemTime::now());
        if was_failing {
            self.unknown.clear(&Input::of_object(&object));
        }

        let version = json
            .as_ref()
            .map(|json| json["metadata"]["resourceVersion"].clone());
        let state = ReadState::Sent(version.unwrap_or_default());
        if known.state == state {
            return;
        }

        let content = Content::parse(object.kind, json);
        let own = self
            .bytes
            .get(&object.namespace)
            .copied()
            .unwrap_or_default();
        let growth = content.bytes().saturating_sub(known.bytes);
        let reason = if own + growth > MAX_BYTES_PER_NAMESPACE {
            format!(
                "the referenced Secrets and ConfigMaps of its namespace have more than {MAX_BYTES_PER_NAMESPACE} bytes"
            )
        } else if growth > self.held.room(own) {
            NO_ROOM.to_owned()
        } else {
            return self.set(&object, state, content);
        };
        if known.state != ReadState::TooLarge {
            self.set(&object, ReadState::TooLarge, Content::Refused(reason));
        }
    }

    pub(super) fn has_updates(&self) -> bool {
        !self.updates.0.is_empty()
    }

    pub(super) fn take_updates(&mut self) -> Updates {
        mem::take(&mut self.updates)
    }

    fn set(&mut self, object: &ObjectKey, state: ReadState, content: Content) {
        if let Content::Refused(reason) = &content {
            metrics::counter!("culvert_references_refused_total").increment(1);
            tracing::warn!(%object, reason, "a referenced object is not read");
        }

        self.unknown.clear(&Input::of_object(object));
        let known = self.objects.entry(object.clone()).or_default();
        let released = mem::replace(&mut known.bytes, content.bytes());
        known.state = state;

        self.total = self.total - released + known.bytes;
        self.held.set(Holder::References, self.total);
        let total = self.bytes.entry(object.namespace.clone()).or_default();
        *total = *total - released + known.bytes;
        if *total == 0 {
            self.bytes.remove(&object.namespace);
        }
        self.updates.0.insert(object.clone(), content);
    }
}
