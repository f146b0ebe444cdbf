// SPDX-License-Identifier: Apache-2.0
//! Durations that a lab scenario measures.
//!
//! A scenario checks behaviour and returns its [`Timings`]. Its test ignores them, so that it passes on a machine of
//! any speed. Its benchmark in `benches/timing` checks them against bounds.

use std::time::{Duration, Instant};

use crate::harness::load::LoadReport;

/// A new connection that takes longer than this has not recovered from a fault.
const SLOW_CONNECTION: Duration = Duration::from_secs(1);

/// Named durations. A name may be recorded several times.
#[derive(Debug, Default)]
pub struct Timings(Vec<(&'static str, Duration)>);

impl Timings {
    /// Records and prints a duration.
    pub fn record(&mut self, name: &'static str, duration: Duration) {
        println!("{name}: {duration:?}");
        self.0.push((name, duration));
    }

    /// Records how long `work` takes.
    pub fn time<T>(&mut self, name: &'static str, work: impl FnOnce() -> T) -> T {
        let started = Instant::now();
        let value = work();
        self.record(name, started.elapsed());
        value
    }

    /// Records as `recovery` how long after `since` new connections still failed or were slow. Never recovering counts
    /// as the longest duration.
    pub fn record_recovery(&mut self, traffic: &LoadReport, since: u64) {
        let recovery = traffic.recovery(since, SLOW_CONNECTION);
        self.record("recovery", recovery.unwrap_or(Duration::MAX));
    }

    /// The longest duration of this name. Panics if there is none.
    #[track_caller]
    pub fn longest(&self, name: &str) -> Duration {
        let named = self.0.iter().filter(|(known, _)| *known == name);
        match named.map(|(_, duration)| *duration).max() {
            Some(longest) => longest,
            None => panic!("the scenario did not record `{name}`"),
        }
    }

    /// Panics unless every duration of this name is within the bound.
    #[track_caller]
    pub fn assert_within(&self, name: &str, bound: Duration) {
        let longest = self.longest(name);
        println!("{name}: at most {longest:?} (bound {bound:?})");
        assert!(longest <= bound, "{name}: {longest:?} exceeds {bound:?}");
    }
}
