// SPDX-License-Identifier: Apache-2.0
//! The refresh and retry schedule for JWKS fetches. No I/O: the caller passes the time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use model::input::istio::request_authentication::JwksSource;
use tokio::time::Instant;

/// The refresh interval without a `max-age`, and the bounds on `max-age`.
const DEFAULT_TTL: Duration = Duration::from_secs(5 * 60);
const MIN_TTL: Duration = Duration::from_secs(60);
const MAX_TTL: Duration = Duration::from_secs(20 * 60);

const MAX_BACKOFF: Duration = Duration::from_secs(60);
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(1))
    .with_max_delay(MAX_BACKOFF)
    .without_max_times();

#[derive(Debug, Default)]
pub(super) struct FetchSchedule(BTreeMap<JwksSource, SourceState>);

#[derive(Debug)]
struct SourceState {
    /// None while it is being fetched.
    next_fetch: Option<Instant>,
    backoff: ExponentialBackoff,
    fetched: bool,
}

impl FetchSchedule {
    /// Schedules new sources at once, and drops those that are no longer wanted.
    pub(super) fn set_wanted(&mut self, wanted: &BTreeSet<JwksSource>, now: Instant) {
        self.0.retain(|source, _| wanted.contains(source));
        for source in wanted {
            if !self.0.contains_key(source) {
                let entry = SourceState {
                    next_fetch: Some(now),
                    backoff: BACKOFF.build(),
                    fetched: false,
                };
                self.0.insert(source.clone(), entry);
            }
        }
    }

    /// The time of the next fetch.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.values().filter_map(|entry| entry.next_fetch).min()
    }

    /// Takes a source that is due now, the most overdue first.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<JwksSource> {
        let due = self.0.iter_mut().filter_map(|(source, entry)| {
            let at = entry.next_fetch.filter(|at| *at <= now)?;
            Some((at, source, entry))
        });
        let (_, source, entry) = due.min_by_key(|(at, ..)| *at)?;
        entry.next_fetch = None;
        Some(source.clone())
    }

    /// Records a fetch's result (its `max-age` on success) and schedules the next fetch. `jitter`, a random number
    /// below 1, spreads out fetches that started together. Returns whether the source had never been fetched before.
    pub(super) fn record(
        &mut self,
        source: &JwksSource,
        result: Result<Option<Duration>, ()>,
        now: Instant,
        jitter: f64,
    ) -> bool {
        let Some(entry) = self.0.get_mut(source) else {
            return false;
        };
        let delay = match result {
            Ok(max_age) => {
                entry.backoff = BACKOFF.build();
                max_age.map_or(DEFAULT_TTL, |max_age| max_age.clamp(MIN_TTL, MAX_TTL))
            }
            Err(()) => entry.backoff.next().unwrap_or(MAX_BACKOFF),
        };
        entry.next_fetch = Some(now + delay.mul_f64(0.75 + jitter / 4.0));
        let was_fetched = entry.fetched;
        entry.fetched |= result.is_ok();
        !was_fetched
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(name: &str) -> JwksSource {
        JwksSource::uri(name, Duration::from_secs(5))
    }

    #[test]
    fn a_source_is_fetched_at_once_and_refreshed_while_wanted() {
        let now = Instant::now();
        let mut schedule = FetchSchedule::default();
        let (a, b) = (source("a"), source("b"));
        schedule.set_wanted(&BTreeSet::from([a.clone(), b.clone()]), now);
        assert_eq!(schedule.take_due(now), Some(a.clone()));
        assert_eq!(schedule.take_due(now), Some(b.clone()));
        assert_eq!(
            (schedule.take_due(now), schedule.next_deadline()),
            (None, None)
        );
        assert!(schedule.record(&a, Ok(None), now, 0.999));
        let next = schedule.next_deadline().map(|at| at - now);
        assert!(next.is_some_and(|delay| delay <= DEFAULT_TTL && delay > DEFAULT_TTL * 9 / 10));
        assert!(!schedule.record(&a, Ok(None), now, 0.0), "already fetched");
        schedule.set_wanted(&BTreeSet::from([a.clone()]), now);
        assert!(!schedule.record(&b, Ok(None), now, 0.0), "no longer wanted");
        assert_eq!(schedule.take_due(now + DEFAULT_TTL), Some(a));
    }

    #[test]
    fn max_age_is_clamped_and_failures_back_off_exponentially() {
        let start = Instant::now();
        let a = source("a");
        let delay = |schedule: &mut FetchSchedule, result| {
            schedule.record(&a, result, start, 1.0);
            schedule.next_deadline().map(|at| (at - start).as_secs())
        };
        let mut schedule = FetchSchedule::default();
        schedule.set_wanted(&BTreeSet::from([a.clone()]), start);
        for (seconds, expected) in [(0, 60), (90, 90), (86_400, 1200)] {
            let max_age = Some(Duration::from_secs(seconds));
            assert_eq!(delay(&mut schedule, Ok(max_age)), Some(expected));
        }
        let delays: Vec<_> = (0..9)
            .filter_map(|_| delay(&mut schedule, Err(())))
            .collect();
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60, 60]);
        assert_eq!(delay(&mut schedule, Ok(None)), Some(300));
        assert_eq!(delay(&mut schedule, Err(())), Some(1));
    }

    #[test]
    fn failures_are_reported_until_the_first_success() {
        let now = Instant::now();
        let a = source("a");
        let mut schedule = FetchSchedule::default();
        schedule.set_wanted(&BTreeSet::from([a.clone()]), now);
        let reported: Vec<bool> = [Err(()), Err(()), Ok(None), Err(()), Ok(None)]
            .into_iter()
            .map(|result| schedule.record(&a, result, now, 0.0))
            .collect();
        assert_eq!(reported, [true, true, true, false, false]);
    }
}
