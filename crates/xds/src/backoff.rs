// SPDX-License-Identifier: Apache-2.0
//! Exponential backoff between streams. No I/O.
//!
//! The delay doubles after each stream without a response. A stream with a response resets it, but to a minimum that
//! itself doubles while such streams are short-lived, so a server that responds and then fails is not hammered either.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

const MIN_DELAY: Duration = Duration::from_millis(10);
const MAX_DELAY: Duration = Duration::from_secs(15);
/// A stream that had a response and lasted this long resets the backoff fully.
const STABLE_DURATION: Duration = Duration::from_secs(5);

/// Whether a stream had a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    NoResponse,
    Responses,
}

pub(crate) struct Backoff {
    next: ExponentialBackoff,
    after_responses: ExponentialBackoff,
}

impl Default for Backoff {
    fn default() -> Self {
        Self {
            next: doubling_from(MIN_DELAY),
            after_responses: doubling_from(MIN_DELAY),
        }
    }
}

impl Backoff {
    /// Returns the delay before the next stream. `random` (0 to 1) is jitter that takes off up to 50 %, so that the
    /// nodes of a cluster do not all reconnect at once.
    pub(crate) fn next_delay(
        &mut self,
        progress: Progress,
        lasted: Duration,
        random: f64,
    ) -> Duration {
        if progress == Progress::Responses {
            if lasted >= STABLE_DURATION {
                self.after_responses = doubling_from(MIN_DELAY);
            }
            self.next = doubling_from(self.after_responses.next().unwrap_or(MAX_DELAY));
        }
        let delay = self.next.next().unwrap_or(MAX_DELAY);
        delay.mul_f64(1.0 - random.clamp(0.0, 1.0) / 2.0)
    }
}

/// Endless delays up to [`MAX_DELAY`]. Without backon's jitter, which would exceed that maximum.
fn doubling_from(first: Duration) -> ExponentialBackoff {
    ExponentialBuilder::new()
        .with_min_delay(first)
        .with_max_delay(MAX_DELAY)
        .without_max_times()
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// backon multiplies in single precision.
    fn rounded(delay: Duration) -> Duration {
        Duration::from_millis((delay.as_secs_f64() * 1e3).round() as u64)
    }

    #[test]
    fn the_delay_doubles_to_its_cap_and_a_stable_stream_resets_it() {
        for progress in [Progress::NoResponse, Progress::Responses] {
            let mut backoff = Backoff::default();
            let delays: Vec<_> = (0..13)
                .map(|_| rounded(backoff.next_delay(progress, Duration::ZERO, 0.0)))
                .collect();
            assert_eq!(delays[..2], [MIN_DELAY, MIN_DELAY * 2]);
            assert_eq!(delays[10..], [MIN_DELAY * 1024, MAX_DELAY, MAX_DELAY]);
            assert_eq!(
                backoff.next_delay(Progress::Responses, STABLE_DURATION, 0.0),
                MIN_DELAY
            );
            assert_eq!(
                rounded(backoff.next_delay(Progress::NoResponse, STABLE_DURATION, 1.0)),
                MIN_DELAY,
                "half of 20 ms"
            );
        }
    }

    #[test]
    fn one_short_stream_with_a_response_resets_the_backoff_of_an_outage() {
        let mut backoff = Backoff::default();
        for _ in 0..13 {
            backoff.next_delay(Progress::NoResponse, Duration::ZERO, 0.0);
        }
        assert_eq!(
            backoff.next_delay(Progress::Responses, Duration::ZERO, 0.0),
            MIN_DELAY
        );
    }
}
