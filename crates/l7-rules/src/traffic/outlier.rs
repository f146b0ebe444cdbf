// SPDX-License-Identifier: Apache-2.0
//! Outlier detection. Ejects an endpoint after consecutive errors.
//!
//! ```text
//!            consecutive errors, and not too many ejected
//!  healthy ─────────────────────────────────────────────────► ejected, for base time × number of ejections
//!     ▲                                                         │
//!     └─────────────────── ejection time elapsed ───────────────┘
//! ```
//!
//! Connect failures have a backoff of their own, in `mesh`. So that the remaining endpoints can handle the load, the share
//! of ejected endpoints is capped, except under Linkerd's failure accrual.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use mesh::Endpoint;

use super::retry::AttemptOutcome;

/// Outlier detection settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutlierPolicy {
    /// Consecutive gateway errors (502, 503, 504, resets and timeouts) that eject an endpoint. Zero disables the check.
    pub consecutive_gateway: u32,
    /// Consecutive gateway errors or other 5xx responses that eject an endpoint. Zero disables the check.
    pub consecutive_5xx: u32,
    /// The first ejection lasts this long, the second twice as long, and so on.
    pub base_ejection: Duration,
    /// Upper bound on the ejection time.
    pub max_ejection: Duration,
    /// Ejection times are rounded up to a multiple of this, and each healthy interval decrements the ejection count.
    /// With `None` there is no rounding, and the count resets after being healthy for `max_ejection`.
    pub interval: Option<Duration>,
    /// Maximum percentage of a service's endpoints that are ejected. One of several may always be.
    pub max_percent: u32,
    /// Panic threshold: if a lower percentage of endpoints is healthy, all are used.
    pub min_health_percent: u32,
    /// Linkerd's failure accrual. After an ejection, one error ejects the endpoint again for twice as long, and one success
    /// resets its record. All endpoints may be ejected, and a gRPC status in trailers counts.
    pub probation: bool,
}

impl Default for OutlierPolicy {
    /// Envoy's values. A plain 500 is an application error and is not counted.
    fn default() -> Self {
        Self {
            consecutive_gateway: 5,
            consecutive_5xx: 0,
            base_ejection: Duration::from_secs(30),
            max_ejection: Duration::from_secs(300),
            interval: None,
            max_percent: 10,
            min_health_percent: 0,
            probation: false,
        }
    }
}

/// The class of an endpoint's error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ErrorClass {
    Gateway,
    Other,
}

/// Outlier detection state of one service.
#[derive(Debug, Clone, Default)]
pub struct OutlierDetector {
    records: HashMap<Endpoint, ErrorRecord>,
    /// The policy of the latest ejection.
    ejected_by: Option<OutlierPolicy>,
}

#[derive(Debug, Clone, Copy)]
struct ErrorRecord {
    /// Consecutive error counts.
    gateway_errors: u32,
    all_errors: u32,
    /// How many times it was ejected.
    ejections: u32,
    ejected_until: Option<Instant>,
    /// When this record may be evicted, unless another error occurs.
    expires: Instant,
}

/// Errors this far apart are not consecutive.
const ERROR_TTL: Duration = Duration::from_secs(600);

impl OutlierDetector {
    /// Records an attempt's outcome. Returns the ejection time if this ejects the endpoint. `total` is the number of
    /// endpoints of the service.
    pub fn record_outcome(
        &mut self,
        policy: &OutlierPolicy,
        endpoint: &Endpoint,
        outcome: AttemptOutcome,
        total: usize,
        now: Instant,
    ) -> Option<Duration> {
        let Some(class) = ErrorClass::from_outcome(outcome).filter(|class| policy.counts(*class))
        else {
            self.record_success(policy, endpoint, now);
            return None;
        };
        // Keep the map proportional to the number of endpoints despite churn.
        if self.records.len() >= total.saturating_mul(2).max(16) {
            self.records.retain(|_, record| record.is_ejected(now));
        }
        let ejected = self.ejected(now).count();
        let record = self.records.entry(endpoint.clone()).or_insert(ErrorRecord {
            gateway_errors: 0,
            all_errors: 0,
            ejections: 0,
            ejected_until: None,
            expires: now + ERROR_TTL,
        });
        record.expires = record.expires.max(now + ERROR_TTL);
        if record.is_ejected(now) {
            // The attempt started before the ejection.
            return None;
        }
        record.all_errors = record.all_errors.saturating_add(1);
        record.gateway_errors = match class {
            ErrorClass::Gateway => record.gateway_errors.saturating_add(1),
            ErrorClass::Other => 0,
        };
        let reached = |limit: u32, count: u32| limit > 0 && count >= limit;
        let over_threshold = reached(policy.consecutive_gateway, record.gateway_errors)
            || reached(policy.consecutive_5xx, record.all_errors);
        if !over_threshold || ejected >= policy.max_ejected(total) {
            return None;
        }
        record.ejections = record.decayed_ejections(policy, now).saturating_add(1);
        let factor = if policy.probation {
            2_u32.saturating_pow(record.ejections - 1)
        } else {
            (record.gateway_errors, record.all_errors) = (0, 0);
            record.ejections
        };
        let duration = policy
            .base_ejection
            .saturating_mul(factor)
            .min(policy.max_ejection);
        let duration = policy.interval.map_or(duration, |interval| {
            let intervals = duration.as_nanos().div_ceil(interval.as_nanos().max(1));
            interval.saturating_mul(u32::try_from(intervals).unwrap_or(u32::MAX))
        });
        record.ejected_until = Some(now + duration);
        record.expires = now + duration + policy.max_ejection;
        self.ejected_by = Some(*policy);
        Some(duration)
    }

    /// Whether its ejections are those of another policy, which an edit has replaced.
    pub fn is_outdated(&self, policy: &OutlierPolicy) -> bool {
        self.ejected_by.is_some_and(|earlier| earlier != *policy)
    }

    /// Resets the consecutive error counts. Without probation, the ejection count only decays with time.
    fn record_success(&mut self, policy: &OutlierPolicy, endpoint: &Endpoint, now: Instant) {
        let Some(record) = self.records.get_mut(endpoint) else {
            return;
        };
        if policy.probation && record.is_ejected(now) {
            // The attempt started before the ejection.
            return;
        }
        (record.gateway_errors, record.all_errors) = (0, 0);
        if policy.probation || record.decayed_ejections(policy, now) == 0 {
            self.records.remove(endpoint);
        }
    }

    /// Whether the endpoint's last response was a counted error.
    pub fn is_failing(&self, endpoint: &Endpoint) -> bool {
        let record = self.records.get(endpoint);
        record.is_some_and(|record| record.gateway_errors > 0 || record.all_errors > 0)
    }

    /// Whether the policy counts an outcome as an error.
    pub fn is_error(policy: &OutlierPolicy, outcome: AttemptOutcome) -> bool {
        ErrorClass::from_outcome(outcome).is_some_and(|class| policy.counts(class))
    }

    /// Evicts endpoints with no recent errors, which may have been removed. Call it periodically.
    pub fn expire(&mut self, now: Instant) {
        self.records.retain(|_, record| now < record.expires);
    }

    /// Whether the endpoint is ejected.
    pub(crate) fn is_ejected(&self, endpoint: &Endpoint, now: Instant) -> bool {
        let record = self.records.get(endpoint);
        record.is_some_and(|record| record.is_ejected(now))
    }

    /// The ejected endpoints, each with the end of its ejection.
    pub fn ejected(&self, now: Instant) -> impl Iterator<Item = (&Endpoint, Instant)> {
        let records = self.records.iter();
        records.filter_map(move |(endpoint, record)| {
            let until = record.ejected_until.filter(|until| now < *until)?;
            Some((endpoint, until))
        })
    }
}

impl ErrorRecord {
    /// The ejection count after decay.
    fn decayed_ejections(&self, policy: &OutlierPolicy, now: Instant) -> u32 {
        let Some(until) = self.ejected_until else {
            return 0;
        };
        let healthy_for = now.saturating_duration_since(until);
        match policy.interval {
            None if healthy_for > policy.max_ejection => 0,
            None => self.ejections,
            Some(interval) => {
                let decay = healthy_for.as_nanos() / interval.as_nanos().max(1);
                let decay = u32::try_from(decay).unwrap_or(u32::MAX);
                self.ejections.saturating_sub(decay)
            }
        }
    }

    fn is_ejected(&self, now: Instant) -> bool {
        self.ejected_until.is_some_and(|until| now < until)
    }
}

impl OutlierPolicy {
    fn counts(&self, class: ErrorClass) -> bool {
        self.consecutive_5xx > 0 || (class == ErrorClass::Gateway && self.consecutive_gateway > 0)
    }

    fn max_ejected(&self, endpoints: usize) -> usize {
        if self.probation {
            return usize::MAX;
        }
        let share = endpoints.saturating_mul(self.max_percent as usize) / 100;
        share.max(usize::from(endpoints > 1))
    }
}

impl ErrorClass {
    fn from_outcome(outcome: AttemptOutcome) -> Option<Self> {
        match outcome {
            // One close during a request may be a normal shutdown, but five in a row mean that the endpoint is
            // unhealthy.
            AttemptOutcome::ClosedIdempotent
            | AttemptOutcome::Reset
            | AttemptOutcome::TimedOut
            | AttemptOutcome::Status(502..=504) => Some(Self::Gateway),
            AttemptOutcome::Status(500..=599) => Some(Self::Other),
            AttemptOutcome::Status(_)
            | AttemptOutcome::NotConnected
            | AttemptOutcome::NotProcessed => None,
        }
    }
}

#[cfg(test)]
mod tests;
