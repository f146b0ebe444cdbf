// SPDX-License-Identifier: Apache-2.0
//! HTTP/2 flood protection: fixed-window rate limits on frames that are cheap to send and cost CPU to process.
//!
//! Memory is bounded elsewhere. The limits are far above what a legitimate peer sends, even with a worker full of short
//! connections.

use std::time::{Duration, Instant};

use super::Violation;

/// The counters are reset after this interval.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// Frames with little or no effect: PRIORITY, unknown types, empty DATA, WINDOW_UPDATE.
const MAX_CHEAP_FRAMES: u32 = 2_000_000;

/// Frames that require an ACK: PING, SETTINGS.
const MAX_ACKED_FRAMES: u32 = 20_000;

/// Streams that were refused, malformed, or reset by the client before the response.
const MAX_ABORTED_STREAMS: u32 = 20_000;

pub(super) struct FloodLimiter {
    window_start: Instant,
    cheap: u32,
    acked: u32,
    aborted: u32,
}

impl FloodLimiter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            window_start: now,
            cheap: 0,
            acked: 0,
            aborted: 0,
        }
    }

    pub(super) fn count_cheap(&mut self, now: Instant) -> Result<(), Violation> {
        self.roll_window(now);
        count(&mut self.cheap, MAX_CHEAP_FRAMES, "frames without effect")
    }

    pub(super) fn count_acked(&mut self, now: Instant) -> Result<(), Violation> {
        self.roll_window(now);
        count(&mut self.acked, MAX_ACKED_FRAMES, "PING and SETTINGS")
    }

    pub(super) fn count_aborted(&mut self, now: Instant) -> Result<(), Violation> {
        self.roll_window(now);
        count(
            &mut self.aborted,
            MAX_ABORTED_STREAMS,
            "refused or reset streams",
        )
    }

    fn roll_window(&mut self, now: Instant) {
        if now.duration_since(self.window_start) > RATE_WINDOW {
            *self = Self::new(now);
        }
    }
}

fn count(counter: &mut u32, max: u32, kind: &'static str) -> Result<(), Violation> {
    *counter += 1;
    if *counter > max {
        return Err(Violation::Flood(kind));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_enforced_and_resets_after_the_window() {
        let mut now = Instant::now();
        let mut floods = FloodLimiter::new(now);
        for _ in 0..3 {
            for _ in 0..MAX_ACKED_FRAMES {
                floods.count_acked(now).unwrap();
            }
            assert!(floods.count_acked(now).is_err());
            now += RATE_WINDOW + Duration::from_secs(1);
        }
    }
}
