// SPDX-License-Identifier: Apache-2.0
//! How long endpoints take to answer, and since when they have been there.
//!
//! In: a service's endpoints when they change, the time of each answer on whichever thread. Out: the cost of one more
//! request to each.
//!
//! An endpoint counts as slow after two slow responses in a row, so one slow request or a cold start changes nothing. The
//! estimate decays with time, whether or not the endpoint is used, so every endpoint is tried again.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mesh::Endpoint;

/// An estimate decays to nothing in this multiple of itself. Trying a slow endpoint again then takes about a tenth of
/// one client's time.
const LIFETIME_FACTOR: u64 = 10;
const MAX_LIFETIME: Duration = Duration::from_secs(30);

/// Endpoints that respond faster than this are equally good, and the one with fewer requests is chosen.
const MIN_MICROS: u64 = 5000;

/// The endpoints of one service, as they were when they last changed; what is seen of each goes on changing.
#[derive(Debug, Default)]
pub struct Loads {
    known: HashMap<Endpoint, Arc<Load>>,
    /// The latest estimate of any endpoint, in microseconds.
    typical: Arc<AtomicU64>,
}

/// What is seen of an endpoint.
#[derive(Debug)]
pub struct Load {
    /// None for those that were there first.
    since: Option<Instant>,
    latency: Latency,
    /// Requests and connections that it carries, whichever service they are for.
    carried: Arc<AtomicU32>,
    /// Whether its last answer was an error that counts.
    pub errs: AtomicBool,
}

/// An estimate of an endpoint's response time. Concurrent updates may lose a sample.
#[derive(Debug)]
struct Latency {
    first: Instant,
    /// The last response's microseconds.
    previous: AtomicU32,
    /// The estimate's microseconds in the upper half. In the lower, when it was made: milliseconds since `first`, which
    /// wrap after 49 days.
    word: AtomicU64,
}

impl Latency {
    fn new(now: Instant) -> Self {
        Self {
            first: now,
            previous: AtomicU32::new(0),
            word: AtomicU64::new(0),
        }
    }

    fn millis(&self, now: Instant) -> u32 {
        now.saturating_duration_since(self.first).as_millis() as u32
    }

    /// Adds a response, and returns the new estimate. A rise counts in full; a fall is averaged.
    fn observe(&self, took: Duration, now: Instant) -> u64 {
        let sample = u32::try_from(took.as_micros()).unwrap_or(u32::MAX);
        let sample = u64::from(sample.min(self.previous.swap(sample, Ordering::Relaxed)));
        let estimate = sample.max(sample.midpoint(self.expected(sample, now)));
        let word = estimate << 32 | u64::from(self.millis(now));
        self.word.store(word, Ordering::Relaxed);
        estimate
    }

    /// The estimate in microseconds, which moves to `baseline` as it ages.
    fn expected(&self, baseline: u64, now: Instant) -> u64 {
        let word = self.word.load(Ordering::Relaxed);
        let estimate = word >> 32;
        // Another thread may have read the clock later.
        let age = self.millis(now).wrapping_sub(word as u32).cast_signed();
        let age = u64::try_from(age).unwrap_or(0) * 1000;
        let lifetime = (estimate * LIFETIME_FACTOR).min(MAX_LIFETIME.as_micros() as u64);
        match lifetime.checked_sub(age) {
            Some(left @ 1..) => (estimate * left + baseline * age) / lifetime,
            _ => baseline,
        }
    }
}

impl Loads {
    /// The service's endpoints are now these, and what they carry is counted so. What is known of others is forgotten; those
    /// that join others are new.
    pub fn settle(
        &self,
        endpoints: impl IntoIterator<Item = Endpoint>,
        carried: impl Fn(&Endpoint) -> Arc<AtomicU32>,
        now: Instant,
    ) -> Self {
        let since = (!self.known.is_empty()).then_some(now);
        let settled = endpoints.into_iter().map(|endpoint| {
            let load = self.known.get(&endpoint).cloned().unwrap_or_else(|| {
                Arc::new(Load {
                    since,
                    latency: Latency::new(now),
                    carried: carried(&endpoint),
                    errs: AtomicBool::new(false),
                })
            });
            (endpoint, load)
        });
        Self {
            known: settled.collect(),
            typical: Arc::clone(&self.typical),
        }
    }

    /// What is seen of an endpoint; none of one that is gone.
    pub fn of(&self, endpoint: &Endpoint) -> Option<&Load> {
        self.known.get(endpoint).map(|load| &**load)
    }

    /// An endpoint answered after this time. Of one that is gone it says nothing.
    pub fn answered(&self, endpoint: &Endpoint, after: Duration, now: Instant) {
        if let Some(load) = self.of(endpoint) {
            let estimate = load.latency.observe(after, now).max(MIN_MICROS);
            // Mostly unchanged, and then no other thread's cache is disturbed.
            if self.typical.load(Ordering::Relaxed) != estimate {
                self.typical.store(estimate, Ordering::Relaxed);
            }
        }
    }

    /// How long it has been there; none: longer than is known.
    pub fn age(&self, endpoint: &Endpoint, now: Instant) -> Option<Duration> {
        let since = self.of(endpoint)?.since?;
        Some(now.saturating_duration_since(since))
    }

    /// How many endpoints there are.
    pub fn count(&self) -> usize {
        self.known.len()
    }

    /// Requests and connections that it carries.
    pub fn carried(&self, endpoint: &Endpoint) -> u32 {
        self.of(endpoint)
            .map_or(0, |load| load.carried.load(Ordering::Relaxed))
    }

    /// What one more request to it costs: expected microseconds times requests.
    pub fn cost(&self, endpoint: &Endpoint, now: Instant) -> u64 {
        let Some(load) = self.of(endpoint) else {
            return MIN_MICROS;
        };
        let carried = u64::from(load.carried.load(Ordering::Relaxed));
        // An endpoint that has requests and has not responded for long may have stalled, so it gets no advantage.
        let baseline = match carried {
            0 => 0,
            _ => self.typical.load(Ordering::Relaxed),
        };
        let expected = load.latency.expected(baseline, now).max(MIN_MICROS);
        expected.saturating_mul(carried + 1)
    }
}

impl Load {
    /// By which is counted what it carries.
    pub fn counter(&self) -> &Arc<AtomicU32> {
        &self.carried
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(name: &str) -> Endpoint {
        Endpoint {
            workload: name.into(),
            port: 80,
        }
    }

    fn milliseconds(time: u64) -> Duration {
        Duration::from_millis(time)
    }

    fn settle(loads: &Loads, names: &[&str], now: Instant) -> Loads {
        let endpoints = names.iter().map(|name| at(name));
        loads.settle(endpoints, |_| Arc::default(), now)
    }

    fn carry(loads: &Loads, name: &str, requests: u32) {
        let load = loads.of(&at(name)).unwrap();
        load.counter().store(requests, Ordering::Relaxed);
    }

    #[test]
    fn costs_grow_with_requests_and_latency_and_decay_with_time() {
        let now = Instant::now();
        let loads = settle(&Loads::default(), &["slow", "quick"], now);
        let cost = |name, after| loads.cost(&at(name), now + milliseconds(after));
        loads.answered(&at("slow"), milliseconds(100), now);
        assert_eq!(cost("slow", 0), MIN_MICROS);
        loads.answered(&at("slow"), milliseconds(100), now);
        let decaying = [0, 500, 1000].map(|after| cost("slow", after));
        assert_eq!(decaying, [100_000, 50_000, MIN_MICROS]);
        loads.answered(&at("quick"), milliseconds(1), now);
        carry(&loads, "quick", 9);
        assert_eq!(cost("quick", 0), 10 * MIN_MICROS);
        carry(&loads, "quick", u32::MAX);
        assert_eq!(cost("quick", 0), MIN_MICROS << 32);
    }

    #[test]
    fn who_joins_others_is_new_and_who_is_gone_is_forgotten() {
        let start = Instant::now();
        let later = start + milliseconds(50);
        let loads = settle(&Loads::default(), &["a", "b"], start);
        assert_eq!(loads.age(&at("a"), later), None);
        loads.answered(&at("a"), milliseconds(8), start);
        loads.answered(&at("a"), milliseconds(7), start);
        let settled = settle(&loads, &["a", "c"], start);
        assert_eq!(settled.age(&at("c"), later), Some(milliseconds(50)));
        assert_eq!(settled.age(&at("a"), later), None);
        assert_eq!(settled.cost(&at("a"), start), 7000);
        // Who still looks at what was known before sees the same endpoint.
        loads.answered(&at("a"), milliseconds(8), start);
        loads.answered(&at("a"), milliseconds(8), start);
        assert_eq!(settled.cost(&at("a"), start), 8000);
        settled.answered(&at("b"), milliseconds(7), later);
        assert_eq!(settled.count(), 2);
    }
}
