// SPDX-License-Identifier: Apache-2.0
//! Collects the resource updates and removals of one batch of events.
//!
//! A resource may move between derivations, as a host does between two ServiceEntries: the old owner removes it and the
//! new owner adds it. The two merge into one update, or into none if the content is the same.

use std::collections::{BTreeMap, HashMap};
use std::mem;

use super::derived::Resource;
use crate::output::xds::{Content, ResourceChange, ResourceKey, ResourceVersion};

#[derive(Debug, Default)]
pub(crate) struct ChangeCollector {
    updates: Vec<(ResourceKey, Content)>,
    removals: HashMap<ResourceKey, ResourceVersion>,
}

impl ChangeCollector {
    /// Records how a derivation's resources differ from those that it has published, and replaces those.
    pub(crate) fn replace(
        &mut self,
        published: &mut Vec<(ResourceKey, ResourceVersion)>,
        resources: Vec<Resource>,
    ) {
        let previous = mem::replace(published, Vec::with_capacity(resources.len()));
        let mut previous = BTreeMap::from_iter(previous);

        for Resource { key, content } in resources {
            // The previous key shares its name with the xDS cache.
            let (key, previous_version) = match previous.remove_entry(&key) {
                Some((key, version)) => (key, Some(version)),
                None => (key, None),
            };
            let version = content.version();
            if previous_version != Some(version) {
                self.updates.push((key.clone(), content));
            }
            published.push((key, version));
        }
        self.removals.extend(previous);
    }

    /// Returns the net changes, at most one per resource.
    pub(crate) fn finish(mut self) -> Vec<ResourceChange> {
        let mut changes = Vec::with_capacity(self.updates.len() + self.removals.len());
        for (key, content) in self.updates {
            let removed_version = self.removals.remove(&key);
            if removed_version != Some(content.version()) {
                changes.push(ResourceChange { key, content });
            }
        }

        let mut removed: Vec<_> = self.removals.into_keys().collect();
        removed.sort_unstable();
        changes.extend(removed.into_iter().map(|key| ResourceChange {
            key,
            content: Content::Absent,
        }));
        changes
    }
}
