// SPDX-License-Identifier: Apache-2.0
//! The content of one delta xDS response: updated resources and removed names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::output::xds::ResourceType;
use proto::ads::DeltaDiscoveryResponse;

use crate::xds::cache::lookup::AddressIndex;
use crate::xds::cache::{CachedResource, ResourceTable};
use crate::xds::response::Response;

/// The pending changes of one type for one client.
#[derive(Debug, Default)]
pub(super) struct Delta<'a> {
    /// Has each resource at most once when it becomes a response.
    pub(super) updated: Vec<(&'a Arc<str>, &'a CachedResource)>,
    pub(super) removed: Vec<String>,
    /// The other keys that each resource can be requested by.
    pub(super) aliases: BTreeMap<Arc<str>, BTreeSet<String>>,
    /// The client waits for a response, so one is sent even if it is empty.
    pub(super) must_respond: bool,
}

/// The resources of one type that a client can be served from.
#[derive(Clone, Copy)]
pub(super) struct TypeView<'a, 'n> {
    pub(super) table: &'a ResourceTable,
    pub(super) lookup: Option<&'a AddressIndex>,
    pub(super) node: Option<&'n str>,
}

impl<'a> Delta<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.updated.is_empty() && self.removed.is_empty()
    }

    /// Sorts the updated resources by name and removes duplicates.
    pub(super) fn dedup(&mut self) {
        self.updated.sort_unstable_by_key(|(name, _)| *name);
        self.updated.dedup_by(|(a, _), (b, _)| a == b);
    }

    pub(super) fn add_named(&mut self, table: &'a ResourceTable, names: BTreeSet<String>) {
        let sent: BTreeSet<&str> = self.updated.iter().map(|(name, _)| &***name).collect();
        let removed: BTreeSet<&str> = self.removed.iter().map(String::as_str).collect();
        let (mut found, mut missing) = (Vec::new(), Vec::new());
        for name in names {
            match table.get(&name) {
                Some(_) if sent.contains(name.as_str()) => {}
                Some(entry) => found.push(entry),
                None if removed.contains(name.as_str()) => {}
                None => missing.push(name),
            }
        }
        self.updated.extend(found);
        self.removed.extend(missing);
    }

    /// The response, which shares the table's pages and so outlives the lock on it.
    pub(super) fn into_response(
        mut self,
        kind: ResourceType,
        table: &ResourceTable,
        fields: DeltaDiscoveryResponse,
    ) -> Response {
        let updated = if self.updated.len() == table.len() {
            table.resources().select_all()
        } else {
            self.dedup();
            let names = self.updated.iter().map(|(name, _)| &***name);
            table.resources().select(names)
        };
        let (mut deleted, unknown): (Vec<_>, Vec<_>) = self
            .removed
            .into_iter()
            .partition(|name| table.removed().get(name).is_some());
        deleted.sort_unstable();
        let aliases = self.aliases.into_iter();
        Response {
            kind,
            fields: DeltaDiscoveryResponse {
                removed_resources: unknown,
                ..fields
            },
            updated,
            aliases: aliases
                .map(|(name, keys)| (name, keys.into_iter().collect()))
                .collect(),
            tombstones: table.removed().select(deleted.iter().map(String::as_str)),
        }
    }
}
