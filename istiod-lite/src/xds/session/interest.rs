// SPDX-License-Identifier: Apache-2.0
//! A client's subscription to one type: the wildcard, or individual names.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::delta::Delta;
use super::names::Names;
use crate::xds::cache::{CachedResource, ResourceTable, TooFarBehind};
use crate::xds::request::ClientVersions;

/// Subscribes to all resources of a type.
pub(super) const WILDCARD: &str = "*";

/// The resources of a type that a client subscribes to.
#[derive(Debug, Default)]
pub(super) struct Interest {
    pub(super) wildcard: Wildcard,
    pub(super) names: Names,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Wildcard {
    Subscribed,
    #[default]
    Unsubscribed,
}

/// The response that the client waits for, whether or not anything has changed.
#[derive(Debug, Default)]
pub(super) enum PendingResponse {
    /// No response is pending.
    #[default]
    None,
    /// All subscribed resources, except those that the client has at these versions.
    Initial(Box<ClientVersions>),
    /// The current state of these names.
    Names(Names),
}

impl Interest {
    /// A first request without names is a wildcard subscription, unless it also unsubscribes from the wildcard.
    pub(super) fn from_first_request(
        subscribe: Vec<String>,
        unsubscribe: &[String],
        versions: &ClientVersions,
    ) -> Self {
        let wants_all = subscribe.is_empty() || subscribe.iter().any(|name| name == WILDCARD);
        let drops_wildcard = unsubscribe.iter().any(|name| name == WILDCARD);
        let mut names = Names::default();
        names.extend(subscribe.into_iter().filter(|name| name != WILDCARD));
        let wildcard = if wants_all && !drops_wildcard {
            Wildcard::Subscribed
        } else {
            Wildcard::Unsubscribed
        };
        if wildcard == Wildcard::Unsubscribed {
            names.extend(versions.iter().map(|(name, _)| name.to_owned()));
        }
        Self { wildcard, names }
    }

    pub(super) fn update(
        &mut self,
        subscribe: Vec<String>,
        unsubscribe: &[String],
    ) -> PendingResponse {
        for name in unsubscribe {
            self.names.remove(name);
        }
        if unsubscribe.iter().any(|name| name == WILDCARD) {
            self.wildcard = Wildcard::Unsubscribed;
        }
        let mut added = Names::default();
        let mut new_wildcard = false;
        for name in subscribe {
            if name == WILDCARD {
                new_wildcard |= self.wildcard == Wildcard::Unsubscribed;
                self.wildcard = Wildcard::Subscribed;
            } else {
                self.names.insert(name.clone());
                added.insert(name);
            }
        }
        if new_wildcard {
            PendingResponse::Initial(Box::default())
        } else {
            PendingResponse::Names(added)
        }
    }

    pub(super) fn covers(&self, name: &str) -> bool {
        self.wildcard == Wildcard::Subscribed || self.names.contains(name)
    }

    pub(super) fn add_initial<'a>(
        &self,
        table: &'a ResourceTable,
        versions: &ClientVersions,
        delta: &mut Delta<'a>,
    ) {
        let mut versions: BTreeMap<_, _> = versions.iter().collect();
        let mut add_if_outdated = |name: &'a Arc<str>, entry: &'a CachedResource| {
            if versions
                .remove(&**name)
                .is_none_or(|version| version.differs_from(entry.version))
            {
                delta.updated.push((name, entry));
            }
        };
        if self.wildcard == Wildcard::Subscribed {
            table
                .iter()
                .for_each(|(name, entry)| add_if_outdated(name, entry));
        } else {
            let named = self.names.iter().filter_map(|name| table.get(name));
            named.for_each(|(name, entry)| add_if_outdated(name, entry));
        }
        let unknown =
            |name: &&String| table.get(name).is_none() && !versions.contains_key(name.as_str());
        delta
            .removed
            .extend(self.names.iter().filter(unknown).cloned());
        delta
            .removed
            .extend(versions.into_keys().map(str::to_owned));
        delta.removed.retain(|name| !table.is_unknown(name));
    }

    pub(super) fn add_changes<'a>(
        &self,
        table: &'a ResourceTable,
        seen: u64,
        delta: &mut Delta<'a>,
    ) -> Result<(), TooFarBehind> {
        let changes = table.since(seen)?;
        delta.updated.extend(
            changes
                .updated
                .into_iter()
                .filter(|(name, _)| self.covers(name)),
        );
        let removed = changes.removed.into_iter().filter(|name| self.covers(name));
        delta.removed.extend(removed.map(ToString::to_string));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_that_is_named_twice_still_gets_every_resource() {
        let pending = Interest::default().update(vec![WILDCARD.to_owned(); 2], &[]);
        assert!(
            matches!(pending, PendingResponse::Initial(_)),
            "{pending:?}"
        );
    }
}
