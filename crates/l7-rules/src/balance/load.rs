// SPDX-License-Identifier: Apache-2.0
//! Peak EWMA of response latency per endpoint, and endpoint age for slow start. Provides the cost of one more request
//! to an endpoint.
//!
//! An endpoint counts as slow after two slow responses in a row, so one slow request or a cold start changes nothing.
//! The estimate decays with time, whether or not the endpoint is used, so every endpoint is eventually probed again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use foldhash::HashMap;
use mesh::Endpoint;

/// An estimate decays to zero in this multiple of itself. Probing a slow endpoint then takes about 10 % of one client's
/// time.
const LIFETIME_FACTOR: u64 = 10;
const MAX_LIFETIME: Duration = Duration::from_secs(30);

/// Endpoints that respond faster than this are equally good, and the one with fewer requests is chosen.
const MIN_MICROS: u64 = 5000;

/// The load of a service's endpoints. The set of endpoints is fixed; their statistics are updated in place.
#[derive(Debug, Default)]
pub struct EndpointLoads {
    endpoints: HashMap<Endpoint, Arc<EndpointLoad>>,
    /// The latest estimate of any endpoint, in microseconds.
    typical: Arc<AtomicU64>,
}

/// The load statistics of one endpoint.
#[derive(Debug)]
pub struct EndpointLoad {
    /// When the endpoint was added; `None` for the initial endpoints.
    added: Option<Instant>,
    latency: PeakEwma,
    /// Active requests and connections, across all services.
    active: Arc<AtomicU32>,
    /// Whether its last response was an error that outlier detection counts.
    pub is_failing: AtomicBool,
}

/// An estimate of an endpoint's response time. Concurrent updates may lose a sample.
#[derive(Debug)]
struct PeakEwma {
    epoch: Instant,
    /// The latency of the last response, in microseconds.
    previous: AtomicU32,
    /// Upper half: the estimate in microseconds. Lower half: its timestamp in milliseconds since `epoch`, which wraps
    /// after 49 days.
    packed: AtomicU64,
}

impl PeakEwma {
    fn new(now: Instant) -> Self {
        Self {
            epoch: now,
            previous: AtomicU32::new(0),
            packed: AtomicU64::new(0),
        }
    }

    fn millis(&self, now: Instant) -> u32 {
        now.saturating_duration_since(self.epoch).as_millis() as u32
    }

    /// Adds a response, and returns the new estimate. A rise counts in full; a fall is averaged.
    fn observe(&self, latency: Duration, now: Instant) -> u64 {
        let sample = u32::try_from(latency.as_micros()).unwrap_or(u32::MAX);
        let sample = u64::from(sample.min(self.previous.swap(sample, Ordering::Relaxed)));
        let estimate = sample.max(sample.midpoint(self.expected(sample, now)));
        let packed = estimate << 32 | u64::from(self.millis(now));
        self.packed.store(packed, Ordering::Relaxed);
        estimate
    }

    /// The estimate in microseconds, which moves to `baseline` as it ages.
    fn expected(&self, baseline: u64, now: Instant) -> u64 {
        let packed = self.packed.load(Ordering::Relaxed);
        let estimate = packed >> 32;
        // Another thread may have read the clock later.
        let age = self.millis(now).wrapping_sub(packed as u32).cast_signed();
        let age = u64::try_from(age).unwrap_or(0) * 1000;
        let lifetime = (estimate * LIFETIME_FACTOR).min(MAX_LIFETIME.as_micros() as u64);
        match lifetime.checked_sub(age) {
            Some(remaining @ 1..) => (estimate * remaining + baseline * age) / lifetime,
            _ => baseline,
        }
    }
}

impl EndpointLoads {
    /// Returns the loads for a new set of endpoints, keeping the statistics of those that remain. An endpoint added to
    /// a non-empty set counts as new. `active` supplies its request counter.
    pub fn with_endpoints(
        &self,
        endpoints: impl IntoIterator<Item = Endpoint>,
        active: impl Fn(&Endpoint) -> Arc<AtomicU32>,
        now: Instant,
    ) -> Self {
        let added = (!self.endpoints.is_empty()).then_some(now);
        let updated = endpoints.into_iter().map(|endpoint| {
            let load = self.endpoints.get(&endpoint).cloned().unwrap_or_else(|| {
                Arc::new(EndpointLoad {
                    added,
                    latency: PeakEwma::new(now),
                    active: active(&endpoint),
                    is_failing: AtomicBool::new(false),
                })
            });
            (endpoint, load)
        });
        Self {
            endpoints: updated.collect(),
            typical: Arc::clone(&self.typical),
        }
    }

    /// Returns an endpoint's load, or `None` if it was removed.
    pub fn get(&self, endpoint: &Endpoint) -> Option<&EndpointLoad> {
        self.endpoints.get(endpoint).map(|load| &**load)
    }

    /// Records a response's latency. Ignored if the endpoint was removed.
    pub fn record_latency(&self, endpoint: &Endpoint, latency: Duration, now: Instant) {
        if let Some(load) = self.get(endpoint) {
            let estimate = load.latency.observe(latency, now).max(MIN_MICROS);
            // Usually unchanged, and skipping the store avoids invalidating other CPUs' cache lines.
            if self.typical.load(Ordering::Relaxed) != estimate {
                self.typical.store(estimate, Ordering::Relaxed);
            }
        }
    }

    /// Time since the endpoint was added; `None` for an initial or unknown endpoint.
    pub(crate) fn age(&self, endpoint: &Endpoint, now: Instant) -> Option<Duration> {
        let added = self.get(endpoint)?.added?;
        Some(now.saturating_duration_since(added))
    }

    /// The number of endpoints.
    pub fn count(&self) -> usize {
        self.endpoints.len()
    }

    /// An endpoint's active requests and connections.
    pub fn active(&self, endpoint: &Endpoint) -> u32 {
        self.get(endpoint)
            .map_or(0, |load| load.active.load(Ordering::Relaxed))
    }

    /// The cost of one more request: expected latency in microseconds times active requests, including this one.
    pub(crate) fn cost(&self, endpoint: &Endpoint, now: Instant) -> u64 {
        let Some(load) = self.get(endpoint) else {
            return MIN_MICROS;
        };
        let active = u64::from(load.active.load(Ordering::Relaxed));
        // An endpoint that has requests and has not responded for long may have stalled, so it gets no advantage.
        let baseline = match active {
            0 => 0,
            _ => self.typical.load(Ordering::Relaxed),
        };
        let expected = load.latency.expected(baseline, now).max(MIN_MICROS);
        expected.saturating_mul(active + 1)
    }
}

impl EndpointLoad {
    /// The counter of active requests and connections.
    pub fn counter(&self) -> &Arc<AtomicU32> {
        &self.active
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(name: &str) -> Endpoint {
        Endpoint {
            workload: name.into(),
            port: 80,
        }
    }

    fn milliseconds(time: u64) -> Duration {
        Duration::from_millis(time)
    }

    fn with_endpoints(loads: &EndpointLoads, names: &[&str], now: Instant) -> EndpointLoads {
        let endpoints = names.iter().map(|name| endpoint(name));
        loads.with_endpoints(endpoints, |_| Arc::default(), now)
    }

    fn set_active(loads: &EndpointLoads, name: &str, requests: u32) {
        let load = loads.get(&endpoint(name)).unwrap();
        load.counter().store(requests, Ordering::Relaxed);
    }

    #[test]
    fn costs_grow_with_requests_and_latency_and_decay_with_time() {
        let now = Instant::now();
        let loads = with_endpoints(&EndpointLoads::default(), &["slow", "quick"], now);
        let cost = |name, after| loads.cost(&endpoint(name), now + milliseconds(after));
        loads.record_latency(&endpoint("slow"), milliseconds(100), now);
        assert_eq!(cost("slow", 0), MIN_MICROS);
        loads.record_latency(&endpoint("slow"), milliseconds(100), now);
        let decaying = [0, 500, 1000].map(|after| cost("slow", after));
        assert_eq!(decaying, [100_000, 50_000, MIN_MICROS]);
        loads.record_latency(&endpoint("quick"), milliseconds(1), now);
        set_active(&loads, "quick", 9);
        assert_eq!(cost("quick", 0), 10 * MIN_MICROS);
        set_active(&loads, "quick", u32::MAX);
        assert_eq!(cost("quick", 0), MIN_MICROS << 32);
    }

    #[test]
    fn added_endpoint_is_new_and_removed_endpoint_is_dropped() {
        let start = Instant::now();
        let later = start + milliseconds(50);
        let loads = with_endpoints(&EndpointLoads::default(), &["a", "b"], start);
        assert_eq!(loads.age(&endpoint("a"), later), None);
        loads.record_latency(&endpoint("a"), milliseconds(8), start);
        loads.record_latency(&endpoint("a"), milliseconds(7), start);
        let updated = with_endpoints(&loads, &["a", "c"], start);
        assert_eq!(updated.age(&endpoint("c"), later), Some(milliseconds(50)));
        assert_eq!(updated.age(&endpoint("a"), later), None);
        assert_eq!(updated.cost(&endpoint("a"), start), 7000);
        // A holder of the old set shares the same endpoint statistics.
        loads.record_latency(&endpoint("a"), milliseconds(8), start);
        loads.record_latency(&endpoint("a"), milliseconds(8), start);
        assert_eq!(updated.cost(&endpoint("a"), start), 8000);
        updated.record_latency(&endpoint("b"), milliseconds(7), later);
        assert_eq!(updated.count(), 2);
    }
}
