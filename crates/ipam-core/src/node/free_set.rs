// SPDX-License-Identifier: Apache-2.0
//! The free addresses of one block.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// Free addresses as disjoint intervals. Memory depends on the number of addresses in use, not on the block's size,
/// and no operation scans.
///
/// Addresses are assigned round robin, so a released one is reused as late as possible: peers may still associate it
/// with its previous pod.
#[derive(Debug)]
pub(super) struct FreeSet {
    range: RangeInclusive<u128>,
    /// The first and last address of each interval. No two intervals are adjacent.
    intervals: BTreeMap<u128, u128>,
    taken: u128,
    cursor: u128,
}

impl FreeSet {
    /// All of `range` except `taken`. `random` decides which address is assigned first.
    pub(super) fn new(
        range: RangeInclusive<u128>,
        taken: impl Iterator<Item = u128>,
        random: u64,
    ) -> Self {
        let mut set = Self {
            intervals: BTreeMap::from([(*range.start(), *range.end())]),
            range,
            taken: 0,
            cursor: 0,
        };
        taken.for_each(|number| set.take(number));
        set.cursor = set.range.start() + u128::from(random) % set.size();
        set
    }

    fn size(&self) -> u128 {
        (self.range.end() - self.range.start()).saturating_add(1)
    }

    pub(super) fn len(&self) -> u128 {
        self.size() - self.taken
    }

    fn interval_of(&self, number: u128) -> Option<(u128, u128)> {
        self.intervals
            .range(..=number)
            .next_back()
            .map(|(&first, &last)| (first, last))
            .filter(|&(_, last)| last >= number)
    }

    pub(super) fn contains(&self, number: u128) -> bool {
        self.interval_of(number).is_some()
    }

    /// The address to assign next.
    pub(super) fn next(&self) -> Option<u128> {
        if self.contains(self.cursor) {
            return Some(self.cursor);
        }
        self.intervals
            .range(self.cursor..)
            .next()
            .or(self.intervals.first_key_value())
            .map(|(&first, _)| first)
    }

    /// Marks an address as used, if it is free.
    pub(super) fn take(&mut self, number: u128) {
        let Some((first, last)) = self.interval_of(number) else {
            return;
        };
        if first < number {
            self.intervals.insert(first, number - 1);
        } else {
            self.intervals.remove(&first);
        }
        if number < last {
            self.intervals.insert(number + 1, last);
        }
        self.taken += 1;
        self.cursor = number.wrapping_add(1);
    }

    /// Marks an address as free, if it is in the range.
    pub(super) fn release(&mut self, number: u128) {
        if !self.range.contains(&number) || self.contains(number) {
            return;
        }
        let first = number
            .checked_sub(1)
            .and_then(|before| self.interval_of(before))
            .map_or(number, |(first, _)| first);
        let last = number
            .checked_add(1)
            .and_then(|after| self.intervals.remove(&after))
            .unwrap_or(number);
        self.intervals.insert(first, last);
        self.taken -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_merged_again_at_both_ends_of_the_address_space() {
        let numbers = [0, 1, 2, 7, u128::MAX - 1, u128::MAX];
        let mut set = FreeSet::new(0..=u128::MAX, numbers.into_iter(), 0);
        assert_eq!(set.intervals, BTreeMap::from([(3, 6), (8, u128::MAX - 2)]));
        assert_eq!(set.next(), Some(3));
        for index in [1, 5, 0, 3, 2, 4, 4] {
            set.release(numbers[index]);
        }
        assert_eq!(
            (set.intervals, set.taken),
            (BTreeMap::from([(0, u128::MAX)]), 0)
        );
    }
}
