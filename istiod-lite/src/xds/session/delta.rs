// SPDX-License-Identifier: Apache-2.0
//! The content of one delta xDS response: updated resources and removed names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use model::output::xds::ResourceType;
use proto::ads::{Resource, ResourceBody};

use crate::xds::cache::lookup::AddressIndex;
use crate::xds::cache::{CachedResource, ResourceTable};

/// The pending changes of one type for one client.
#[derive(Debug, Default)]
pub(super) struct Delta<'a> {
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
        self.updated.sort_by_key(|(name, _)| *name);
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
}

pub(super) fn resource(
    kind: ResourceType,
    name: &Arc<str>,
    entry: &CachedResource,
    aliases: BTreeSet<String>,
) -> Resource {
    Resource {
        aliases: aliases.into_iter().collect(),
        name: name.to_string(),
        version: entry.version.to_string(),
        resource: Some(ResourceBody {
            type_url: kind.url().to_owned(),
            value: entry.body.clone(),
        }),
        ..Resource::default()
    }
}
