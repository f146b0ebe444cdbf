// SPDX-License-Identifier: Apache-2.0
//! Load balancing state of one service port, shared by all workers: latency, outlier detection and the circuit breaker.
//!
//! Callers report the start and outcome of each attempt, and pass the port's traffic policy, which may change. This
//! module stores the state; the algorithms are in `l7_rules`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use l7_rules::balance::load::EndpointLoads;
use l7_rules::balance::pick;
use l7_rules::balance::pick::PickStrategy;
use l7_rules::route::session::SessionPin;
use l7_rules::traffic::circuit_breaker::{
    BreakerLimits, BreakerResource, CircuitBreaker, Overflow,
};
use l7_rules::traffic::outlier::OutlierDetector;
use l7_rules::traffic::retry::AttemptOutcome;
use l7_rules::traffic::retry_ratio::{RetryHistory, RetryRatio};
use l7_rules::traffic::{LbPolicy, TrafficPolicy};
use mesh::balance::{self, PortRule, Upstream};
use mesh::hash::Key;
use mesh::{Endpoint, NoEndpoint, PickContext, Service, Store, Workload};
use parking_lot::Mutex;
use rand::Rng;

use super::active::ActiveCounters;
use super::queue::ConnectionQueue;
use super::snapshot::Snapshot;

/// Minimum latency recorded for an error, so that an endpoint that fails fast does not look fast.
const MIN_ERROR_LATENCY: Duration = Duration::from_secs(1);

/// The state of one destination. Every request reads it, so reads are lock-free. Only an error, or the first response
/// after one, takes a lock.
#[derive(Default)]
pub struct DestinationState {
    endpoints: Snapshot<EndpointSet>,
    active: Arc<ActiveCounters>,
    /// Snapshot of `outliers` as of the latest ejection.
    ejected: Snapshot<OutlierDetector>,
    /// Updated on every error.
    outliers: Mutex<OutlierDetector>,
    breaker: CircuitBreaker,
    /// Locked only by requests whose retry policy has a ratio.
    pub(crate) retry_history: Mutex<RetryHistory>,
    round_robin: AtomicU64,
    /// Requests that wait for a connection, or for capacity to open one.
    pub queue: ConnectionQueue,
}

/// The endpoints, as of one generation of the store.
#[derive(Default)]
struct EndpointSet {
    generation: Option<u64>,
    /// The subset's workload uids; `None` means all endpoints.
    subset: Option<Arc<BTreeSet<String>>>,
    loads: EndpointLoads,
}

/// Holds one unit of a circuit breaker limit until dropped.
pub struct BreakerPermit {
    dest_state: Arc<DestinationState>,
    kind: BreakerResource,
}

/// Input for picking an endpoint of a service port.
#[derive(Clone, Copy)]
pub(crate) struct ServicePickInput<'a> {
    pub service: &'a Arc<Service>,
    pub port: u16,
    pub policy: &'a TrafficPolicy,
    pub key: Option<Key>,
    pub pin: Option<SessionPin>,
    pub access: mesh::RemoteAccess,
}

impl EndpointSet {
    fn matches_subset(&self, subset: Option<&Arc<BTreeSet<String>>>) -> bool {
        match (&self.subset, subset) {
            (Some(current), Some(subset)) => Arc::ptr_eq(current, subset),
            (current, subset) => current.is_none() && subset.is_none(),
        }
    }
}

impl DestinationState {
    /// Creates the state of a destination that uses the shared active request counters.
    pub(super) fn new(active: &Arc<ActiveCounters>) -> Self {
        Self {
            active: Arc::clone(active),
            ..Self::default()
        }
    }

    /// Returns the counter of an endpoint's active requests and connections.
    pub(super) fn counter(&self, endpoint: &Endpoint) -> Arc<AtomicU32> {
        match self.endpoints.read().loads.get(endpoint) {
            Some(load) => Arc::clone(load.counter()),
            None => self.active.counter(endpoint),
        }
    }

    /// Acquires a circuit breaker permit.
    ///
    /// # Errors
    /// The limit is reached.
    pub fn acquire(
        self: &Arc<Self>,
        kind: BreakerResource,
        limits: &BreakerLimits,
    ) -> Result<BreakerPermit, Overflow> {
        self.breaker.acquire(kind, limits)?;
        Ok(self.permit(kind))
    }

    /// Acquires a retry permit; `None` if the retry budget or the retry limit is exhausted.
    pub(crate) fn acquire_retry(self: &Arc<Self>, policy: &TrafficPolicy) -> Option<BreakerPermit> {
        let requests = self.breaker.count(BreakerResource::Request);
        let max = policy.limits.get(BreakerResource::Retry);
        let is_allowed = |retries| retries < max && policy.budget.allows(requests, retries);
        let acquired = self.breaker.acquire_if(BreakerResource::Retry, is_allowed);
        acquired.then(|| self.permit(BreakerResource::Retry))
    }

    /// The same for a retry policy with a ratio, which replaces the traffic policy's budget.
    pub(crate) fn acquire_retry_within(
        self: &Arc<Self>,
        policy: &TrafficPolicy,
        ratio: &RetryRatio,
        now: Instant,
    ) -> Option<BreakerPermit> {
        let permit = self.acquire(BreakerResource::Retry, &policy.limits).ok()?;
        let is_allowed = self.retry_history.lock().try_retry(ratio, now);
        is_allowed.then_some(permit)
    }

    fn permit(self: &Arc<Self>, kind: BreakerResource) -> BreakerPermit {
        BreakerPermit {
            dest_state: Arc::clone(self),
            kind,
        }
    }

    /// Picks an endpoint, using the locality of `source`.
    ///
    /// # Errors
    /// The reason why no endpoint is available.
    pub(crate) fn pick(
        &self,
        store: &Store,
        source: &Workload,
        input: ServicePickInput<'_>,
        context: PickContext<'_>,
        rng: &mut impl Rng,
    ) -> Result<Upstream, NoEndpoint> {
        let (service, port, policy) = (input.service, input.port, input.policy);
        let generation = Some(store.generation());
        let subset = policy.workloads();
        let endpoints = self.endpoints.get_or_rebuild(
            |endpoints| endpoints.generation == generation && endpoints.matches_subset(subset),
            |previous| {
                let rule = PortRule::Defined;
                // Unready endpoints are omitted, so they count as new when they become ready.
                let ready = balance::candidates(store, service, source, port, rule);
                let ready = ready.unwrap_or_default();
                let ready = ready.iter().map(balance::endpoint).filter(|endpoint| {
                    subset.is_none_or(|subset| subset.contains(&*endpoint.workload))
                });
                let active = |endpoint: &Endpoint| self.active.counter(endpoint);
                EndpointSet {
                    generation,
                    subset: subset.cloned(),
                    loads: previous.loads.with_endpoints(ready, active, context.now),
                }
            },
        );
        if self.ejected.read().is_outdated(&policy.outliers) {
            let mut outliers = self.outliers.lock();
            *outliers = OutlierDetector::default();
            self.ejected.update(|snapshot| *snapshot = outliers.clone());
        }
        let ejected = self.ejected.read();
        let strategy = match (&policy.balancing, input.key) {
            (_, Some(key)) => PickStrategy::Hash(key),
            (LbPolicy::PeakEwma | LbPolicy::Hash(_), _) => PickStrategy::PeakEwma,
            (LbPolicy::LeastRequest, _) => PickStrategy::LeastRequest,
            (LbPolicy::RoundRobin, _) => {
                PickStrategy::RoundRobin(self.round_robin.fetch_add(1, Ordering::Relaxed))
            }
            (LbPolicy::Random, _) => PickStrategy::Random,
        };
        let view = pick::BalancerView {
            context,
            outliers: &ejected,
            loads: &endpoints.loads,
            slow_start: policy.slow_start,
            min_health_percent: policy.outliers.min_health_percent,
            fails_if_all_ejected: policy.has_outlier_detection
                && policy.outliers.min_health_percent == 0,
            subset: subset.map(|subset| &**subset),
            locality: policy.locality.as_ref(),
        };
        let request = pick::PickRequest {
            service,
            port,
            pin: input.pin,
            strategy,
            access: input.access,
        };
        pick::pick(store, source, request, view, rng)
    }

    /// Records an attempt's outcome and latency. Returns the ejection time if this ejects the endpoint.
    pub(crate) fn record_outcome(
        &self,
        policy: &TrafficPolicy,
        endpoint: &Endpoint,
        outcome: AttemptOutcome,
        latency: Duration,
        now: Instant,
    ) -> Option<Duration> {
        let latency = match outcome {
            AttemptOutcome::Status(..500) => latency,
            AttemptOutcome::Status(_)
            | AttemptOutcome::ClosedIdempotent
            | AttemptOutcome::Reset
            | AttemptOutcome::TimedOut => latency.max(MIN_ERROR_LATENCY),
            // The endpoint never processed the request.
            AttemptOutcome::NotConnected | AttemptOutcome::NotProcessed => return None,
        };
        let endpoints = self.endpoints.read();
        let loads = &endpoints.loads;
        let load = loads.get(endpoint);
        loads.record_latency(endpoint, latency, now);
        let was_failing = load.is_some_and(|load| load.is_failing.load(Ordering::Relaxed));
        if !was_failing && !OutlierDetector::is_error(&policy.outliers, outcome) {
            return None;
        }
        let mut outliers = self.outliers.lock();
        let total = loads.count();
        let ejected_for = outliers.record_outcome(&policy.outliers, endpoint, outcome, total, now);
        if let Some(load) = load {
            load.is_failing
                .store(outliers.is_failing(endpoint), Ordering::Relaxed);
        }
        if ejected_for.is_some() {
            self.ejected.update(|snapshot| *snapshot = outliers.clone());
        }
        ejected_for
    }

    /// Evicts the outlier state of endpoints with no recent errors. Call it periodically.
    pub fn expire(&self, now: Instant) {
        self.outliers.lock().expire(now);
    }

    /// Lists the endpoints that outlier detection has ejected, with the remaining time.
    pub fn ejected(&self, now: Instant) -> Vec<(Endpoint, Duration)> {
        let outliers = self.ejected.read();
        let ejected = outliers.ejected(now);
        ejected
            .map(|(endpoint, until)| (endpoint.clone(), until.duration_since(now)))
            .collect()
    }

    /// Whether outlier detection has ejected any endpoint.
    pub(crate) fn has_ejected(&self, now: Instant) -> bool {
        self.ejected.read().ejected(now).next().is_some()
    }

    /// Signals that a connection to `address` can take another request.
    pub(crate) fn notify_available(&self, address: SocketAddr) {
        self.queue.wake_one(Some(address));
    }
}

impl Drop for BreakerPermit {
    fn drop(&mut self) {
        self.dest_state.breaker.release(self.kind);
        if self.kind == BreakerResource::Connection {
            self.dest_state.queue.wake_one(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use l7_rules::traffic::retry::RetryBudget;

    use super::*;

    fn policy(limits: BreakerLimits) -> TrafficPolicy {
        TrafficPolicy {
            limits,
            ..TrafficPolicy::default()
        }
    }

    #[test]
    fn retry_budget_is_a_share_of_the_services_active_requests() {
        let dest_state = Arc::<DestinationState>::default();
        let other = Arc::<DestinationState>::default();
        let policy = TrafficPolicy {
            budget: RetryBudget {
                percent: 20,
                min_retries: 1,
            },
            ..TrafficPolicy::default()
        };
        let requests = || dest_state.acquire(BreakerResource::Request, &policy.limits);
        let requests: Vec<_> = (0..10).map(|_| requests().ok()).collect();
        let retries: Vec<_> = (0..3)
            .map_while(|_| dest_state.acquire_retry(&policy))
            .collect();
        assert_eq!(retries.len(), 2);
        // One service's retries do not use another's budget.
        assert!(other.acquire_retry(&policy).is_some());
        drop(retries);
        assert!(dest_state.acquire_retry(&policy).is_some());
        drop(requests);
        let permit = dest_state.acquire_retry(&policy);
        assert!(permit.is_some() && dest_state.acquire_retry(&policy).is_none());
        let no_retries = policy_without_retries();
        assert!(other.acquire_retry(&no_retries).is_none());
    }

    fn policy_without_retries() -> TrafficPolicy {
        policy(BreakerLimits {
            retries: 0,
            ..BreakerLimits::default()
        })
    }

    #[test]
    fn waiter_is_woken_when_a_connection_is_freed_or_closed() {
        let dest_state = Arc::<DestinationState>::default();
        let limits = BreakerLimits {
            connections: 1,
            ..BreakerLimits::default()
        };
        let connection = dest_state
            .acquire(BreakerResource::Connection, &limits)
            .ok()
            .unwrap();
        assert!(
            dest_state
                .acquire(BreakerResource::Connection, &limits)
                .is_err()
        );
        let address = SocketAddr::from(([10, 0, 0, 1], 80));
        let mut ticket = dest_state.queue.join(address);
        assert!(ticket.wait().now_or_never().is_none());
        dest_state.notify_available(address);
        assert!(ticket.wait().now_or_never().is_some());
        drop(connection);
        assert!(ticket.wait().now_or_never().is_some());
        assert!(
            dest_state
                .acquire(BreakerResource::Connection, &limits)
                .is_ok()
        );
    }
}
