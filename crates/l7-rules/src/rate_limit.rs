// SPDX-License-Identifier: Apache-2.0
//! Rate limiting per route: token buckets in this process, either one for all requests or one per client. A limit may also
//! name a [`RateLimitServer`], which counts for all processes.
//!
//! Uses GCRA: a bucket is a single timestamp, the time at which it is full again, and each request advances it by one
//! refill interval.
//!
//! Buckets are keyed by route name, so an xDS push does not refill them. A namespace has at most [`MAX_BUCKETS`]. Further
//! clients share their route's overflow bucket, so forging client keys gains nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{HeaderMap, HeaderName, HeaderValue, header};
use parking_lot::Mutex;
use proto::waypoint::rate_limit::By as WireBy;
use proto::waypoint::{self as wire};
use spiffe::SpiffeId;

mod buckets;
mod port;
mod server;

pub use buckets::{BucketStore, MAX_BUCKETS};
pub use port::PortLimits;
pub use server::{RateLimitServer, ServerError, SharedLimit};

/// Upper bound for `requests` and `burst` in a route's annotation.
const MAX_REQUESTS: u32 = 1_000_000;
const MAX_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum time to refill a bucket, in nanoseconds (about 146 years). A burst that would take longer is capped.
const MAX_REFILL_NANOS: u64 = u64::MAX / 4;

const LIMIT: HeaderName = HeaderName::from_static("x-ratelimit-limit");
const REMAINING: HeaderName = HeaderName::from_static("x-ratelimit-remaining");
const RESET: HeaderName = HeaderName::from_static("x-ratelimit-reset");

/// A route's rate limit.
#[derive(Debug)]
pub struct RateLimit {
    /// The route's kind, namespace and name.
    pub route: Arc<str>,
    namespace: Arc<str>,
    /// Identifies its buckets in the store.
    buckets: Arc<str>,
    rate: Rate,
    key_by: BucketKey,
    pub shared: Option<SharedLimit>,
}

/// A bucket's capacity and refill rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Rate {
    /// Nanoseconds to refill one token.
    interval: u64,
    burst: u32,
}

/// The request attribute that selects a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
enum BucketKey {
    All,
    Identity,
    /// Requests without the header share one bucket.
    Header(HeaderName),
}

/// The time at which the bucket is full again, in nanoseconds since the store was created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Bucket(u64);

/// The result of a rate limit check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimitStatus {
    limit: u32,
    remaining: u32,
    /// Time until the bucket is full.
    reset: Duration,
    /// How long the client must wait; `None` if the request is allowed.
    pub retry_after: Option<Duration>,
}

impl RateLimit {
    /// Compiles the rate limit of the object `KIND NAMESPACE/NAME`.
    ///
    /// # Errors
    /// Names the invalid field.
    pub fn compile(route: Arc<str>, limit: &wire::RateLimit) -> Result<Self, String> {
        let per = limit.per.and_then(|per| Duration::try_from(per).ok());
        let per = per.filter(|per| !per.is_zero() && *per <= MAX_PERIOD);
        let per = per.ok_or("rate_limit.per must be between 1 ns and 24 h")?;
        let in_range = |field: &str, value: u32| match value {
            1..=MAX_REQUESTS => Ok(value),
            _ => Err(format!(
                "rate_limit.{field} {value} is not between 1 and {MAX_REQUESTS}"
            )),
        };
        let requests = in_range("requests", limit.requests)?;
        let burst = match limit.burst {
            0 => requests,
            burst => in_range("burst", burst)?,
        };
        let key_by = match &limit.by {
            None => BucketKey::All,
            Some(WireBy::Identity(())) => BucketKey::Identity,
            Some(WireBy::Header(name)) => {
                let invalid = |_| format!("rate_limit.header {name:?} is not a valid header name");
                BucketKey::Header(name.parse().map_err(invalid)?)
            }
        };
        let interval = nanoseconds(per) / u64::from(requests);
        let object = route.rsplit(' ').next().unwrap_or_default();
        Ok(Self {
            namespace: object.split('/').next().unwrap_or_default().into(),
            buckets: Arc::clone(&route),
            route,
            rate: Rate {
                interval: interval.max(1),
                burst,
            },
            key_by,
            shared: SharedLimit::compile(&limit.server, requests, per)?,
        })
    }

    /// The key of the request's bucket within the route.
    fn key<'r>(&self, identity: Option<&'r SpiffeId>, headers: &'r HeaderMap) -> &'r [u8] {
        match &self.key_by {
            BucketKey::All => &[],
            BucketKey::Identity => identity.map_or("", SpiffeId::as_str).as_bytes(),
            BucketKey::Header(name) => headers.get(name).map_or(&[], HeaderValue::as_bytes),
        }
    }
}

impl Rate {
    fn take(self, bucket: &mut Bucket, now: u64) -> RateLimitStatus {
        let full_at = bucket.0.max(now);
        let capacity = self.interval.saturating_mul(u64::from(self.burst));
        let (debt, capacity) = (full_at - now, capacity.min(MAX_REFILL_NANOS));
        // The request is allowed if one more interval fits within the capacity.
        let retry_after = (debt + self.interval)
            .checked_sub(capacity)
            .filter(|retry_after| *retry_after > 0);
        let debt = match retry_after {
            Some(_) => debt,
            None => {
                bucket.0 = full_at + self.interval;
                debt + self.interval
            }
        };
        let remaining = capacity.saturating_sub(debt) / self.interval;
        RateLimitStatus {
            limit: self.burst,
            remaining: u32::try_from(remaining).unwrap_or(u32::MAX),
            reset: Duration::from_nanos(debt),
            retry_after: retry_after.map(Duration::from_nanos),
        }
    }
}

impl RateLimitStatus {
    /// Sets the `x-ratelimit-*` headers and, for a rejected request, `Retry-After`.
    pub fn write_headers(&self, headers: &mut HeaderMap) {
        let values = [
            (LIMIT, Some(self.limit.into())),
            (REMAINING, Some(self.remaining.into())),
            (RESET, Some(ceil_seconds(self.reset))),
            (header::RETRY_AFTER, self.retry_after.map(ceil_seconds)),
        ];
        for (name, value) in values {
            if let Some(value) = value {
                // Skipped if the response's header map is full.
                let _ = headers.try_insert(name, HeaderValue::from(value));
            }
        }
    }
}

/// Rounds up to whole seconds, so that a client does not retry too early.
fn ceil_seconds(time: Duration) -> u64 {
    time.as_secs() + u64::from(time.subsec_nanos() > 0)
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
