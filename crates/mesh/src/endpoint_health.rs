// SPDX-License-Identifier: Apache-2.0
//! Passive health checking: ejects endpoints after connect failures, with exponential backoff, and counts the open
//! connections of each.
//!
//! ```text
//!                failure                    backoff over
//!  healthy ───────────────► ejected ────────────────────────► half-open (one probe; other connections still avoid it)
//!     ▲                        ▲                                │
//!     │ success                └── failure: backoff doubles ────┤
//!     └─────────────────────────────────────────────────────────┘
//! ```
//!
//! Health reported by the control plane takes precedence. This only covers the time until the control plane notices a
//! failure.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::failover::DomainHealth;

/// A workload and port: the unit for which health and load are tracked.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Endpoint {
    pub workload: Arc<str>,
    /// The application port.
    pub port: u16,
}

/// Ejection times and tracking limits.
#[derive(Debug, Clone, Copy)]
struct EjectionConfig {
    /// The ejection time after the first failure; it doubles with each consecutive failure.
    base_time: Duration,
    max_time: Duration,
    /// How long a half-open probe may take before another is allowed.
    probe_timeout: Duration,
    /// An endpoint's failures are reset if it is not tried for this long after its ejection ends.
    failure_ttl: Duration,
    /// The maximum number of failing endpoints tracked. At the limit, the one whose ejection ends first is evicted.
    max_tracked: usize,
}

impl Default for EjectionConfig {
    fn default() -> Self {
        Self {
            base_time: Duration::from_secs(2),
            max_time: Duration::from_secs(60),
            probe_timeout: Duration::from_secs(5),
            failure_ttl: Duration::from_secs(120),
            max_tracked: 4096,
        }
    }
}

/// The state of a failing endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ejection {
    /// Consecutive failures, not counting attempts that started before the ejection.
    pub failures: u32,
    /// When the ejection ends.
    pub until: Instant,
    /// Whether a half-open probe is in flight.
    probing: bool,
}

/// Tracks the endpoints that have open connections or recent failures.
#[derive(Debug, Clone, Default)]
pub struct EndpointHealth {
    config: EjectionConfig,
    /// Open connections per endpoint. Entries are removed at zero, which bounds the map.
    open: HashMap<Endpoint, u32>,
    failing: HashMap<Endpoint, Ejection>,
    /// Remote clusters and network gateways.
    pub domains: DomainHealth,
}

impl EndpointHealth {
    /// A view in which a pick finds an endpoint to probe: see [`DomainHealth::probe_view`].
    pub fn probe_view(&self, now: Instant) -> Option<Self> {
        self.domains.probe_view(now).map(|domains| Self {
            domains,
            ..Self::default()
        })
    }

    /// Whether the endpoint is currently ejected.
    pub fn is_ejected(&self, endpoint: &Endpoint, now: Instant) -> bool {
        let failing = self.failing.get(endpoint);
        failing.is_some_and(|failing| now < failing.until)
    }

    /// Whether no endpoint has a recorded failure.
    pub fn all_healthy(&self) -> bool {
        self.failing.is_empty()
    }

    /// Whether the endpoint has a recorded failure that a success would clear.
    pub fn is_failing(&self, endpoint: &Endpoint) -> bool {
        self.failing.contains_key(endpoint)
    }

    /// Connections to the endpoint that are open or being opened.
    pub fn load(&self, endpoint: &Endpoint) -> u32 {
        self.open.get(endpoint).copied().unwrap_or_default()
    }

    /// Records the start of an attempt and adds it to the load. Call [`Self::end_attempt`] exactly once afterwards.
    pub fn start_attempt(&mut self, endpoint: &Endpoint, now: Instant) {
        *self.open.entry(endpoint.clone()).or_default() += 1;
        self.record_attempt(endpoint, now);
    }

    /// Records the start of an attempt whose load is counted elsewhere.
    pub fn record_attempt(&mut self, endpoint: &Endpoint, now: Instant) {
        if let Some(failing) = self.failing.get_mut(endpoint)
            && failing.until <= now
        {
            failing.until = now + self.config.probe_timeout;
            failing.probing = true;
        }
    }

    /// Records the end of an attempt, or of the connection that it established.
    pub fn end_attempt(&mut self, endpoint: &Endpoint) {
        if let Some(open) = self.open.get_mut(endpoint) {
            *open -= 1;
            if *open == 0 {
                self.open.remove(endpoint);
            }
        }
    }

    /// Records a failure caused by the endpoint. Returns the ejection time, or `None` if it was already ejected.
    pub fn record_failure(&mut self, endpoint: &Endpoint, now: Instant) -> Option<Duration> {
        let previous = self.failing.get(endpoint).copied();
        let failures = match previous {
            // Concurrent failures count as one.
            Some(failing) if now < failing.until && !failing.probing => return None,
            Some(failing) if now < failing.until + self.config.failure_ttl => failing.failures,
            _ => 0,
        };
        if previous.is_none() {
            self.evict_if_full(now);
        }
        let config = self.config;
        let factor = 1_u32.checked_shl(failures).unwrap_or(u32::MAX);
        let ejection_time = config.base_time.saturating_mul(factor).min(config.max_time);
        let failing = Ejection {
            failures: failures.saturating_add(1),
            until: now + ejection_time,
            probing: false,
        };
        self.failing.insert(endpoint.clone(), failing);
        Some(ejection_time)
    }

    /// Clears the endpoint's failures. Returns whether it had any.
    pub fn record_success(&mut self, endpoint: &Endpoint) -> bool {
        self.failing.remove(endpoint).is_some()
    }

    /// Drops failing endpoints that have not been tried for a long time, as they may no longer exist. Call
    /// periodically.
    pub fn expire(&mut self, now: Instant) {
        let ttl = self.config.failure_ttl;
        self.failing.retain(|_, failing| now < failing.until + ttl);
        self.domains.expire(now);
    }

    /// The endpoints that are currently ejected.
    pub fn ejected(&self, now: Instant) -> impl Iterator<Item = (&Endpoint, &Ejection)> {
        let failing = self.failing.iter();
        failing.filter(move |(_, failing)| now < failing.until)
    }

    fn evict_if_full(&mut self, now: Instant) {
        let max_tracked = self.config.max_tracked;
        if self.failing.len() < max_tracked {
            return;
        }
        self.expire(now);
        while self.failing.len() >= max_tracked.max(1) {
            let earliest = self.failing.iter().min_by_key(|(_, failing)| failing.until);
            let Some(endpoint) = earliest.map(|(endpoint, _)| endpoint.clone()) else {
                return;
            };
            self.failing.remove(&endpoint);
        }
    }
}

/// The local state that an endpoint pick uses in addition to the xDS configuration.
#[derive(Debug, Clone, Copy)]
pub struct PickContext<'a> {
    /// Endpoint health and load as observed by this proxy.
    pub health: &'a EndpointHealth,
    /// The endpoints that this connection has already tried.
    pub tried: &'a [Endpoint],
    pub now: Instant,
}

#[cfg(test)]
mod tests;
