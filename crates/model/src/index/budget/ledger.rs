// SPDX-License-Identifier: Apache-2.0
//! Admits items in their order until the next one does not fit into a budget.
//!
//! A change costs as much as it changes decisions, so an account far over its budget is no slower than another.

use std::borrow::Borrow;
use std::collections::BTreeMap;

/// The bytes of each item of one account.
#[derive(Debug)]
pub(crate) struct Ledger<K> {
    admitted: BTreeMap<K, usize>,
    admitted_bytes: usize,
    /// Of all items, admitted or not.
    demand: usize,
    /// They all come after the admitted ones.
    waiting: BTreeMap<K, usize>,
    /// Each exceeds the budget by itself. These are apart, so that they keep no later item waiting.
    oversized: BTreeMap<K, usize>,
}

impl<K> Default for Ledger<K> {
    fn default() -> Self {
        Self {
            admitted: BTreeMap::new(),
            admitted_bytes: 0,
            demand: 0,
            waiting: BTreeMap::new(),
            oversized: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone> Ledger<K> {
    /// Whether an item is admitted. `None` unless the ledger has it with these bytes.
    pub(super) fn decision<Q>(&self, item: &Q, bytes: usize) -> Option<bool>
    where
        K: Borrow<Q>,
        Q: Ord,
    {
        if self.admitted.get(item) == Some(&bytes) {
            return Some(true);
        }
        let refused = self.waiting.get(item).or_else(|| self.oversized.get(item));
        (refused == Some(&bytes)).then_some(false)
    }

    /// Whether an item with these bytes would be admitted without displacing another.
    pub(super) fn has_room<Q>(&self, item: &Q, bytes: usize, budget: usize) -> bool
    where
        K: Borrow<Q>,
        Q: Ord,
    {
        let others = self.admitted_bytes - self.admitted.get(item).unwrap_or(&0);
        self.precedes_waiting(item) && others.saturating_add(bytes) <= budget
    }

    pub(crate) fn is_refused(&self, item: &K) -> bool {
        self.waiting.contains_key(item) || self.oversized.contains_key(item)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.admitted.is_empty() && self.waiting.is_empty() && self.oversized.is_empty()
    }

    /// Sets or removes the bytes of an item. Returns the items that were then displaced or admitted.
    pub(crate) fn set(&mut self, item: &K, bytes: Option<usize>, budget: usize) -> Vec<K> {
        let admitted = self.admitted.remove(item);
        self.admitted_bytes -= admitted.unwrap_or(0);
        let before = admitted
            .or(self.waiting.remove(item))
            .or(self.oversized.remove(item));

        // No budget is that large, and the sum cannot overflow.
        let counted = |bytes: Option<usize>| bytes.unwrap_or(0).min(1 << 40);
        self.demand = self.demand - counted(before) + counted(bytes);

        if let Some(bytes) = bytes {
            let list = if bytes > budget {
                &mut self.oversized
            } else if self.precedes_waiting::<K>(item) {
                self.admitted_bytes += bytes;
                &mut self.admitted
            } else {
                &mut self.waiting
            };
            list.insert(item.clone(), bytes);
        }

        let mut moved = Vec::new();
        while self.admitted_bytes > budget
            && let Some((last, bytes)) = self.admitted.pop_last()
        {
            self.admitted_bytes -= bytes;
            self.waiting.insert(last.clone(), bytes);
            moved.push(last);
        }
        while let Some(first) = self.waiting.first_entry()
            && self.admitted_bytes + first.get() <= budget
        {
            let (first, bytes) = first.remove_entry();
            self.admitted_bytes += bytes;
            self.admitted.insert(first.clone(), bytes);
            moved.push(first);
        }
        moved
    }

    pub(super) fn demand(&self) -> usize {
        self.demand
    }

    /// Decides on all items again. Returns those whose admission has changed.
    pub(super) fn set_budget(&mut self, budget: usize) -> Vec<K> {
        let before = std::mem::take(self);
        let items = before
            .admitted
            .iter()
            .chain(&before.waiting)
            .chain(&before.oversized);
        for (item, bytes) in items.clone() {
            self.set(item, Some(*bytes), budget);
        }

        let changed = items.filter(|(item, _)| self.is_refused(item) != before.is_refused(item));
        changed.map(|(item, _)| item.clone()).collect()
    }

    fn precedes_waiting<Q>(&self, item: &Q) -> bool
    where
        K: Borrow<Q>,
        Q: Ord,
    {
        let first = self.waiting.keys().next();
        first.is_none_or(|first| item <= first.borrow())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BUDGET: usize = 20;

    /// The definition, from scratch.
    fn admitted(items: &BTreeMap<u8, usize>) -> Vec<u8> {
        let mut total = 0;
        let candidates = items.iter().filter(|(_, bytes)| **bytes <= BUDGET);
        let prefix = candidates.take_while(|(_, bytes)| {
            total += **bytes;
            total <= BUDGET
        });
        prefix.map(|(item, _)| *item).collect()
    }

    proptest! {
        #[test]
        fn decisions_do_not_depend_on_the_order_of_changes(
            changes in prop::collection::vec((0..8_u8, prop::option::of(1..24_usize)), 1..40),
        ) {
            let mut ledger = Ledger::default();
            let mut items = BTreeMap::new();
            for (item, bytes) in changes {
                let before = admitted(&items);
                match bytes {
                    Some(bytes) => items.insert(item, bytes),
                    None => items.remove(&item),
                };

                let moved = ledger.set(&item, bytes, BUDGET);

                let after = admitted(&items);
                for (other, bytes) in &items {
                    prop_assert_eq!(ledger.decision(other, *bytes), Some(after.contains(other)));
                    let has_changed = before.contains(other) != after.contains(other);
                    prop_assert!(*other == item || has_changed == moved.contains(other));
                }
            }
        }
    }
}
