// SPDX-License-Identifier: Apache-2.0
//! Per-pod connection limits, so that one pod cannot exhaust the node's file descriptors.
//!
//! A connection holds a permit, which is released on drop. Every rejection is counted; [`LogThrottle`] rate-limits
//! their log messages, and each message reports how many were suppressed before it.

mod descriptors;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

pub(crate) use ops::handshake_limiter::{HandshakeLimiter, HandshakePermit};
pub(crate) use proxy_core::log_throttle::{LogThrottle, ThrottleDecision};
use serde::Serialize;

use self::descriptors::{DescriptorBudget, POD_OVERHEAD};

/// The limits of each pod.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PodLimits {
    connections: ConnectionLimit,
    /// Accepted tunnels that have not completed their handshake.
    half_open_tunnels: usize,
}

/// The limit on a pod's accepted sockets, including tunnels, plus the streams inside tunnels.
#[derive(Debug, Clone, Copy)]
enum ConnectionLimit {
    Fixed(usize),
    /// It depends on what the other pods use.
    Shared(&'static DescriptorBudget),
}

impl ConnectionLimit {
    fn current(self, open: usize) -> usize {
        match self {
            Self::Fixed(limit) => limit,
            Self::Shared(budget) => budget.limit(open),
        }
    }

    fn take(self, connections: usize) {
        if let Self::Shared(budget) = self {
            budget.take(connections);
        }
    }

    fn release(self, connections: usize) {
        if let Self::Shared(budget) = self {
            budget.release(connections);
        }
    }
}

impl PodLimits {
    /// Without a fixed number of `connections`, the pods share the `descriptors`. Call it once per process: the shared
    /// budget is never freed.
    pub(crate) fn new(
        connections: Option<usize>,
        half_open_tunnels: u32,
        descriptors: u64,
    ) -> Self {
        let connections = match connections {
            Some(limit) => ConnectionLimit::Fixed(limit),
            None => {
                ConnectionLimit::Shared(Box::leak(Box::new(DescriptorBudget::new(descriptors))))
            }
        };
        // Pending handshakes must never use up all connection permits.
        let half = connections.current(0) / 2;
        Self {
            connections,
            half_open_tunnels: (half_open_tunnels as usize).min(half).max(1),
        }
    }
}

/// Which limit applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitKind {
    Connections,
    /// The pod's share of the file descriptors.
    SharedConnections,
    HalfOpenTunnels,
}

impl LimitKind {
    /// The `reason` label of a rejection.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Connections | Self::SharedConnections => "connections",
            Self::HalfOpenTunnels => "half_open_tunnels",
        }
    }

    fn source(self) -> &'static str {
        match self {
            Self::Connections => "MAX_CONNECTIONS_PER_POD",
            Self::SharedConnections => {
                "its share of the file descriptors; raise RLIMIT_NOFILE or set MAX_CONNECTIONS_PER_POD"
            }
            Self::HalfOpenTunnels => "MAX_HALF_OPEN_TUNNELS_PER_POD",
        }
    }
}

impl std::fmt::Display for LimitKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Connections | Self::SharedConnections => "connections",
            Self::HalfOpenTunnels => "pending tunnel handshakes",
        })
    }
}

/// A per-pod limit was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the pod has {limit} {kind} already, which is the limit ({}){}",
    kind.source(),
    SuppressedSuffix(*throttle)
)]
pub(crate) struct LimitExceeded {
    pub kind: LimitKind,
    limit: usize,
    /// Whether to log this rejection.
    pub throttle: ThrottleDecision,
}

impl LimitExceeded {
    fn new(kind: LimitKind, limit: usize, throttle: ThrottleDecision) -> Self {
        Self {
            kind,
            limit,
            throttle,
        }
    }
}

/// Formats the number of suppressed messages as a suffix; empty if there were none.
pub(crate) struct SuppressedSuffix(pub ThrottleDecision);

impl std::fmt::Display for SuppressedSuffix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            ThrottleDecision::Log { suppressed } if suppressed > 0 => {
                write!(f, "; {suppressed} similar messages suppressed")
            }
            _ => Ok(()),
        }
    }
}

/// Limits the number of concurrent connections.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    limit: ConnectionLimit,
    open: AtomicUsize,
    rejected: AtomicU64,
    log_throttle: LogThrottle,
}

/// A permit for one connection, released on drop.
#[derive(Debug)]
pub(crate) struct ConnectionPermit(Arc<ConnectionLimiter>);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::Relaxed);
        self.0.limit.release(1);
    }
}

impl Drop for ConnectionLimiter {
    fn drop(&mut self) {
        self.limit.release(POD_OVERHEAD);
    }
}

/// The state of a limiter, for the admin API.
#[derive(Debug, Serialize)]
pub(crate) struct LimiterView {
    pub open: usize,
    /// The JSON key is released and must not change.
    #[serde(rename = "most")]
    pub limit: usize,
    #[serde(rename = "refused")]
    pub rejected: u64,
}

impl ConnectionLimiter {
    fn new(limit: ConnectionLimit) -> Arc<Self> {
        limit.take(POD_OVERHEAD);
        Arc::new(Self {
            limit,
            open: AtomicUsize::new(0),
            rejected: AtomicU64::new(0),
            log_throttle: LogThrottle::default(),
        })
    }

    pub(crate) fn try_acquire(
        self: &Arc<Self>,
        now: Instant,
    ) -> Result<ConnectionPermit, LimitExceeded> {
        let increment = |open: usize| (open < self.limit.current(open)).then_some(open + 1);
        let acquired = self
            .open
            .try_update(Ordering::Relaxed, Ordering::Relaxed, increment);
        match acquired {
            Ok(_) => {
                self.limit.take(1);
                Ok(ConnectionPermit(Arc::clone(self)))
            }
            Err(open) => Err(self.reject(open, now)),
        }
    }

    /// Counts a connection that was admitted before, even if that exceeds the limit.
    pub(crate) fn acquire(self: &Arc<Self>) -> ConnectionPermit {
        self.open.fetch_add(1, Ordering::Relaxed);
        self.limit.take(1);
        ConnectionPermit(Arc::clone(self))
    }

    fn reject(&self, open: usize, now: Instant) -> LimitExceeded {
        self.rejected.fetch_add(1, Ordering::Relaxed);
        let (kind, limit) = match self.limit {
            ConnectionLimit::Fixed(limit) => (LimitKind::Connections, limit),
            ConnectionLimit::Shared(_) => (LimitKind::SharedConnections, open),
        };
        LimitExceeded::new(kind, limit, self.log_throttle.check(now))
    }

    fn view(&self) -> LimiterView {
        let open = self.open.load(Ordering::Relaxed);
        LimiterView {
            open,
            limit: self.limit.current(open),
            rejected: self.rejected.load(Ordering::Relaxed),
        }
    }
}

/// The limiters and log throttles of one pod.
#[derive(Debug)]
pub(crate) struct PodLimiters {
    pub connections: Arc<ConnectionLimiter>,
    pub half_open_tunnels: Arc<HandshakeLimiter>,
    /// For tunnels evicted during their handshake.
    eviction_log: LogThrottle,
    /// For admitted peers that failed to authenticate.
    pub handshake_failure_log: LogThrottle,
    /// For Linkerd sidecars that bypassed a waypoint.
    pub bypass_log: LogThrottle,
}

/// The state of [`PodLimiters`], for the admin API.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PodLimitersView {
    pub connections: LimiterView,
    pub half_open_tunnels: LimiterView,
}

impl PodLimiters {
    pub(crate) fn new(limits: PodLimits) -> Self {
        Self {
            connections: ConnectionLimiter::new(limits.connections),
            half_open_tunnels: HandshakeLimiter::new(limits.half_open_tunnels),
            eviction_log: LogThrottle::default(),
            handshake_failure_log: LogThrottle::default(),
            bypass_log: LogThrottle::default(),
        }
    }

    /// The error for a tunnel that was evicted during its handshake to admit another.
    pub(crate) fn eviction_error(&self, now: Instant) -> LimitExceeded {
        let limit = self.half_open_tunnels.stats().limit;
        LimitExceeded::new(
            LimitKind::HalfOpenTunnels,
            limit,
            self.eviction_log.check(now),
        )
    }

    pub(crate) fn view(&self) -> PodLimitersView {
        let half_open = self.half_open_tunnels.stats();
        PodLimitersView {
            connections: self.connections.view(),
            half_open_tunnels: LimiterView {
                open: half_open.pending,
                limit: half_open.limit,
                rejected: half_open.evictions,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens connections until one is refused.
    fn fill(pod: &PodLimiters) -> Vec<ConnectionPermit> {
        std::iter::from_fn(|| pod.connections.try_acquire(Instant::now()).ok()).collect()
    }

    #[test]
    fn one_pod_uses_the_free_descriptors_and_leaves_some_to_each_next_pod() {
        let limits = PodLimits::new(None, 7, 20_000);
        let pods: Vec<_> = (0..10).map(|_| PodLimiters::new(limits)).collect();
        let mut open: Vec<_> = pods.iter().map(fill).collect();
        let counts: Vec<_> = open.iter().map(Vec::len).collect();
        assert_eq!(counts, [8358, 469, 234, 117, 59, 29, 15, 7, 4, 2]);
        let descriptors = 2 * (counts.iter().sum::<usize>() + pods.len() * POD_OVERHEAD);
        assert!(descriptors <= 20_000 - 1250, "{descriptors}");
        let error = pods[1].connections.try_acquire(Instant::now()).unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains("469 connections already, which is the limit (its share of the file"),
            "{message}"
        );

        // Under pressure, what the largest pod closes goes to the others.
        open[0].truncate(8358 - 900);
        assert!(fill(&pods[0]).is_empty());
        assert_eq!(fill(&pods[1]).len(), 216);

        drop((open, pods));
        let alone = PodLimiters::new(limits);
        assert_eq!(alone.view().connections.limit, 8430);
        assert_eq!(fill(&alone).len(), 8430);
    }

    #[test]
    fn a_fixed_limit_applies_whatever_the_descriptors_and_other_pods() {
        let limits = PodLimits::new(Some(100), 7, 20);
        let open = [(); 2].map(|()| fill(&PodLimiters::new(limits)));
        assert_eq!(open.each_ref().map(Vec::len), [100, 100]);
    }

    #[test]
    fn pending_handshakes_get_at_most_half_of_the_connections() {
        let limit = |connections, descriptors| {
            PodLimits::new(connections, 7, descriptors).half_open_tunnels
        };
        assert_eq!(limit(None, 20_000), 7);
        assert_eq!(limit(Some(9), 20_000), 4);
        assert_eq!(limit(None, 2), 1);
    }

    #[test]
    fn dropped_permit_is_available_again() {
        let limiter = ConnectionLimiter::new(ConnectionLimit::Fixed(2));
        let now = Instant::now();
        let first = limiter.try_acquire(now).unwrap();
        let _second = limiter.try_acquire(now).unwrap();
        assert!(limiter.try_acquire(now).is_err());
        drop(first);
        let _third = limiter.try_acquire(now).unwrap();
        let view = limiter.view();
        assert_eq!((view.open, view.limit, view.rejected), (2, 2, 1));
    }

    #[test]
    fn connections_admitted_before_exceed_the_limit_and_keep_new_ones_out() {
        let pod = PodLimiters::new(PodLimits::new(Some(2), 7, 20));
        let mut resumed: Vec<_> = (0..3).map(|_| pod.connections.acquire()).collect();
        let view = pod.view().connections;
        assert_eq!((view.open, view.rejected), (3, 0));
        resumed.pop();
        assert!(fill(&pod).is_empty());
        resumed.pop();
        assert_eq!(fill(&pod).len(), 1);
    }

    #[test]
    fn error_names_the_limit_its_variable_and_the_suppressed_count() {
        let error = |suppressed| {
            LimitExceeded::new(
                LimitKind::HalfOpenTunnels,
                7,
                ThrottleDecision::Log { suppressed },
            )
        };
        assert_eq!(
            error(0).to_string(),
            "the pod has 7 pending tunnel handshakes already, which is the limit (MAX_HALF_OPEN_TUNNELS_PER_POD)"
        );
        let message = error(5).to_string();
        assert!(
            message.ends_with("; 5 similar messages suppressed"),
            "{message}"
        );
    }
}
