// SPDX-License-Identifier: Apache-2.0
//! A retry budget over time: the retries in a sliding window are limited to a share of its requests, plus a fixed rate.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The window advances in this many steps.
const SLOTS: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryRatio {
    per_thousand: u32,
    min_per_second: u32,
    window: Duration,
}

impl RetryRatio {
    pub(super) fn compile(wire: &proto::waypoint::RetryRatio) -> Result<Self, String> {
        let window = wire.window.and_then(|window| window.try_into().ok());
        let allowed = Duration::from_secs(1)..=Duration::from_secs(60);
        let window = window.filter(|window| allowed.contains(window));
        Ok(Self {
            per_thousand: wire.per_thousand,
            min_per_second: wire.min_per_second,
            window: window.ok_or("retry: the budget's window is not from 1 s to 60 s")?,
        })
    }
}

/// The recent requests and retries of one destination, oldest first.
#[derive(Debug, Default)]
pub struct RetryHistory(VecDeque<Slot>);

#[derive(Debug)]
struct Slot {
    start: Instant,
    requests: u64,
    retries: u64,
}

impl RetryHistory {
    pub fn record_request(&mut self, ratio: &RetryRatio, now: Instant) {
        self.advance(ratio, now);
        if let Some(slot) = self.0.back_mut() {
            slot.requests += 1;
        }
    }

    /// Records a retry if the budget allows one.
    pub fn try_retry(&mut self, ratio: &RetryRatio, now: Instant) -> bool {
        self.advance(ratio, now);
        let total = |count: fn(&Slot) -> u64| u128::from(self.0.iter().map(count).sum::<u64>());
        // In thousandths of a retry.
        let budget = total(|slot| slot.requests) * u128::from(ratio.per_thousand)
            + ratio.window.as_millis() * u128::from(ratio.min_per_second);
        let is_allowed = (total(|slot| slot.retries) + 1) * 1000 <= budget;
        if let Some(slot) = self.0.back_mut() {
            slot.retries += u64::from(is_allowed);
        }
        is_allowed
    }

    /// Drops the slots that have left the window, and starts a new one if it is due.
    fn advance(&mut self, ratio: &RetryRatio, now: Instant) {
        let age = |slot: &Slot| now.saturating_duration_since(slot.start);
        self.0.retain(|slot| age(slot) < ratio.window);
        if (self.0.back()).is_none_or(|slot| age(slot) >= ratio.window / SLOTS) {
            self.0.push_back(Slot {
                start: now,
                requests: 0,
                retries: 0,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_are_a_share_of_the_windows_requests_plus_the_minimum() {
        let ratio = RetryRatio {
            per_thousand: 200,
            min_per_second: 1,
            window: Duration::from_secs(10),
        };
        let (mut history, start) = (RetryHistory::default(), Instant::now());
        let mut retries_after = |requests, seconds| {
            let now = start + Duration::from_secs(seconds);
            (0..requests).for_each(|_| history.record_request(&ratio, now));
            (0..1000).filter(|_| history.try_retry(&ratio, now)).count()
        };
        assert_eq!(retries_after(0, 0), 10);
        assert_eq!(retries_after(104, 5), 20);
        assert_eq!(retries_after(1, 9), 1);
        assert_eq!(retries_after(0, 10), 10);
        assert_eq!(retries_after(0, 60), 10);
    }
}
