// SPDX-License-Identifier: Apache-2.0
//! Request and per-try timeouts. Computes each attempt's deadline and which timeout sets it.

use std::time::{Duration, Instant};

/// Timeouts of this length or more are treated as unlimited.
const MAX_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

/// The timeouts of a route rule. `None` means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Timeouts {
    /// Covers the whole request, including retries and backoff.
    pub request: Option<Duration>,
    /// Covers one attempt, from its start to the end of its response.
    pub attempt: Option<Duration>,
    /// As in Envoy: neither runs while the client sends its body, and `attempt` ends with the response's headers.
    pub spare_streams: bool,
    /// As in a ServiceProfile: both end with the response's headers.
    pub until_headers: bool,
}

/// The deadlines of one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadlines {
    timeouts: Timeouts,
    start: Instant,
}

/// The timeout that expired. The client gets a 504 for either.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TimeoutKind {
    /// The request timeout; no retry follows.
    #[error("the request took longer than its route allows")]
    Request,
    /// The per-try timeout; a retry may follow.
    #[error("the attempt took longer than its route allows")]
    Attempt,
}

impl Timeouts {
    pub(crate) fn compile(wire: Option<&proto::waypoint::Timeouts>) -> Result<Self, String> {
        let Some(wire) = wire else {
            return Ok(Self::default());
        };
        Ok(Self {
            request: parse_timeout("request timeout", wire.request)?,
            attempt: parse_timeout("backend request timeout", wire.backend_request)?,
            spare_streams: wire.spare_streams,
            until_headers: wire.until_headers,
        })
    }

    /// Starts the timeouts for a request.
    pub fn start(self, now: Instant) -> Deadlines {
        Deadlines {
            timeouts: self,
            start: now,
        }
    }
}

/// Zero disables a timeout, as in Gateway API.
pub(super) fn parse_timeout<D: TryInto<Duration>>(
    name: &str,
    wire: Option<D>,
) -> Result<Option<Duration>, String> {
    let limit = wire.map(TryInto::try_into).transpose();
    let limit = limit.map_err(|_| format!("the {name} is negative"))?;
    Ok(limit.filter(|limit| !limit.is_zero() && *limit < MAX_TIMEOUT))
}

impl Deadlines {
    /// Whether the time that the client takes to send its body is excluded.
    pub fn excludes_upload(&self) -> bool {
        self.timeouts.spare_streams
    }

    /// Counts the request's time from `start`, if that is later.
    pub fn restart(&mut self, start: Instant) {
        self.start = self.start.max(start);
    }

    /// The deadlines with a further limit on one attempt.
    pub fn limit_attempt(mut self, limit: Option<Duration>) -> Self {
        self.timeouts.attempt = limit.into_iter().chain(self.timeouts.attempt).min();
        self
    }

    /// The deadlines that remain once the response's headers have arrived.
    pub fn for_response_body(mut self) -> Self {
        if self.timeouts.until_headers {
            self.timeouts = Timeouts::default();
        } else if self.timeouts.spare_streams {
            self.timeouts.attempt = None;
        }
        self
    }

    fn request(&self) -> Option<Instant> {
        self.timeouts.request.map(|limit| self.start + limit)
    }

    /// The deadline of an attempt that starts now, and the timeout that sets it.
    pub fn attempt(&self, now: Instant) -> Option<(Instant, TimeoutKind)> {
        let per_try = self.timeouts.attempt.map(|limit| now + limit);
        match (per_try, self.request()) {
            (Some(at), request) if request.is_none_or(|request| at < request) => {
                Some((at, TimeoutKind::Attempt))
            }
            (_, request) => Some((request?, TimeoutKind::Request)),
        }
    }

    /// Time until the request deadline; `None` if there is none.
    pub fn remaining(&self, now: Instant) -> Option<Duration> {
        let request = self.request()?;
        Some(request.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn milliseconds(time: u64) -> Option<Duration> {
        Some(Duration::from_millis(time))
    }

    #[test]
    fn the_earlier_timeout_ends_an_attempt() {
        let start = Instant::now();
        let after = |time| start + Duration::from_millis(time);
        let limits = |request, attempt| {
            Timeouts {
                request,
                attempt,
                ..Default::default()
            }
            .start(start)
        };
        assert_eq!(limits(None, None).attempt(start), None);
        assert_eq!(limits(None, None).remaining(start), None);
        let both = limits(milliseconds(400), milliseconds(150));
        assert_eq!(
            both.attempt(start),
            Some((after(150), TimeoutKind::Attempt))
        );
        assert_eq!(
            both.attempt(after(200)),
            Some((after(350), TimeoutKind::Attempt))
        );
        // On a tie no retry could follow, so the request timeout is reported.
        assert_eq!(
            both.attempt(after(250)),
            Some((after(400), TimeoutKind::Request))
        );
        assert_eq!(
            both.attempt(after(300)),
            Some((after(400), TimeoutKind::Request))
        );
        assert_eq!(both.remaining(after(300)), milliseconds(100));
        assert_eq!(both.remaining(after(500)), milliseconds(0));
        let overall = limits(milliseconds(400), None);
        assert_eq!(
            overall.attempt(after(1)),
            Some((after(400), TimeoutKind::Request))
        );
    }

    #[test]
    fn per_try_timeout_excludes_the_response_body_only_if_configured() {
        let start = Instant::now();
        let expiry = |spare_streams| {
            let timeouts = Timeouts {
                request: milliseconds(400),
                attempt: milliseconds(150),
                spare_streams,
                until_headers: false,
            };
            let deadline = timeouts.start(start).for_response_body().attempt(start);
            deadline.map(|(_, expiry)| expiry)
        };
        assert_eq!(expiry(false), Some(TimeoutKind::Attempt));
        assert_eq!(expiry(true), Some(TimeoutKind::Request));
    }

    #[test]
    fn a_timeout_until_the_headers_does_not_limit_the_body() {
        let start = Instant::now();
        let deadlines = Timeouts {
            request: milliseconds(400),
            until_headers: true,
            ..Timeouts::default()
        }
        .start(start);
        assert!(deadlines.attempt(start).is_some());
        assert_eq!(deadlines.for_response_body().attempt(start), None);
    }

    #[test]
    fn zero_disables_a_timeout_and_negative_is_rejected() {
        let wire = |seconds, nanos| Some(prost_types::Duration { seconds, nanos });
        let compile = |request, backend_request| {
            Timeouts::compile(Some(&proto::waypoint::Timeouts {
                request,
                backend_request,
                ..Default::default()
            }))
        };
        assert_eq!(Timeouts::compile(None), Ok(Timeouts::default()));
        let set = compile(wire(0, 500_000_000), wire(0, 0)).unwrap();
        assert_eq!(set.request, milliseconds(500));
        assert_eq!(set.attempt, None);
        assert_eq!(compile(wire(0, 0), None), Ok(Timeouts::default()));
        assert_eq!(compile(wire(i64::MAX, 0), None), Ok(Timeouts::default()));
        let negative = Err("the backend request timeout is negative".to_owned());
        assert_eq!(compile(None, wire(-1, 0)), negative);
    }
}
