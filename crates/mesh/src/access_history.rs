// SPDX-License-Identifier: Apache-2.0
//! A bounded history of recent accesses, used to evaluate policy dry runs and to generate policies. Stores each
//! distinct access once, with per-minute counts.
//!
//! It is a set-associative cache: recording takes constant time and allocates only for a new key. When a set is full,
//! its least recently seen key is evicted, and the accesses lost with it are counted.

use std::hash::{BuildHasher as _, Hash};

use foldhash::quality::RandomState;

/// The length of the history.
pub const WINDOW_MINUTES: u64 = 10;
const SLOTS: usize = WINDOW_MINUTES as usize;

const SETS: usize = 64;
/// Entries per set.
const WAYS: usize = 4;

/// Counts of recent accesses, by key `K`.
#[derive(Debug)]
pub struct AccessHistory<K> {
    sets: Box<[Vec<Entry<K>>]>,
    hasher: RandomState,
    /// Per-minute counts of accesses that were evicted while still in the window.
    evicted: MinuteCounts,
}

#[derive(Debug)]
struct Entry<K> {
    hash: u64,
    key: K,
    counts: MinuteCounts,
    /// The last minute in which the access was allowed.
    allowed_at: Option<u64>,
}

/// What the policies of that time decided of an access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AccessOutcome {
    Allowed,
    Denied,
}

/// A ring buffer of per-minute counts.
#[derive(Debug, Default)]
struct MinuteCounts {
    slots: [u32; SLOTS],
    /// The most recent minute recorded.
    latest: u64,
}

impl<K> AccessHistory<K> {
    /// Creates an empty history.
    pub fn new() -> Self {
        Self {
            sets: (0..SETS).map(|_| Vec::new()).collect(),
            // Randomly seeded. An attacker who still finds collisions only fills a set of bounded size.
            hasher: RandomState::default(),
            evicted: MinuteCounts::default(),
        }
    }

    /// Records one access. `minute` must never decrease. `lookup` must hash the same for equal keys, `is_match`
    /// identifies an existing key, and `make_key` builds a new one.
    pub fn record(
        &mut self,
        minute: u64,
        outcome: AccessOutcome,
        lookup: impl Hash,
        is_match: impl Fn(&K) -> bool,
        make_key: impl FnOnce() -> K,
    ) {
        let hash = self.hasher.hash_one(lookup);
        let index = usize::try_from(hash % SETS as u64).unwrap_or_default();
        let set = &mut self.sets[index];
        let allowed_at = (outcome == AccessOutcome::Allowed).then_some(minute);
        if let Some(entry) = set
            .iter_mut()
            .find(|entry| entry.hash == hash && is_match(&entry.key))
        {
            entry.allowed_at = allowed_at.or(entry.allowed_at);
            return entry.counts.add(minute, 1);
        }
        let mut counts = MinuteCounts::default();
        counts.add(minute, 1);
        let key = make_key();
        let new = Entry {
            hash,
            key,
            counts,
            allowed_at,
        };
        if set.len() < WAYS {
            return set.push(new);
        }
        let oldest = set.iter_mut().min_by_key(|entry| entry.counts.latest);
        if let Some(oldest) = oldest {
            let lost = oldest.counts.total(minute);
            if lost > 0 {
                self.evicted.add(minute, lost);
            }
            *oldest = new;
        }
    }

    /// The keys seen in the window that ends at `minute`, with their counts.
    pub fn entries(&self, minute: u64) -> impl Iterator<Item = (&K, u32)> {
        self.sets
            .iter()
            .flatten()
            .map(move |entry| (&entry.key, entry.counts.total(minute)))
            .filter(|(_, count)| *count > 0)
    }

    /// The keys that were allowed at least once in that window.
    pub fn allowed(&self, minute: u64) -> impl Iterator<Item = &K> {
        let is_recent = move |at: u64| at + WINDOW_MINUTES > minute;
        let entries = self.sets.iter().flatten();
        let allowed = entries.filter(move |entry| entry.allowed_at.is_some_and(is_recent));
        allowed.map(|entry| &entry.key)
    }

    /// The number of accesses in that window that were lost to eviction.
    pub fn evicted(&self, minute: u64) -> u32 {
        self.evicted.total(minute)
    }
}

impl<K> Default for AccessHistory<K> {
    fn default() -> Self {
        Self::new()
    }
}

impl MinuteCounts {
    fn slot(minute: u64) -> usize {
        usize::try_from(minute % WINDOW_MINUTES).unwrap_or_default()
    }

    fn add(&mut self, minute: u64, count: u32) {
        let elapsed = minute.saturating_sub(self.latest).min(WINDOW_MINUTES);
        for age in 0..elapsed {
            self.slots[Self::slot(minute - age)] = 0;
        }
        self.latest = self.latest.max(minute);
        let slot = &mut self.slots[Self::slot(minute)];
        *slot = slot.saturating_add(count);
    }

    /// The total over the [`WINDOW_MINUTES`] minutes that end with `minute`.
    fn total(&self, minute: u64) -> u32 {
        let oldest = minute.saturating_sub(WINDOW_MINUTES - 1);
        let stored = self.latest.saturating_sub(WINDOW_MINUTES - 1)..=self.latest;
        stored
            .filter(|m| (oldest..=minute).contains(m))
            .map(|m| self.slots[Self::slot(m)])
            .fold(0, u32::saturating_add)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn record(history: &mut AccessHistory<u32>, minute: u64, key: u32) {
        history.record(
            minute,
            AccessOutcome::Allowed,
            key,
            |entry| *entry == key,
            || key,
        );
    }

    fn snapshot(history: &AccessHistory<u32>, minute: u64) -> BTreeMap<u32, u32> {
        history.entries(minute).map(|(key, n)| (*key, n)).collect()
    }

    #[test]
    fn accesses_outside_the_window_expire() {
        let mut history = AccessHistory::new();
        record(&mut history, 100, 1);
        record(&mut history, 100, 1);
        record(&mut history, 105, 1);
        record(&mut history, 105, 2);
        assert_eq!(snapshot(&history, 105), [(1, 3), (2, 1)].into());
        assert_eq!(snapshot(&history, 109), [(1, 3), (2, 1)].into());
        assert_eq!(snapshot(&history, 110), [(1, 1), (2, 1)].into());
        assert_eq!(snapshot(&history, 115), BTreeMap::new());
        record(&mut history, 200, 2);
        assert_eq!(snapshot(&history, 200), [(2, 1)].into());
        assert_eq!(history.evicted(200), 0);
    }

    #[test]
    fn an_access_that_was_only_denied_in_the_window_is_not_listed_as_allowed() {
        let mut history = AccessHistory::new();
        record(&mut history, 100, 1);
        for key in [1, 2] {
            history.record(105, AccessOutcome::Denied, key, |it| *it == key, || key);
        }
        assert_eq!(Vec::from_iter(history.allowed(109)), [&1]);
        assert_eq!(history.allowed(110).next(), None);
        assert_eq!(snapshot(&history, 110), [(1, 1), (2, 1)].into());
    }

    #[test]
    fn size_is_bounded_and_evictions_are_counted() {
        let mut history = AccessHistory::new();
        let keys = 10_000;
        for key in 0..keys {
            record(&mut history, 7, key);
        }
        let stored = snapshot(&history, 7).len();
        assert_eq!(stored, SETS * WAYS);
        assert_eq!(
            u64::from(history.evicted(7)),
            u64::from(keys) - stored as u64
        );
        assert_eq!(history.evicted(17), 0);
    }

    proptest! {
        #[test]
        fn few_keys_are_counted_exactly(
            steps in prop::collection::vec((0u64..4, 0u32..4), 0..200),
        ) {
            let mut history = AccessHistory::new();
            let mut all = Vec::new();
            let mut minute = 50;
            for (elapsed, key) in steps {
                minute += elapsed;
                record(&mut history, minute, key);
                all.push((minute, key));
            }
            for later in [0, 1, 5, 9, 10] {
                let now = minute + later;
                let mut expected = BTreeMap::new();
                for (recorded_at, key) in &all {
                    if recorded_at + WINDOW_MINUTES > now {
                        *expected.entry(*key).or_insert(0) += 1;
                    }
                }
                prop_assert_eq!(snapshot(&history, now), expected);
            }
        }
    }
}
