// SPDX-License-Identifier: Apache-2.0
//! The retry, timeout and failure accrual annotations of a Service, an EgressNetwork or a route.
//!
//! An invalid annotation is reported and ignored.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use kinds::{Kind, Object};
use proto::waypoint as wire;

use crate::input::route::values::proto_duration;
use crate::object::Problem;

const PREFIXES: [&str; 4] = [
    "retry.linkerd.io/",
    "timeout.linkerd.io/",
    "balancer.linkerd.io/",
    "balancer.alpha.linkerd.io/",
];
const HTTP: &str = "retry.linkerd.io/http";
const LIMIT: &str = "retry.linkerd.io/limit";
const IDLE: &str = "timeout.linkerd.io/idle";
const ACCRUAL: &str = "balancer.linkerd.io/failure-accrual";
const MIN_PENALTY: &str = "balancer.linkerd.io/failure-accrual-consecutive-min-penalty";
const JITTER: &str = "balancer.linkerd.io/failure-accrual-consecutive-jitter-ratio";

/// Waypoints retry no request more often.
pub(crate) const MAX_RETRIES: u16 = 100;
/// The statuses that waypoints can retry.
pub(crate) const ERROR_STATUSES: RangeInclusive<u16> = 400..=599;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Annotations {
    /// The HTTP statuses that are retried.
    pub http_retry: Option<Vec<RangeInclusive<u16>>>,
    /// The gRPC statuses that are retried.
    pub grpc_retry: Option<Vec<u32>>,
    /// The maximum number of retries. One if unset.
    pub retry_limit: Option<u16>,
    /// An attempt that has no response headers after this time is retried.
    pub retry_timeout: Option<Duration>,
    pub request_timeout: Option<Duration>,
    /// Limits one attempt.
    pub response_timeout: Option<Duration>,
    pub idle_timeout: Option<Duration>,
    pub accrual: Option<Accrual>,
}

/// Ejection of an endpoint after consecutive failures.
#[derive(Debug, Clone, PartialEq)]
pub struct Accrual {
    pub max_failures: u32,
    pub min_penalty: Duration,
    pub max_penalty: Duration,
    pub jitter: f32,
}

/// The annotations of one object that have not been read yet.
struct Reader<'a> {
    unread: BTreeMap<&'a str, &'a str>,
    problems: &'a mut Vec<Problem>,
}

/// The field path of an annotation.
pub(crate) fn field(key: &str) -> String {
    format!("metadata.annotations[{key:?}]")
}

impl Reader<'_> {
    fn report(&mut self, key: &str, reason: impl Into<String>) {
        self.problems.push(Problem::new(field(key), reason));
    }

    fn take<T>(&mut self, key: &str, expected: &str, parse: fn(&str) -> Option<T>) -> Option<T> {
        let text = self.unread.remove(key)?;
        let value = parse(text.trim());
        if value.is_none() {
            self.report(key, format!("{text:?} is not {expected}{IGNORED}"));
        }
        value
    }

    fn duration(&mut self, key: &str) -> Option<Duration> {
        self.take(
            key,
            "a whole number with the unit ms, s, m, h or d",
            duration,
        )
    }

    /// Zero disables a timeout.
    fn timeout(&mut self, key: &str) -> Option<Duration> {
        self.duration(key).filter(|timeout| !timeout.is_zero())
    }

    fn accrual(&mut self) -> Option<Accrual> {
        let is_unified = self.take(ACCRUAL, "consecutive or unified", |mode| {
            ["consecutive", "unified"]
                .contains(&mode)
                .then_some(mode == "unified")
        })?;
        if is_unified {
            let reason = "the success rate is not supported: only consecutive failures count";
            self.report(ACCRUAL, reason);
        }
        let key = |suffix| format!("{ACCRUAL}-consecutive-{suffix}");
        let max_failures = self.take(&key("max-failures"), "a number", |text| text.parse().ok());
        let jitter = self.take(JITTER, "a number from 0 to 100", |text| {
            text.parse()
                .ok()
                .filter(|ratio| (0.0..=100.0).contains(ratio))
        });
        if jitter.is_some_and(|jitter| jitter > 0.0) {
            self.report(JITTER, "is not supported at waypoints, which add no jitter");
        }
        let accrual = Accrual {
            max_failures: max_failures.unwrap_or(7),
            min_penalty: self.duration(MIN_PENALTY).unwrap_or(Duration::from_secs(1)),
            max_penalty: (self.duration(&key("max-penalty"))).unwrap_or(Duration::from_secs(60)),
            jitter: jitter.unwrap_or(0.5),
        };
        if accrual.min_penalty > accrual.max_penalty || accrual.max_penalty.is_zero() {
            let reason = "the maximum penalty is zero or below the minimum: it is ignored";
            self.report(ACCRUAL, reason);
            return None;
        }
        Some(accrual)
    }
}

/// The end of the reason for an invalid value.
const IGNORED: &str = ": it is ignored";

impl Annotations {
    /// The problems of values that cannot be parsed.
    pub(crate) fn invalid_values(object: &Object) -> impl Iterator<Item = Problem> + use<> {
        let mut problems = Vec::new();
        Self::parse(object, &mut problems);
        problems.into_iter().filter_map(|problem| {
            Some(Problem::new(
                &problem.field,
                problem.reason.strip_suffix(IGNORED)?,
            ))
        })
    }

    pub(crate) fn parse(object: &Object, problems: &mut Vec<Problem>) -> Self {
        let all = object.annotations().iter();
        let own = all.filter(|(key, _)| PREFIXES.iter().any(|prefix| key.starts_with(prefix)));
        let mut reader = Reader {
            unread: own.map(|(key, value)| (&**key, &**value)).collect(),
            problems,
        };
        let kind = object.kind();
        let is_parent = matches!(kind, Kind::Service | Kind::EgressNetwork);
        let mut parsed = Self::default();
        if is_parent || matches!(kind, Kind::HTTPRoute | Kind::LinkerdHTTPRoute) {
            let expected = "a list of 5xx, gateway-error, statuses and status ranges";
            parsed.http_retry = reader.take(HTTP, expected, |list| {
                list.split(',').map(statuses).collect()
            });
        }
        if is_parent || kind == Kind::GRPCRoute {
            let expected = "a list of cancelled, deadline-exceeded, internal, resource-exhausted and unavailable";
            let parse = |list: &str| list.split(',').map(grpc_status).collect();
            parsed.grpc_retry = reader.take("retry.linkerd.io/grpc", expected, parse);
        }
        if !matches!(kind, Kind::TLSRoute | Kind::TCPRoute) {
            let limit = reader.take(LIMIT, "a number up to 65535", |text| text.parse().ok());
            parsed.retry_limit = limit.filter(|limit| *limit > 0);
            parsed.retry_timeout = reader.timeout("retry.linkerd.io/timeout");
            parsed.request_timeout = reader.timeout("timeout.linkerd.io/request");
            parsed.response_timeout = reader.timeout("timeout.linkerd.io/response");
            parsed.idle_timeout = reader.timeout(IDLE);
        }
        if is_parent {
            parsed.accrual = reader.accrual();
        }
        if parsed.idle_timeout.is_some() {
            reader.report(IDLE, "is not supported at waypoints");
        }
        if parsed.retry_limit > Some(MAX_RETRIES) {
            reader.report(
                LIMIT,
                format!("waypoints retry at most {MAX_RETRIES} times"),
            );
        }
        let mut retried = parsed.http_retry.iter().flatten();
        if retried.any(|range| !ERROR_STATUSES.contains(range.start())) {
            reader.report(HTTP, "waypoints do not retry statuses below 400");
        }
        for key in std::mem::take(&mut reader.unread).into_keys() {
            let lacks_mode = is_parent && parsed.accrual.is_none();
            let reason = match key.starts_with(ACCRUAL) && lacks_mode {
                true => format!("has no effect without a valid {ACCRUAL}"),
                false => format!("is not supported on the kind {}", kind.name()),
            };
            reader.report(key, reason);
        }
        parsed
    }

    pub fn retries_http(&self) -> bool {
        self.http_retry.is_some() || self.retry_limit.is_some() || self.retry_timeout.is_some()
    }

    pub fn retries_grpc(&self) -> bool {
        self.grpc_retry.is_some() || self.retry_limit.is_some() || self.retry_timeout.is_some()
    }

    pub fn has_timeouts(&self) -> bool {
        (self
            .request_timeout
            .or(self.response_timeout)
            .or(self.idle_timeout))
        .is_some()
    }

    pub(crate) fn retry(&self) -> Option<wire::Retry> {
        let is_retried = |status: &u16| {
            self.http_retry
                .iter()
                .flatten()
                .any(|range| range.contains(status))
        };
        (self.retries_http() || self.retries_grpc()).then(|| wire::Retry {
            attempts: self.retry_limit.unwrap_or(1).into(),
            codes: ERROR_STATUSES.filter(is_retried).map(u32::from).collect(),
            grpc_codes: self.grpc_retry.clone().unwrap_or_default(),
            grpc_trailers: self.retries_grpc(),
            except_resets: true,
            header_timeout: self.retry_timeout.map(proto_duration),
            ..wire::Retry::default()
        })
    }

    /// These timeouts, and those of `rule` that are not among them.
    pub(crate) fn timeouts(&self, rule: Option<wire::Timeouts>) -> Option<wire::Timeouts> {
        let own = rule.unwrap_or_default();
        (self.has_timeouts() || rule.is_some()).then(|| wire::Timeouts {
            request: self.request_timeout.map(proto_duration).or(own.request),
            backend_request: (self.response_timeout.map(proto_duration)).or(own.backend_request),
            ..own
        })
    }
}

impl Accrual {
    pub(crate) fn to_proto(&self) -> wire::OutlierDetection {
        wire::OutlierDetection {
            consecutive_5xx: self.max_failures,
            // Zero would select the waypoint's default.
            base_ejection: Some(proto_duration(
                self.min_penalty.max(Duration::from_millis(1)),
            )),
            max_probation_ejection: Some(proto_duration(self.max_penalty)),
            max_percent: 100,
            ..wire::OutlierDetection::default()
        }
    }
}

fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    let number: u64 = number.parse().ok()?;
    let milliseconds = match unit {
        "" if number == 0 => 0,
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    number.checked_mul(milliseconds).map(Duration::from_millis)
}

fn statuses(text: &str) -> Option<RangeInclusive<u16>> {
    let status = |text: &str| {
        text.parse()
            .ok()
            .filter(|status| (100..=599).contains(status))
    };
    match &*text.trim().to_ascii_lowercase() {
        "5xx" => Some(500..=599),
        "gateway-error" => Some(502..=504),
        range => {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some(status(first)?..=status(last)?).filter(|range| !range.is_empty())
        }
    }
}

fn grpc_status(text: &str) -> Option<u32> {
    Some(match &*text.trim().to_ascii_lowercase() {
        "cancelled" => 1,
        "deadline-exceeded" => 4,
        "resource-exhausted" => 8,
        "internal" => 13,
        "unavailable" => 14,
        _ => return None,
    })
}
