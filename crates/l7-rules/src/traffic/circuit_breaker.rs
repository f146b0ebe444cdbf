// SPDX-License-Identifier: Apache-2.0
//! Circuit breaker. Limits a service's concurrent connections, pending requests, active requests and retries, across
//! all threads. Work beyond a limit is rejected at once, so that it does not pile up.

use std::sync::atomic::{AtomicU32, Ordering};

/// A resource that the circuit breaker limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BreakerResource {
    /// Connections to endpoints.
    Connection,
    /// Requests that wait for a connection.
    Pending,
    /// Requests in flight to an endpoint.
    Request,
    /// Requests that are being retried.
    Retry,
}

/// The limit for each resource. `u32::MAX` means unlimited, as in Istio.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BreakerLimits {
    pub connections: u32,
    pub pending: u32,
    pub requests: u32,
    pub retries: u32,
}

impl Default for BreakerLimits {
    fn default() -> Self {
        Self {
            connections: u32::MAX,
            pending: u32::MAX,
            requests: u32::MAX,
            retries: u32::MAX,
        }
    }
}

/// A limit is reached. The client gets a 503 with Envoy's response flag UO.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("circuit breaker limit of {max} {} reached", self.kind.plural())]
pub struct Overflow {
    pub kind: BreakerResource,
    pub max: u32,
}

/// The current usage of each resource.
#[derive(Debug, Default)]
pub struct CircuitBreaker {
    counts: [AtomicU32; 4],
}

impl CircuitBreaker {
    /// Acquires one unit, which the caller must return once with [`Self::release`].
    ///
    /// # Errors
    /// The limit is reached; nothing was acquired.
    pub fn acquire(&self, kind: BreakerResource, limits: &BreakerLimits) -> Result<(), Overflow> {
        let max = limits.get(kind);
        match self.acquire_if(kind, |count| count < max) {
            true => Ok(()),
            false => Err(Overflow { kind, max }),
        }
    }

    /// Acquires one unit if `allow` accepts the current count. If it returns true, the caller must call
    /// [`Self::release`] once.
    pub fn acquire_if(&self, kind: BreakerResource, allow: impl Fn(u32) -> bool) -> bool {
        let increment = |count| allow(count).then(|| count + 1);
        self.counts[kind as usize]
            .try_update(Ordering::AcqRel, Ordering::Acquire, increment)
            .is_ok()
    }

    /// Releases one unit.
    pub fn release(&self, kind: BreakerResource) {
        self.counts[kind as usize].fetch_sub(1, Ordering::AcqRel);
    }

    /// The number of units in use.
    pub fn count(&self, kind: BreakerResource) -> u32 {
        self.counts[kind as usize].load(Ordering::Acquire)
    }
}

impl BreakerLimits {
    pub fn get(&self, kind: BreakerResource) -> u32 {
        match kind {
            BreakerResource::Connection => self.connections,
            BreakerResource::Pending => self.pending,
            BreakerResource::Request => self.requests,
            BreakerResource::Retry => self.retries,
        }
    }
}

impl BreakerResource {
    fn plural(self) -> &'static str {
        match self {
            Self::Connection => "connections",
            Self::Pending => "pending requests",
            Self::Request => "requests",
            Self::Retry => "retries",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_its_own_limit() {
        let limits = BreakerLimits {
            requests: 2,
            pending: 0,
            ..BreakerLimits::default()
        };
        let breaker = CircuitBreaker::default();
        assert_eq!(breaker.acquire(BreakerResource::Request, &limits), Ok(()));
        assert_eq!(breaker.acquire(BreakerResource::Request, &limits), Ok(()));
        let overflow = breaker
            .acquire(BreakerResource::Request, &limits)
            .unwrap_err();
        assert_eq!(
            overflow.to_string(),
            "circuit breaker limit of 2 requests reached"
        );
        assert_eq!(breaker.count(BreakerResource::Request), 2);
        let overflow = breaker
            .acquire(BreakerResource::Pending, &limits)
            .unwrap_err();
        assert_eq!(
            overflow.to_string(),
            "circuit breaker limit of 0 pending requests reached"
        );
        assert_eq!(breaker.acquire(BreakerResource::Retry, &limits), Ok(()));
        breaker.release(BreakerResource::Request);
        assert_eq!(breaker.acquire(BreakerResource::Request, &limits), Ok(()));
    }

    #[test]
    fn limit_holds_across_threads() {
        let (breaker, active) = (CircuitBreaker::default(), AtomicU32::new(0));
        let limits = BreakerLimits {
            requests: 7,
            ..BreakerLimits::default()
        };
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..1000 {
                        if breaker.acquire(BreakerResource::Request, &limits).is_ok() {
                            let others = active.fetch_add(1, Ordering::SeqCst);
                            assert!(others < 7, "{others}");
                            active.fetch_sub(1, Ordering::SeqCst);
                            breaker.release(BreakerResource::Request);
                        }
                    }
                });
            }
        });
        assert_eq!(breaker.count(BreakerResource::Request), 0);
    }
}
