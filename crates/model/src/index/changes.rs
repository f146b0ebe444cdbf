// SPDX-License-Identifier: Apache-2.0
//! Collects the resource updates and removals of one batch of events.
//!
//! A resource name may move between keys, as a host does between two ServiceEntries: the old owner removes it and the
//! new owner adds it. The two merge into one update, or into none if the content is the same.

use std::collections::HashMap;

use bytes::Bytes;

use crate::output::xds::{ResourceChange, ResourceKey, ResourceVersion};

#[derive(Debug, Default)]
pub(super) struct ChangeCollector {
    updates: Vec<(ResourceKey, Bytes)>,
    removals: HashMap<ResourceKey, ResourceVersion>,
}

impl ChangeCollector {
    pub(super) fn update(&mut self, key: ResourceKey, body: Bytes) {
        self.updates.push((key, body));
    }

    pub(super) fn remove(&mut self, key: ResourceKey, before: ResourceVersion) {
        self.removals.insert(key, before);
    }

    /// Returns the net changes, at most one per resource.
    pub(super) fn finish(mut self) -> Vec<ResourceChange> {
        let mut changes = Vec::with_capacity(self.updates.len() + self.removals.len());
        for (key, body) in self.updates {
            let removed_version = self.removals.remove(&key);
            if removed_version != Some(ResourceVersion::from_body(&body)) {
                changes.push(ResourceChange {
                    key,
                    body: Some(body),
                });
            }
        }
        let mut removed: Vec<_> = self.removals.into_keys().collect();
        removed.sort_unstable();
        changes.extend(
            removed
                .into_iter()
                .map(|key| ResourceChange { key, body: None }),
        );
        changes
    }
}
