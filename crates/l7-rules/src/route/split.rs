// SPDX-License-Identifier: Apache-2.0
//! Weighted random selection for traffic splitting, and sampling of a fraction of requests.

use rand::{Rng, RngExt};

/// A set of weighted items. Items with weight 0 are dropped.
#[derive(Debug, Clone)]
pub(crate) struct WeightedSplit<T> {
    /// Each item with its cumulative weight.
    items: Box<[(u64, T)]>,
}

impl<T> WeightedSplit<T> {
    /// Builds a split from `(weight, item)` pairs.
    pub(crate) fn new(weighted: impl IntoIterator<Item = (u32, T)>) -> Self {
        let mut total = 0;
        let nonzero = weighted.into_iter().filter(|(weight, _)| *weight > 0);
        let items = nonzero.map(|(weight, item)| {
            total += u64::from(weight);
            (total, item)
        });
        Self {
            items: items.collect(),
        }
    }

    /// Picks an item at random, in proportion to its weight; `None` if there are none.
    pub(crate) fn pick(&self, rng: &mut impl Rng) -> Option<&T> {
        match &*self.items {
            [] => None,
            [(_, only)] => Some(only),
            [.., (total, _)] => {
                let ticket = rng.random_range(0..*total);
                let index = self.items.partition_point(|(sum, _)| *sum <= ticket);
                self.items.get(index).map(|(_, item)| item)
            }
        }
    }

    /// Like [`Self::pick`], but leaves out the items that `is_skipped` accepts, unless it accepts all.
    pub(crate) fn pick_skipping(
        &self,
        is_skipped: impl Fn(&T) -> bool,
        rng: &mut impl Rng,
    ) -> Option<&T> {
        let first = self.pick(rng)?;
        if !is_skipped(first) {
            return Some(first);
        }
        let mut previous = 0;
        let weighted = self.items.iter().map(|(sum, item)| {
            let weight = sum - std::mem::replace(&mut previous, *sum);
            (u32::try_from(weight).unwrap_or(u32::MAX), item)
        });
        let others = WeightedSplit::new(weighted.filter(|(_, item)| !is_skipped(item)));
        Some(others.pick(rng).map_or(first, |item| *item))
    }

    /// All items with a non-zero weight.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.items.iter().map(|(_, item)| item)
    }
}

/// A fraction of requests, sampled independently for each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fraction {
    /// The number of requests selected per `denominator` requests.
    pub numerator: u32,
    /// If 0, no request is selected.
    pub denominator: u32,
}

impl Fraction {
    /// Randomly decides whether one request is selected.
    pub(crate) fn sample(self, rng: &mut impl Rng) -> bool {
        match self.denominator {
            0 => false,
            total if self.numerator >= total => true,
            total => rng.random_range(0..total) < self.numerator,
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    const SAMPLES: u32 = 20_000;

    /// Each item's share, in percent.
    fn shares(weights: &[u32]) -> Vec<f64> {
        let split = WeightedSplit::new(weights.iter().copied().zip(0..));
        let mut rng = StdRng::seed_from_u64(1);
        let mut counts = vec![0_u32; weights.len()];
        for _ in 0..SAMPLES {
            let picked: usize = *split.pick(&mut rng).unwrap();
            counts[picked] += 1;
        }
        let percent = |count: u32| f64::from(count) * 100.0 / f64::from(SAMPLES);
        counts.into_iter().map(percent).collect()
    }

    #[test]
    fn shares_follow_weights() {
        for weights in [
            &[70, 30, 0][..],
            &[10, 10],
            &[0, 1],
            &[1_000_000, 1, 999_999],
        ] {
            let total: u32 = weights.iter().sum();
            for (share, weight) in shares(weights).into_iter().zip(weights) {
                let expected = f64::from(*weight) * 100.0 / f64::from(total);
                assert!((share - expected).abs() < 1.5, "{weights:?}: {share}");
                assert!(*weight > 0 || share == 0.0, "{weights:?}");
            }
        }
    }

    #[test]
    fn the_share_of_a_skipped_item_goes_to_the_others_by_their_weights() {
        let split = WeightedSplit::new([(60, 'a'), (30, 'b'), (10, 'c')]);
        let mut rng = StdRng::seed_from_u64(1);
        let picks = Vec::from_iter(
            (0..SAMPLES).map(|_| split.pick_skipping(|item| *item == 'a', &mut rng).copied()),
        );
        let count = |item| picks.iter().filter(|picked| **picked == Some(item)).count();
        assert_eq!(count('a'), 0);
        assert!((14_700..15_300).contains(&count('b')), "{}", count('b'));

        assert!(split.pick_skipping(|_| true, &mut rng).is_some());
    }

    #[test]
    fn zero_weights_are_never_picked() {
        let mut rng = StdRng::seed_from_u64(1);
        assert_eq!(WeightedSplit::<u8>::new([]).pick(&mut rng), None);
        assert_eq!(
            WeightedSplit::new([(0, 'a'), (0, 'b')]).pick(&mut rng),
            None
        );
        assert_eq!(WeightedSplit::new([(0, 'a')]).iter().count(), 0);
        // The largest weights do not overflow.
        let largest = WeightedSplit::new([(u32::MAX, 'a'), (u32::MAX, 'b')]);
        assert!(largest.pick(&mut rng).is_some());
    }

    #[test]
    fn sampling_follows_the_fraction() {
        let mut rng = StdRng::seed_from_u64(1);
        for (numerator, denominator, expected) in [
            (20, 100, 20.0),
            (25, 50, 50.0),
            (35, 100, 35.0),
            (0, 100, 0.0),
            (100, 100, 100.0),
            (7, 5, 100.0),
            (1, 0, 0.0),
        ] {
            let fraction = Fraction {
                numerator,
                denominator,
            };
            let count = (0..SAMPLES).filter(|_| fraction.sample(&mut rng)).count();
            let share = count as f64 * 100.0 / f64::from(SAMPLES);
            let exact = expected == 0.0 || expected == 100.0;
            let tolerance = if exact { 0.0 } else { 1.5 };
            assert!(
                (share - expected).abs() <= tolerance,
                "{fraction:?}: {share}"
            );
        }
    }
}
