// SPDX-License-Identifier: Apache-2.0
//! Per-pod connection limits, so that one pod cannot exhaust the node's file descriptors.
//!
//! A connection holds a permit, which is released on drop. Every rejection is counted; [`LogThrottle`] rate-limits
//! their log messages, and each message reports how many were suppressed before it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

pub(crate) use ops::handshake_limiter::{HandshakeLimiter, HandshakePermit};
pub(crate) use proxy_core::log_throttle::{LogThrottle, ThrottleDecision};
use serde::Serialize;

/// The limits of each pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PodLimits {
    /// Accepted sockets, including tunnels, plus the streams inside tunnels.
    pub connections: usize,
    /// Accepted tunnels that have not completed their handshake.
    pub half_open_tunnels: usize,
}

impl PodLimits {
    /// Each connection uses two file descriptors. By default a pod may use 25 % of the descriptors.
    pub(crate) fn new(
        connections: Option<usize>,
        half_open_tunnels: u32,
        descriptors: u64,
    ) -> Self {
        let share = usize::try_from(descriptors / 2 / 4).unwrap_or(usize::MAX);
        let connections = connections.unwrap_or(share.max(1));
        Self {
            connections,
            // Pending handshakes must never use up all connection permits.
            half_open_tunnels: (half_open_tunnels as usize).min(connections / 2).max(1),
        }
    }
}

/// Which limit applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LimitKind {
    Connections,
    HalfOpenTunnels,
}

impl LimitKind {
    /// The `reason` label of a rejection.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::HalfOpenTunnels => "half_open_tunnels",
        }
    }

    fn env_var(self) -> &'static str {
        match self {
            Self::Connections => "MAX_CONNECTIONS_PER_POD",
            Self::HalfOpenTunnels => "MAX_HALF_OPEN_TUNNELS_PER_POD",
        }
    }
}

impl std::fmt::Display for LimitKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Connections => "connections",
            Self::HalfOpenTunnels => "pending tunnel handshakes",
        })
    }
}

/// A per-pod limit was reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the pod has {limit} {kind} already, which is the limit ({}){}",
    kind.env_var(),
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
    kind: LimitKind,
    limit: usize,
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
    fn new(kind: LimitKind, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            kind,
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
        let increment = |open: usize| (open < self.limit).then_some(open + 1);
        let acquired = self
            .open
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, increment);
        match acquired {
            Ok(_) => Ok(ConnectionPermit(Arc::clone(self))),
            Err(_) => Err(self.reject(now)),
        }
    }

    fn reject(&self, now: Instant) -> LimitExceeded {
        self.rejected.fetch_add(1, Ordering::Relaxed);
        LimitExceeded::new(self.kind, self.limit, self.log_throttle.check(now))
    }

    fn view(&self) -> LimiterView {
        LimiterView {
            open: self.open.load(Ordering::Relaxed),
            limit: self.limit,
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
            connections: ConnectionLimiter::new(LimitKind::Connections, limits.connections),
            half_open_tunnels: HandshakeLimiter::new(limits.half_open_tunnels),
            eviction_log: LogThrottle::default(),
            handshake_failure_log: LogThrottle::default(),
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

    #[test]
    fn default_limit_is_a_quarter_of_the_descriptors() {
        let limits = |connections, descriptors| PodLimits::new(connections, 7, descriptors);
        assert_eq!(limits(None, 20_000).connections, 2500);
        assert_eq!(limits(None, 4).connections, 1);
        assert_eq!(limits(Some(9), 20_000).connections, 9);
        assert_eq!(limits(None, 20_000).half_open_tunnels, 7);
        assert_eq!(limits(Some(9), 20_000).half_open_tunnels, 4);
        assert_eq!(limits(None, 8).half_open_tunnels, 1);
    }

    #[test]
    fn dropped_permit_is_available_again() {
        let limiter = ConnectionLimiter::new(LimitKind::Connections, 2);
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
