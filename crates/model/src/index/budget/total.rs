// SPDX-License-Identifier: Apache-2.0
//! Limits the sum of all accounts, by lowering the budget that each of them has. So only the largest lose anything.
//!
//! An account counts with what it asks for, rounded up to a power of two, but at most with its budget. One that is over a
//! budget then counts the same towards twice that budget, however much of it is refused. Without that, lowering the budget
//! could make room to raise it again, and the result would depend on the order of events.

/// How many accounts ask for up to each power of two of bytes.
#[derive(Debug)]
pub(super) struct Demands([usize; usize::BITS as usize]);

impl Default for Demands {
    fn default() -> Self {
        Self([0; _])
    }
}

impl Demands {
    /// An account that asks for nothing does not count.
    pub(super) fn replace(&mut self, before: usize, after: usize) {
        let class = |bytes: usize| {
            (bytes.min(1 << (usize::BITS - 1)))
                .next_power_of_two()
                .ilog2() as usize
        };
        if before > 0 {
            self.0[class(before)] -= 1;
        }
        if after > 0 {
            self.0[class(after)] += 1;
        }
    }

    /// `full`, or else the largest power of two below it with which the accounts fit into `total`.
    pub(super) fn budget(&self, full: usize, total: usize) -> usize {
        let sum_with = |budget: usize| {
            let classes = self.0.iter().enumerate();
            classes.fold(0_usize, |sum, (class, count)| {
                sum.saturating_add(count.saturating_mul(budget.min(1 << class)))
            })
        };

        let mut budget = full;
        while budget > 1 && sum_with(budget) > total {
            budget = 1 << (budget - 1).ilog2();
        }
        budget
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_falls_only_as_far_as_the_total_requires() {
        let mut demands = Demands::default();
        for bytes in [3, 4, 40, 5000] {
            demands.replace(0, bytes);
        }
        for (total, expected) in [(172, 100), (171, 64), (135, 32), (16, 4)] {
            assert_eq!(demands.budget(100, total), expected, "{total}");
        }
    }
}
