// SPDX-License-Identifier: Apache-2.0
//! Retry policy, backoff and retry budget. Decides from an attempt's outcome whether and when a request is retried.
//!
//! Without a configured policy, only safe retries happen: the application cannot have seen the request, or the request
//! is idempotent. A configured policy adds resets, per-try timeouts and the status codes that it lists.

use std::time::Duration;

use http::HeaderMap;
use rand::{Rng, RngExt};

use super::retry_ratio::RetryRatio;

/// Upper bound on configured retries, to prevent retry storms.
const MAX_RETRIES: u32 = 100;

/// Default number of retries for requests that are safe to retry.
const DEFAULT_RETRIES: u32 = 2;

/// The base backoff if the policy sets none.
const DEFAULT_BACKOFF: Duration = Duration::from_millis(25);

/// The maximum backoff, as a multiple of the base.
const MAX_BACKOFF_FACTOR: u32 = 10;

/// The retry policy of a route rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Maximum number of retries, not counting the first attempt.
    pub attempts: u32,
    conditions: RetryConditions,
    backoff: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RetryConditions {
    /// The application cannot have seen the request, or the request is idempotent.
    Safe,
    /// The safe conditions plus the configured ones.
    Explicit(Box<RetryOn>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct RetryOn {
    /// A reset after the request was sent, or a per-try timeout.
    resets: bool,
    codes: Box<[u16]>,
    grpc_codes: Box<[u32]>,
    grpc_trailers: bool,
    rate_limited: bool,
    ratio: Option<RetryRatio>,
    header_timeout: Option<Duration>,
}

/// How an attempt ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// Connecting to the endpoint failed.
    NotConnected,
    /// The endpoint did not process the request: HTTP/2 REFUSED_STREAM, a GOAWAY with a lower stream id, or an idle
    /// connection that closed before anything was sent.
    NotProcessed,
    /// The connection closed without a response, and the request is idempotent (RFC 9110 §9.2.2). Usually the request
    /// raced with the application's shutdown.
    ClosedIdempotent,
    /// The connection was reset after some of the request was sent and before the response began.
    Reset,
    /// The per-try timeout expired.
    TimedOut,
    /// A response with this status.
    Status(u16),
}

/// Input for a retry decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttemptResult<'a> {
    pub outcome: AttemptOutcome,
    /// The response's headers, or its trailers if they have been read.
    pub headers: Option<&'a HeaderMap>,
    /// The number of earlier retries.
    pub retries: u32,
    /// Whether the request can be resent, that is, any body is fully buffered.
    pub replayable: bool,
    /// Time until the request deadline; `None` if there is none.
    pub remaining: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetryDecision {
    /// Retry after this backoff.
    Retry(Duration),
    /// Do not retry; the client gets the last result.
    Stop(StopReason),
}

/// Why a request is not retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// The outcome matches no retry condition.
    #[error("the outcome is not retriable")]
    NotRetriable,
    /// The retry limit is reached: Envoy's response flag URX.
    #[error("retry limit exceeded")]
    RetryLimit,
    /// The body is not fully buffered.
    #[error("the request body cannot be replayed")]
    NotReplayable,
    /// The request would time out during the backoff.
    #[error("no time is left for a retry")]
    Deadline,
    /// Too many of the service's requests are being retried: Envoy's response flag UO.
    #[error("retry budget exhausted")]
    Budget,
}

impl RetryPolicy {
    /// Compiles a rule's policy. `None` gives [`Self::safe`].
    pub(crate) fn compile(wire: Option<&proto::waypoint::Retry>) -> Result<Self, String> {
        let Some(wire) = wire else {
            return Ok(Self::safe());
        };
        let code = |code: &u32| match u16::try_from(*code) {
            Ok(code @ 400..=599) => Ok(code),
            _ => Err(format!("retry: {code} is not an error status code")),
        };
        let codes: Result<_, _> = wire.codes.iter().map(code).collect();
        let backoff = wire.backoff.map(Duration::try_from).transpose();
        let backoff = backoff.map_err(|_| "retry: the back-off is negative".to_owned())?;
        Ok(Self {
            attempts: wire.attempts.min(MAX_RETRIES),
            conditions: RetryConditions::Explicit(Box::new(RetryOn {
                resets: !wire.except_resets,
                codes: codes?,
                grpc_codes: wire.grpc_codes.as_slice().into(),
                grpc_trailers: wire.grpc_trailers,
                rate_limited: wire.rate_limited,
                ratio: wire.ratio.as_ref().map(RetryRatio::compile).transpose()?,
                header_timeout: super::timeouts::parse_timeout(
                    "retry timeout",
                    wire.header_timeout,
                )?,
            })),
            backoff: backoff.unwrap_or(DEFAULT_BACKOFF),
        })
    }

    /// The default policy: two retries, only where they are safe. It also applies to services without routes.
    pub const fn safe() -> Self {
        Self {
            attempts: DEFAULT_RETRIES,
            conditions: RetryConditions::Safe,
            backoff: DEFAULT_BACKOFF,
        }
    }

    /// Decides whether to retry after an attempt. `budget` is called last, and only if everything else allows the
    /// retry.
    pub fn decide(
        &self,
        attempt: AttemptResult<'_>,
        budget: impl FnOnce() -> bool,
        rng: &mut impl Rng,
    ) -> RetryDecision {
        if !self.is_retriable(attempt) {
            return RetryDecision::Stop(StopReason::NotRetriable);
        }
        if attempt.retries >= self.attempts {
            return RetryDecision::Stop(StopReason::RetryLimit);
        }
        if !attempt.replayable {
            return RetryDecision::Stop(StopReason::NotReplayable);
        }
        let delay = self.backoff_delay(attempt, rng);
        if attempt
            .remaining
            .is_some_and(|remaining| remaining <= delay)
        {
            return RetryDecision::Stop(StopReason::Deadline);
        }
        match budget() {
            true => RetryDecision::Retry(delay),
            false => RetryDecision::Stop(StopReason::Budget),
        }
    }

    /// Whether the policy was configured explicitly, and so may retry requests that an endpoint has processed.
    pub fn is_explicit(&self) -> bool {
        self.conditions != RetryConditions::Safe
    }

    /// The budget that replaces the traffic policy's.
    pub fn ratio(&self) -> Option<&RetryRatio> {
        self.explicit()?.ratio.as_ref()
    }

    /// How long the attempt after this many retries may wait for response headers. The last attempt has no limit.
    pub fn header_timeout(&self, retries: u32) -> Option<Duration> {
        let timeout = self.explicit()?.header_timeout;
        timeout.filter(|_| retries < self.attempts)
    }

    /// Whether a gRPC status in the trailers of the attempt after this many retries can lead to another.
    pub fn reads_trailers(&self, retries: u32) -> bool {
        retries < self.attempts
            && self
                .explicit()
                .is_some_and(|retry_on| retry_on.grpc_trailers)
    }

    fn explicit(&self) -> Option<&RetryOn> {
        match &self.conditions {
            RetryConditions::Safe => None,
            RetryConditions::Explicit(retry_on) => Some(retry_on),
        }
    }

    fn is_retriable(&self, attempt: AttemptResult<'_>) -> bool {
        match (attempt.outcome, &self.conditions) {
            (
                AttemptOutcome::NotConnected
                | AttemptOutcome::NotProcessed
                | AttemptOutcome::ClosedIdempotent,
                _,
            ) => true,
            (_, RetryConditions::Safe) => false,
            (AttemptOutcome::Reset, RetryConditions::Explicit(retry_on)) => retry_on.resets,
            (AttemptOutcome::TimedOut, RetryConditions::Explicit(retry_on)) => {
                retry_on.resets || retry_on.header_timeout.is_some()
            }
            (AttemptOutcome::Status(status), RetryConditions::Explicit(retry_on)) => {
                let header = |name| attempt.headers?.get(name);
                // As in Envoy, a rate-limited response is retried only by the rate limit condition.
                if header("x-envoy-ratelimited").is_some() {
                    return retry_on.rate_limited;
                }
                let grpc = header("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok());
                retry_on.codes.contains(&status)
                    || grpc.is_some_and(|code| retry_on.grpc_codes.contains(&code))
            }
        }
    }

    /// Exponential backoff with jitter: a random delay between the base and a bound that doubles per retry, up to 10
    /// times the base.
    fn backoff_delay(&self, attempt: AttemptResult<'_>, rng: &mut impl Rng) -> Duration {
        // One unreachable endpoint implies nothing about the next, so the first retry is immediate.
        if attempt.retries == 0 && self.conditions == RetryConditions::Safe {
            return Duration::ZERO;
        }
        let factor = 1_u32
            .checked_shl(attempt.retries + 1)
            .unwrap_or(MAX_BACKOFF_FACTOR);
        let max = self.backoff.saturating_mul(factor.min(MAX_BACKOFF_FACTOR));
        let spread = max.saturating_sub(self.backoff);
        let jitter = spread.mul_f64(rng.random_range(0.0..1.0));
        self.backoff.saturating_add(jitter)
    }
}

/// Retry budget: limits how many of a service's requests are being retried at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RetryBudget {
    /// Percentage of the active requests.
    pub percent: u32,
    /// Concurrent retries that are always allowed.
    pub min_retries: u32,
}

impl Default for RetryBudget {
    /// The defaults of Istio and Envoy.
    fn default() -> Self {
        Self {
            percent: 20,
            min_retries: 3,
        }
    }
}

impl RetryBudget {
    /// Whether another retry is allowed with `active` requests, of which `retrying` are being retried.
    pub fn allows(self, active: u32, retrying: u32) -> bool {
        let share = u64::from(active) * u64::from(self.percent) / 100;
        u64::from(retrying) < share.max(u64::from(self.min_retries))
    }
}

#[cfg(test)]
mod tests;
