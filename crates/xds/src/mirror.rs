// SPDX-License-Identifier: Apache-2.0
//! A copy of the accepted resources of all types, as they were received, for a program that stores them.
//!
//! The client stages each change, and commits at the end of a response once all required types are up to date. A
//! snapshot therefore never has a part of a response, or one type from before a reconnection and another from after it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use parking_lot::Mutex;
use proto::ads::{self, DeltaDiscoveryResponse};
use tokio::sync::watch;

use crate::subscription::{Rejection, Resource};

/// How the committed resources relate to those of the control plane.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Freshness {
    /// Nothing has been committed.
    #[default]
    Empty,
    /// They are from a snapshot that was last current at this time.
    Restored(SystemTime),
    /// An open stream keeps them current.
    Current,
    /// Their stream ended at this time.
    Disconnected(SystemTime),
}

/// The state of a [`Mirror`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MirrorStatus {
    /// The number of commits that had changes.
    pub revision: u64,
    pub freshness: Freshness,
}

/// The copy. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Mirror {
    resources: Arc<Mutex<Resources>>,
    status: watch::Sender<MirrorStatus>,
}

type ByTypeAndName<T> = BTreeMap<&'static str, BTreeMap<Arc<str>, T>>;

#[derive(Debug, Default)]
struct Resources {
    committed: ByTypeAndName<Resource>,
    /// `None` is a removal. They outlive their stream, because the next one does not send them again.
    staged: ByTypeAndName<Option<Resource>>,
}

impl Mirror {
    /// The current status.
    pub fn status(&self) -> MirrorStatus {
        *self.status.borrow()
    }

    /// Watches the status.
    pub fn subscribe(&self) -> watch::Receiver<MirrorStatus> {
        self.status.subscribe()
    }

    /// The committed resources as one response for each type, and the status that belongs to them.
    pub fn snapshot(&self) -> (Vec<DeltaDiscoveryResponse>, MirrorStatus) {
        let resources = self.resources.lock();
        let responses =
            resources
                .committed
                .iter()
                .map(|(type_url, by_name)| DeltaDiscoveryResponse {
                    type_url: (*type_url).to_owned(),
                    resources: by_name.values().map(to_proto).collect(),
                    ..DeltaDiscoveryResponse::default()
                });
        (responses.collect(), self.status())
    }

    pub(crate) fn stage(
        &self,
        type_url: &'static str,
        updated: Vec<Resource>,
        removed: Vec<String>,
        rejections: &[Rejection],
    ) {
        let rejected: BTreeSet<&str> = rejections.iter().map(|it| it.name.as_str()).collect();
        let Resources { committed, staged } = &mut *self.resources.lock();
        let staged = staged.entry(type_url).or_default();

        for mut resource in updated {
            if !rejected.contains(&*resource.name) {
                // A slice would keep its whole response in memory.
                resource.body = Bytes::copy_from_slice(&resource.body);
                staged.insert(Arc::clone(&resource.name), Some(resource));
            }
        }
        for name in removed {
            let known = committed.get(type_url);
            if known.is_some_and(|known| known.contains_key(name.as_str())) {
                staged.insert(name.into(), None);
            } else {
                staged.remove(name.as_str());
            }
        }
    }

    pub(crate) fn commit(&self, freshness: Freshness) {
        let Resources { committed, staged } = &mut *self.resources.lock();
        let mut has_changes = false;
        for (type_url, changes) in std::mem::take(staged) {
            let by_name = committed.entry(type_url).or_default();
            has_changes |= !changes.is_empty();
            for (name, change) in changes {
                match change {
                    Some(resource) => by_name.insert(name, resource),
                    None => by_name.remove(&name),
                };
            }
        }

        self.status.send_if_modified(|status| {
            status.revision += u64::from(has_changes);
            std::mem::replace(&mut status.freshness, freshness) != freshness || has_changes
        });
    }

    pub(crate) fn stream_ended(&self, now: SystemTime) {
        self.status.send_if_modified(|status| {
            let was_current = status.freshness == Freshness::Current;
            if was_current {
                status.freshness = Freshness::Disconnected(now);
            }
            was_current
        });
    }
}

fn to_proto(resource: &Resource) -> ads::Resource {
    ads::Resource {
        name: resource.name.to_string(),
        version: resource.version.clone(),
        resource: Some(ads::ResourceBody {
            type_url: String::new(),
            value: resource.body.clone(),
        }),
        ..ads::Resource::default()
    }
}
