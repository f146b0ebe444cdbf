// SPDX-License-Identifier: Apache-2.0
//! Exponential backoff between streams. Pure.
//!
//! The pause doubles after each stream without a response. A stream with a response resets it, but to a minimum that
//! itself doubles while such streams are short-lived: a server that answers and then fails is not hammered either.

use std::time::Duration;

const MIN: Duration = Duration::from_millis(10);
const MAX: Duration = Duration::from_secs(15);
/// A stream that had a response and lasted this long resets the backoff fully.
const STABLE: Duration = Duration::from_secs(5);

/// Whether a stream had a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    Nothing,
    Responses,
}

pub(crate) struct Backoff {
    next: Duration,
    after_responses: Duration,
}

impl Default for Backoff {
    fn default() -> Self {
        Self {
            next: MIN,
            after_responses: MIN,
        }
    }
}

impl Backoff {
    /// The pause before the next stream. `random` from 0 to 1 takes off up to half
    /// of it, so that the nodes of a cluster do not come back all at once.
    pub(crate) fn after(&mut self, progress: Progress, lasted: Duration, random: f64) -> Duration {
        if progress == Progress::Responses {
            if lasted >= STABLE {
                self.after_responses = MIN;
            }
            self.next = self.after_responses;
            self.after_responses = (self.after_responses * 2).min(MAX);
        }
        let pause = self.next;
        self.next = (self.next * 2).min(MAX);
        pause.mul_f64(1.0 - random.clamp(0.0, 1.0) / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_doubles_to_its_cap_and_a_stable_stream_resets_it() {
        for progress in [Progress::Nothing, Progress::Responses] {
            let mut backoff = Backoff::default();
            let pauses: Vec<_> = (0..13)
                .map(|_| backoff.after(progress, Duration::ZERO, 0.0))
                .collect();
            assert_eq!(pauses[..2], [MIN, MIN * 2]);
            assert_eq!(pauses[10..], [MIN * 1024, MAX, MAX]);
            assert_eq!(backoff.after(Progress::Responses, STABLE, 0.0), MIN);
            assert_eq!(
                backoff.after(Progress::Nothing, STABLE, 1.0),
                MIN,
                "half of 20 ms"
            );
        }
    }

    #[test]
    fn one_short_stream_with_a_response_ends_the_long_pauses_of_an_outage() {
        let mut backoff = Backoff::default();
        for _ in 0..13 {
            backoff.after(Progress::Nothing, Duration::ZERO, 0.0);
        }
        assert_eq!(backoff.after(Progress::Responses, Duration::ZERO, 0.0), MIN);
    }
}
