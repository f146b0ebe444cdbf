// SPDX-License-Identifier: Apache-2.0
//! Adaptive limit on the HTTP/1 connections to one endpoint. No I/O or clock.
//!
//! While requests are waiting, it is updated every 100 ms with the number of responses, open connections and waiters,
//! and the maximum queue time.
//!
//! If an endpoint is latency-bound, 50 % more connections yield 50 % more responses. If it is saturated, they yield
//! none, and each connect costs it as much as several responses. The controller probes to find out: it raises the limit
//! as long as throughput rises, and otherwise holds it, with exponential backoff. If responses are too rare to measure
//! soon and waiters would exceed their queue time, it raises the limit at once. It does not do so if responses are
//! fast, because a long queue then means saturation, and more connections would make it longer.

use std::time::Duration;

/// The update interval.
pub(super) const TICK_INTERVAL: Duration = Duration::from_millis(100);

/// Connections that are allowed without probing.
const INITIAL_LIMIT: usize = 64;

/// The factor by which 50 % more connections must raise throughput.
const MIN_GAIN: f64 = 1.2;

/// Ticks in one throughput measurement, and the minimum that suffices after two responses per connection.
const WINDOW_TICKS: u32 = 10;
const MIN_WINDOW_TICKS: u32 = 3;

/// Ticks for which the limit is held after an unsuccessful probe, initially and at most.
const INITIAL_HOLD_TICKS: u32 = 20;
const MAX_HOLD_TICKS: u32 = 600;

#[derive(Debug)]
pub(super) struct GrowthController {
    limit: usize,
    /// Ticks and responses in the current measurement.
    ticks: u32,
    responses: usize,
    /// Responses per tick before the last increase.
    previous_rate: Option<f64>,
    /// Remaining ticks for which the limit is held.
    hold: Option<u32>,
    next_hold: u32,
}

impl GrowthController {
    pub(super) fn new() -> Self {
        Self {
            limit: INITIAL_LIMIT,
            ticks: 0,
            responses: 0,
            previous_rate: None,
            hold: None,
            next_hold: INITIAL_HOLD_TICKS,
        }
    }

    /// The current connection limit.
    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Discards the current measurement, for example when the queue is empty and throughput only reflects demand.
    pub(super) fn reset_window(&mut self) {
        (self.ticks, self.responses) = (0, 0);
    }

    /// Lowers the limit to the number of open connections after a peak.
    pub(super) fn shrink(&mut self, open: usize) {
        self.limit = self.limit.min(open.max(INITIAL_LIMIT));
    }

    /// Updates the limit from the responses of the last tick and the current load.
    pub(super) fn tick(
        &mut self,
        responses: usize,
        open: usize,
        (waiting, max_wait): (usize, Duration),
    ) {
        if open < self.limit {
            // Throughput at the limit cannot be measured until all connections are open.
            return self.reset_window();
        }
        self.ticks += 1;
        self.responses += responses;
        let rate = self.responses as f64 / f64::from(self.ticks);
        let ticks_to_wait = max_wait.as_secs_f64() / TICK_INTERVAL.as_secs_f64();
        let is_too_long = waiting as f64 > rate * ticks_to_wait;
        let is_fast = rate * f64::from(WINDOW_TICKS) >= (2 * open) as f64;
        if is_too_long && !is_fast {
            return self.grow(open, rate);
        }
        match &mut self.hold {
            Some(0) => {
                self.hold = None;
                self.grow(open, rate);
            }
            Some(ticks) => *ticks -= 1,
            None => {
                let is_enough = self.ticks >= MIN_WINDOW_TICKS && self.responses >= 2 * open;
                if !is_enough && self.ticks < WINDOW_TICKS {
                    return;
                }
                if self
                    .previous_rate
                    .is_none_or(|previous| rate >= previous * MIN_GAIN)
                {
                    self.next_hold = INITIAL_HOLD_TICKS;
                    self.grow(open, rate);
                } else {
                    self.hold = Some(self.next_hold);
                    self.next_hold = (2 * self.next_hold).min(MAX_HOLD_TICKS);
                    self.reset_window();
                }
            }
        }
    }

    fn grow(&mut self, open: usize, rate: f64) {
        self.previous_rate = Some(rate);
        self.limit = open + open.div_ceil(2);
        self.reset_window();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAX_WAIT: Duration = Duration::from_secs(5);

    /// Returns the open connections after `ticks` ticks with `clients` concurrent requests. `responses` maps open
    /// connections to responses per tick.
    fn open_after(ticks: u32, clients: usize, responses: impl Fn(usize) -> usize) -> usize {
        let (mut growth, mut open) = (GrowthController::new(), 0);
        for _ in 0..ticks {
            open = clients.min(growth.limit());
            if clients == open {
                break;
            }
            growth.tick(responses(open), open, (clients - open, MAX_WAIT));
        }
        open
    }

    #[test]
    fn limit_grows_for_a_slow_endpoint_but_not_for_a_saturated_one() {
        for (name, ticks, clients, responses, expected) in [
            // Each response takes 100 ms: seven steps of three ticks.
            (
                "latency-bound",
                40,
                1000,
                (|open| open) as fn(usize) -> usize,
                1000..=1000,
            ),
            // Each response takes 1 s.
            ("high latency", 80, 1000, |open| open / 10, 1000..=1000),
            // Long polling: no response arrives during the test.
            ("long polling", 20, 10_000, |_| 0, 10_000..=10_000),
            ("saturated", 10, 7500, |_| 500, 64..=96),
            ("saturated", 100, 7500, |_| 500, 64..=330),
            ("saturated", 1000, 7500, |_| 500, 64..=1200),
            // More connections make it slower.
            ("overloaded", 100, 7500, |open| 500 - open / 4, 64..=330),
        ] {
            let open = open_after(ticks, clients, responses);
            assert!(expected.contains(&open), "{name}, {ticks} ticks: {open}");
        }
    }

    #[test]
    fn excessive_wait_skips_probing_unless_responses_are_fast() {
        for (name, responses, waiting, seconds, expected) in [
            // 1,000 waiters at 10 responses per tick wait 10 s.
            ("within the max wait", 10, 1000, 11, 64),
            ("beyond the max wait", 10, 1000, 9, 96),
            // 640 responses per second, 10 per connection: more connections would not help.
            ("saturated", 64, 1000, 1, 64),
        ] {
            let mut growth = GrowthController::new();
            growth.tick(responses, 64, (waiting, Duration::from_secs(seconds)));
            assert_eq!(growth.limit(), expected, "{name}");
        }
    }

    #[test]
    fn long_queue_at_a_saturated_endpoint_barely_raises_the_limit() {
        // 1,000 responses per second regardless of connections, so 15,000 waiters exceed the maximum queue time.
        let open = open_after(100, 15_000, |_| 100);
        assert!((64..=330).contains(&open), "{open}");
    }

    #[test]
    fn limit_shrinks_to_the_open_connections_after_a_peak() {
        let mut growth = GrowthController::new();
        for open in [64, 96, 144] {
            growth.tick(0, open, (1, MAX_WAIT));
        }
        assert_eq!(growth.limit(), 216);
        growth.shrink(100);
        assert_eq!(growth.limit(), 100);
        growth.shrink(0);
        assert_eq!(growth.limit(), INITIAL_LIMIT);
    }
}
