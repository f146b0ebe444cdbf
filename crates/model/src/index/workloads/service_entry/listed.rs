// SPDX-License-Identifier: Apache-2.0
//! Limits how many addresses of the allocation ranges the entries of one namespace may list in `spec.addresses`.
//!
//! The allocator cannot use a listed address, so a namespace could otherwise take them all. Its oldest entries keep
//! theirs. The others get allocated addresses instead, because the clients of a host without one would bypass its waypoint.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use ipnet::IpNet;

use super::ByAge;
use super::allocate::size_of_range;
use crate::index::budget::Ledger;
use crate::index::workloads::addresses::single_ip;
use crate::input::istio::service_entry::{Allocation, ServiceEntry};
use crate::mesh::VipRanges;
use crate::object::{NamespacedName, Problem};

/// The share of a namespace in a small range.
const MIN_SHARE: usize = 16;

/// The entries that list addresses of the allocation ranges.
#[derive(Debug, Default)]
pub(super) struct ListedAddresses {
    /// As written.
    entries: BTreeMap<NamespacedName, ServiceEntry>,
    ledgers: HashMap<Arc<str>, Ledger<ByAge>>,
}

impl ListedAddresses {
    /// Records a change of an entry. Returns the form that applies of this entry, and of the others that it affects.
    pub(super) fn set(
        &mut self,
        name: &NamespacedName,
        after: Option<ServiceEntry>,
        ranges: VipRanges,
    ) -> Vec<(NamespacedName, Option<ServiceEntry>)> {
        let vips = after.iter().flat_map(|entry| &entry.vips);
        let count = vips.filter(|vip| is_in_ranges(vip, ranges)).count();
        let before = self.entries.remove(name);
        if count == 0 && before.is_none() {
            return vec![(name.clone(), after)];
        }

        let ledger = self.ledgers.entry(name.namespace.clone()).or_default();
        let mut moved = Vec::new();
        if let Some(before) = before
            && (count == 0
                || after
                    .as_ref()
                    .is_none_or(|after| after.created != before.created))
        {
            moved = ledger.set(&(before.created, name.clone()), None, share(ranges));
        }
        if let Some(after) = after.as_ref().filter(|_| count > 0) {
            moved.extend(ledger.set(&(after.created, name.clone()), Some(count), share(ranges)));
            self.entries.insert(name.clone(), after.clone());
        }
        if ledger.is_empty() {
            self.ledgers.remove(&name.namespace);
        }

        let mut changed = vec![(name.clone(), after)];
        for (_, other) in moved {
            let entry = self.entries.get(&other).cloned();
            changed.push((other, entry));
        }
        for (name, entry) in &mut changed {
            if let Some(entry) = entry
                && self.is_refused(name, entry)
            {
                entry.vips.retain(|vip| !is_in_ranges(vip, ranges));
                entry.allocation = Allocation::Needed;
            }
        }
        changed
    }

    /// The problem of each entry that does not get the addresses that it lists.
    pub(super) fn problems(
        &self,
        ranges: VipRanges,
    ) -> impl Iterator<Item = (&NamespacedName, Problem)> {
        let entries = self.entries.iter();
        let refused = entries.filter(|(name, entry)| self.is_refused(name, entry));
        refused.map(move |(name, _)| {
            let reason = format!(
                "the entries of one namespace may list {} addresses in {} and {}: this one gets allocated addresses instead",
                share(ranges),
                ranges.v4,
                ranges.v6
            );
            (name, Problem::new("spec.addresses", reason))
        })
    }

    fn is_refused(&self, name: &NamespacedName, entry: &ServiceEntry) -> bool {
        let ledger = self.ledgers.get(&name.namespace);
        ledger.is_some_and(|ledger| ledger.is_refused(&(entry.created, name.clone())))
    }
}

/// Less than the tenth of a range that the allocator keeps for other namespaces.
fn share(ranges: VipRanges) -> usize {
    let size = size_of_range(ranges.v4.into()).min(size_of_range(ranges.v6.into()));
    (size / 16).max(MIN_SHARE)
}

fn is_in_ranges(vip: &IpNet, ranges: VipRanges) -> bool {
    let ranges = [IpNet::V4(ranges.v4), IpNet::V6(ranges.v6)];
    single_ip(vip).is_some_and(|ip| ranges.iter().any(|range| range.contains(&ip)))
}
