// SPDX-License-Identifier: Apache-2.0
//! Changes to objects, and the batches in which a source publishes them.

use crate::diagnostic::Diagnostic;
use crate::object::{Object, ObjectKey};
use crate::packed::PackedObject;

/// A change to one object.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// The object was created or updated. An object that was deleted and recreated between two batches appears only as
    /// applied: compare the UID.
    Applied(Object),
    /// The object was deleted.
    Deleted(ObjectKey),
}

/// An ordered list of events. Objects stay packed until they are iterated, because the first batch holds the whole
/// cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Events(Vec<PackedEvent>);

#[derive(Clone, Debug, PartialEq)]
enum PackedEvent {
    Applied(PackedObject),
    Deleted(ObjectKey),
}

impl Events {
    /// The number of events.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no events.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the events, unpacking each object.
    pub fn iter(&self) -> impl Iterator<Item = Event> + '_ {
        self.0.iter().map(PackedEvent::event)
    }

    /// The applied objects of one kind. No other is unpacked.
    pub fn applied(&self, kind: crate::Kind) -> impl Iterator<Item = Object> + '_ {
        self.0.iter().filter_map(move |event| match event {
            PackedEvent::Applied(object) if object.kind() == kind => Some(object.unpack()),
            _ => None,
        })
    }

    /// Appends later events.
    pub fn append(&mut self, mut later: Self) {
        self.0.append(&mut later.0);
    }

    /// Appends an `Applied` event.
    pub fn push_applied(&mut self, object: PackedObject) {
        self.0.push(PackedEvent::Applied(object));
    }

    /// Appends a `Deleted` event.
    pub fn push_deleted(&mut self, key: ObjectKey) {
        self.0.push(PackedEvent::Deleted(key));
    }
}

impl PackedEvent {
    fn event(&self) -> Event {
        match self {
            Self::Applied(object) => Event::Applied(object.unpack()),
            Self::Deleted(key) => Event::Deleted(key.clone()),
        }
    }
}

/// An owning iterator over [`Events`].
#[derive(Debug)]
pub struct IntoIter(std::vec::IntoIter<PackedEvent>);

impl Iterator for IntoIter {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        Some(match self.0.next()? {
            PackedEvent::Applied(object) => Event::Applied(object.unpack()),
            PackedEvent::Deleted(key) => Event::Deleted(key),
        })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

/// Creates an `Applied` event for each object.
impl FromIterator<Object> for Events {
    fn from_iter<I: IntoIterator<Item = Object>>(objects: I) -> Self {
        let applied = |object| PackedEvent::Applied(PackedObject::new(&object));
        Self(objects.into_iter().map(applied).collect())
    }
}

impl IntoIterator for Events {
    type Item = Event;
    type IntoIter = IntoIter;

    fn into_iter(self) -> IntoIter {
        IntoIter(self.0.into_iter())
    }
}

/// A set of changes that are published together.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// At most one per object: first the deletions, then the additions and updates, each ordered by [`ObjectKey`].
    pub events: Events,
    /// All current problems, not only new ones.
    pub problems: Vec<Diagnostic>,
    /// Whether a security resource of unknown scope may be missing, because a file cannot be read and has no previous
    /// valid version. That file is listed in `problems`.
    pub incomplete: bool,
}
