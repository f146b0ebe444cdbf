// SPDX-License-Identifier: Apache-2.0
//! Backoff for the installer when another process keeps overwriting the CNI configuration. No I/O.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// This many repairs within [`CONFLICT_WINDOW`] indicate a conflict, which faster repairs would not resolve.
const CONFLICT_THRESHOLD: usize = 5;
const CONFLICT_WINDOW: Duration = Duration::from_secs(60);
const CONFLICT_DELAY: Duration = Duration::from_secs(10);

/// The times of recent repairs.
#[derive(Debug, Default)]
pub(super) struct ConflictBackoff(VecDeque<Instant>);

impl ConflictBackoff {
    /// Records a reconcile. Returns the delay before the next one if there is a conflict.
    pub(super) fn record(&mut self, repaired: bool, now: Instant) -> Option<Duration> {
        if !repaired {
            return None;
        }
        self.0.push_back(now);
        while self.0.front().is_some_and(|at| {
            now.duration_since(*at) > CONFLICT_WINDOW || self.0.len() > CONFLICT_THRESHOLD
        }) {
            self.0.pop_front();
        }
        (self.0.len() == CONFLICT_THRESHOLD).then_some(CONFLICT_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_frequent_repairs_are_delayed() {
        let start = Instant::now();
        let mut backoff = ConflictBackoff::default();
        for second in 0..4 {
            let now = start + Duration::from_secs(second);
            assert_eq!(backoff.record(true, now), None, "{second}");
            assert_eq!(backoff.record(false, now), None, "{second}");
        }
        for second in 4..9 {
            let now = start + Duration::from_secs(second);
            assert_eq!(backoff.record(true, now), Some(CONFLICT_DELAY), "{second}");
        }
        let later = start + Duration::from_secs(120);
        assert_eq!(backoff.record(true, later), None);
    }
}
