// SPDX-License-Identifier: Apache-2.0
//! On-demand xDS: what to send to a client that subscribes to workloads and services by key.
//!
//! The client receives everything that its keys resolve to, now and on every change, and the workloads of its own node.
//! A key without a match is reported as removed but stays subscribed, so that a later match is pushed. After an
//! unsubscribe, resources that no key matches any longer are removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::delta::Delta;
use crate::xds::cache::lookup::{AddressIndex, KindKeys, parse_address};
use crate::xds::cache::{CachedResource, ResourceTable, TooFarBehind};
use crate::xds::request::ClientVersions;

/// How many of the services that a key matches get it as an alias. One is enough to end the client's wait.
const MAX_ALIASED_SERVICES: usize = 4;

/// The names of the resources that were sent to a client.
#[derive(Debug, Default)]
pub(super) struct SentNames(BTreeSet<Arc<str>>);

/// A client's keys and node, with the resources to resolve them against.
#[derive(Clone, Copy)]
pub(super) struct OnDemandView<'a, 'k> {
    pub(super) table: &'a ResourceTable,
    pub(super) lookup: &'a AddressIndex,
    pub(super) keys: &'k BTreeSet<String>,
    pub(super) node: Option<&'k str>,
}

impl<'a> OnDemandView<'a, '_> {
    /// All resources that the client should have.
    fn covered(self) -> BTreeSet<&'a Arc<str>> {
        let local = self
            .node
            .into_iter()
            .flat_map(|node| self.lookup.on_node(node));
        local.chain(self.lookup.resolve(self.keys)).collect()
    }

    /// Adds a resource to the delta, with its addresses as aliases.
    fn add(self, name: &'a Arc<str>, entry: &'a CachedResource, delta: &mut Delta<'a>) {
        delta.updated.push((name, entry));
        if let Some(keys) = self.lookup.keys(name) {
            let aliases = delta.aliases.entry(name.clone()).or_default();
            aliases.extend(keys.addresses.iter().map(ToString::to_string));
        }
    }

    /// Whether the client should receive a resource, given those that it was already sent.
    fn covers(self, name: &str, sent: &SentNames) -> bool {
        if sent.0.contains(name) || self.keys.contains(name) {
            return true;
        }
        let Some(keys) = self.lookup.keys(name) else {
            return false;
        };
        let is_subscribed = |key: &Arc<str>| self.keys.contains(&**key);
        keys.addresses.iter().any(is_subscribed)
            || match &keys.kind {
                KindKeys::Workload { services, node } => {
                    services.iter().any(|service| sent.0.contains(service))
                        || self.node.is_some_and(|local| *local == **node)
                }
                KindKeys::Service { ranges } => {
                    !ranges.is_empty()
                        && self.keys.iter().any(|key| {
                            parse_address(key).is_some_and(|(network, ip)| {
                                ranges.iter().any(|(range_network, range)| {
                                    **range_network == *network && range.contains(&ip)
                                })
                            })
                        })
                }
            }
    }
}

impl SentNames {
    /// The names are shared with the cache. Nodes of the tree are at least half full.
    pub(super) fn held_bytes(&self) -> usize {
        self.0.len() * 2 * size_of::<Arc<str>>()
    }

    /// The state of a client that was sent all resources.
    pub(super) fn from_table(table: &ResourceTable) -> Self {
        Self(table.iter().map(|(name, _)| name.clone()).collect())
    }

    /// The initial response: all that the client should have, except the versions that it already has.
    pub(super) fn add_initial<'a>(
        &mut self,
        view: OnDemandView<'a, '_>,
        versions: &ClientVersions,
        delta: &mut Delta<'a>,
    ) {
        let mut versions: BTreeMap<_, _> = versions.iter().collect();
        let covered = view.covered();
        self.0 = covered.iter().map(|name| (*name).clone()).collect();
        for name in covered {
            let Some((name, entry)) = view.table.get(name) else {
                continue;
            };
            let version = versions.remove(&**name);
            if version.is_none_or(|version| version.differs_from(entry.version)) {
                view.add(name, entry, delta);
            }
        }
        // The client's initial resources are among its keys, so this also reports the deleted ones as removed.
        for key in view.keys {
            self.report_key(view, key, delta);
        }
    }

    /// The response to newly subscribed keys.
    pub(super) fn add_subscribed<'a>(
        &mut self,
        view: OnDemandView<'a, '_>,
        keys: &BTreeSet<String>,
        delta: &mut Delta<'a>,
    ) {
        let matches = view.lookup.resolve(keys);
        for (name, entry) in matches.iter().filter_map(|name| view.table.get(name)) {
            self.0.insert(name.clone());
            view.add(name, entry, delta);
        }

        for key in keys {
            self.report_key(view, key, delta);
        }
    }

    /// The changes since generation `seen`.
    pub(super) fn add_changes<'a>(
        &mut self,
        view: OnDemandView<'a, '_>,
        seen: u64,
        delta: &mut Delta<'a>,
    ) -> Result<(), TooFarBehind> {
        let changes = view.table.since(seen)?;
        for name in changes.removed {
            if self.0.remove(name) {
                delta.removed.push(name.to_string());
            }
        }
        for (name, entry) in changes.updated {
            if !view.covers(name, self) {
                continue;
            }
            view.add(name, entry, delta);
            if self.0.insert(name.clone()) {
                // A service that is new to the client is sent with its backends.
                for member in view.lookup.members(name) {
                    if let Some((member, entry)) = view.table.get(member)
                        && self.0.insert(member.clone())
                    {
                        view.add(member, entry, delta);
                    }
                }
            }
        }
        Ok(())
    }

    /// Removes the resources that none of the client's keys matches any longer.
    pub(super) fn remove_unsubscribed(
        &mut self,
        view: OnDemandView<'_, '_>,
        delta: &mut Delta<'_>,
    ) {
        let covered = view.covered();
        self.0.retain(|name| {
            let keep = covered.contains(name);
            if !keep {
                delta.removed.push(name.to_string());
            }
            keep
        });
    }

    /// Reports a key without a match as removed, or adds it as an alias of the services that it matches.
    fn report_key(&self, view: OnDemandView<'_, '_>, key: &str, delta: &mut Delta<'_>) {
        let matches = view.lookup.matches(key);
        if matches.is_empty() && !view.table.is_unknown(key) {
            delta.removed.push(key.to_owned());
        }
        let is_service = |name: &&&Arc<str>| {
            let keys = view.lookup.keys(name);
            keys.is_some_and(|keys| matches!(keys.kind, KindKeys::Service { .. }))
        };
        for name in matches
            .iter()
            .filter(is_service)
            .filter(|name| ****name != *key)
            .take(MAX_ALIASED_SERVICES)
        {
            let aliases = delta.aliases.entry((*name).clone()).or_default();
            aliases.insert(key.to_owned());
        }
    }
}
