// SPDX-License-Identifier: Apache-2.0
//! Rate limit for repeated log messages, so that a client cannot flood the log.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The default number of messages logged per [`WINDOW`].
const MAX_PER_WINDOW: u32 = 5;
const WINDOW: Duration = Duration::from_secs(1);

/// Whether to log an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ThrottleDecision {
    /// Log it, with the number of events suppressed since the last logged one.
    Log {
        suppressed: u64,
    },
    Suppress,
}

#[derive(Debug, Default)]
pub struct LogThrottle<const MAX: u32 = MAX_PER_WINDOW>(Mutex<ThrottleState>);

#[derive(Debug, Default)]
struct ThrottleState {
    window_start: Option<Instant>,
    /// Events logged in the current window.
    logged: u32,
    /// Events suppressed since the last logged one, in any window.
    suppressed: u64,
}

impl<const MAX: u32> LogThrottle<MAX> {
    /// Registers an event and decides whether to log it.
    pub fn check(&self, now: Instant) -> ThrottleDecision {
        let mut state = self.0.lock();
        if state.window_start.is_none_or(|since| now >= since + WINDOW) {
            state.window_start = Some(now);
            state.logged = 0;
        }
        if state.logged < MAX {
            state.logged += 1;
            let suppressed = std::mem::take(&mut state.suppressed);
            return ThrottleDecision::Log { suppressed };
        }
        state.suppressed += 1;
        ThrottleDecision::Suppress
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_events_are_suppressed_and_counted_in_the_next_window() {
        let throttle: LogThrottle = LogThrottle::default();
        let start = Instant::now();
        for _ in 0..MAX_PER_WINDOW {
            assert_eq!(
                throttle.check(start),
                ThrottleDecision::Log { suppressed: 0 }
            );
        }
        for _ in 0..5 {
            assert_eq!(throttle.check(start), ThrottleDecision::Suppress);
        }
        let later = start + WINDOW;
        assert_eq!(
            throttle.check(later),
            ThrottleDecision::Log { suppressed: 5 }
        );
        assert_eq!(
            throttle.check(later),
            ThrottleDecision::Log { suppressed: 0 }
        );
    }
}
