// SPDX-License-Identifier: Apache-2.0
//! What a rule of a VirtualService says of time and of further attempts.

use cluster::kinds::virtual_service as vs;
use proto::waypoint as wire;

use super::super::{Faults, values};
use crate::facts::Problem;

const DEFAULT_ATTEMPTS: i64 = 2;
const MAX_ATTEMPTS: u32 = 100;

/// Istio's conditions where `retryOn` is empty.
const DEFAULT_RETRY_ON: &str = "connect-failure,refused-stream,unavailable,cancelled";

/// The whole request's time, and an attempt's.
pub(super) fn timeouts(one: &vs::HttpRoute, at: &str, own: &mut Faults) -> Option<wire::Timeouts> {
    let mut read = |text: Option<&str>, field: &str| match values::fraction(text?) {
        Ok(duration) => Some(duration).filter(|duration| !duration.is_zero()),
        Err(words) => {
            own.add(format!("{at}.{field}"), words);
            None
        }
    };
    let request = read(one.timeout.as_deref(), "timeout");
    let retries = one.retries.as_ref();
    let attempt = retries.and_then(|retries| retries.per_try_timeout.as_deref());
    let attempt = read(attempt, "retries.perTryTimeout");
    (request.is_some() || attempt.is_some()).then(|| wire::Timeouts {
        request: request.map(values::wire),
        // One that is longer than all of them together says nothing.
        backend_request: attempt
            .filter(|attempt| request.is_none_or(|request| *attempt <= request))
            .map(values::wire),
        spare_streams: true,
    })
}

/// What is tried again. What can't be is told in `notes`: less is tried again, which changes nothing else.
pub(super) fn read(
    wanted: Option<&vs::Retries>,
    at: &str,
    own: &mut Faults,
    notes: &mut Faults,
) -> Option<wire::Retry> {
    wanted.map(|wanted| policy(wanted, &format!("{at}.retries"), own, notes))
}

/// Reads the mesh's default policy at the field `at`, and adds what is not honoured to `problems`. An invalid one is left out.
pub(crate) fn default_retry(
    wanted: &vs::Retries,
    at: &str,
    problems: &mut Vec<Problem>,
) -> Option<wire::Retry> {
    let (mut invalid, mut notes) = (Faults::default(), Faults::default());
    let retry = policy(wanted, at, &mut invalid, &mut notes);
    if wanted.per_try_timeout.is_some() {
        notes.add(
            format!("{at}.perTryTimeout"),
            "has no effect mesh-wide, as in Istio",
        );
    }
    let faults = invalid.0.iter().chain(&notes.0);
    problems.extend(faults.map(|fault| Problem::new(&fault.field, &fault.words)));
    invalid.0.is_empty().then_some(retry)
}

fn policy(wanted: &vs::Retries, at: &str, own: &mut Faults, notes: &mut Faults) -> wire::Retry {
    own.unknown(at, &wanted.unknown_fields);
    let attempts = wanted.attempts.unwrap_or(DEFAULT_ATTEMPTS).max(0);
    if attempts > MAX_ATTEMPTS.into() {
        let words = format!("{attempts} are as good as unbounded: {MAX_ATTEMPTS} count");
        notes.add(format!("{at}.attempts"), words);
    }
    for (given, field) in [
        (
            wanted.retry_remote_localities == Some(true),
            "retryRemoteLocalities",
        ),
        (
            wanted.retry_ignore_previous_hosts == Some(false),
            "retryIgnorePreviousHosts",
        ),
    ] {
        if given {
            let words = "is not used by waypoints: another endpoint is tried, the nearest first";
            notes.add(format!("{at}.{field}"), words);
        }
    }
    let attempts = u32::try_from(attempts)
        .unwrap_or(MAX_ATTEMPTS)
        .min(MAX_ATTEMPTS);
    let backoff = wanted
        .backoff
        .as_deref()
        .and_then(|text| match values::fraction(text) {
            Ok(duration) => Some(values::wire(duration)),
            Err(words) => {
                own.add(format!("{at}.backoff"), words);
                None
            }
        });
    let mut retry = wire::Retry {
        attempts,
        backoff,
        except_resets: true,
        ..wire::Retry::default()
    };
    let conditions = wanted.retry_on.as_deref().filter(|text| !text.is_empty());
    let conditions = conditions.unwrap_or(DEFAULT_RETRY_ON).split(',');
    for condition in conditions.map(str::trim).filter(|text| !text.is_empty()) {
        if let Err(reason) = add_condition(&mut retry, condition) {
            let words = format!("{condition:?} {reason}: nothing is retried for it");
            notes.add(format!("{at}.retryOn"), words);
        }
    }
    for codes in [&mut retry.codes, &mut retry.grpc_codes] {
        codes.sort_unstable();
        codes.dedup();
    }
    retry
}

/// Adds one of Envoy's `retry_on` conditions, or a status code.
fn add_condition(retry: &mut wire::Retry, condition: &str) -> Result<(), &'static str> {
    if matches!(condition, "reset" | "5xx" | "gateway-error") {
        retry.except_resets = false;
    }
    match condition {
        // A request that no application can have seen is always retried.
        "connect-failure" | "refused-stream" | "reset-before-request" => {}
        "reset" | "retriable-status-codes" | "http3-post-connect-failure" => {}
        "5xx" => retry.codes.extend(500..=599),
        "gateway-error" => retry.codes.extend(502..=504),
        "retriable-4xx" => retry.codes.push(409),
        "envoy-ratelimited" => retry.rate_limited = true,
        "cancelled" => retry.grpc_codes.push(1),
        "deadline-exceeded" => retry.grpc_codes.push(4),
        "resource-exhausted" => retry.grpc_codes.push(8),
        "internal" => retry.grpc_codes.push(13),
        "unavailable" => retry.grpc_codes.push(14),
        "retriable-headers" => return Err("is not supported"),
        other => match other.parse() {
            Ok(code @ 400..=599) => retry.codes.push(code),
            Ok(_) => return Err("is not a status from 400 to 599"),
            Err(_) => return Err("is not a known condition"),
        },
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_have_envoys_meaning() {
        let grpc = "cancelled,deadline-exceeded,internal,resource-exhausted,unavailable";
        let cases: [(&str, &[u32], &[u32], bool); 5] = [
            ("", &[], &[1, 14], true),
            ("503, retriable-4xx", &[409, 503], &[], true),
            ("reset", &[], &[], false),
            ("gateway-error", &[502, 503, 504], &[], false),
            (grpc, &[], &[1, 4, 8, 13, 14], true),
        ];
        for (retry_on, codes, grpc_codes, except_resets) in cases {
            let wanted = vs::Retries {
                retry_on: Some(retry_on.to_owned()),
                ..vs::Retries::default()
            };
            let (own, notes) = (&mut Faults::default(), &mut Faults::default());
            let retry = read(Some(&wanted), "rule", own, notes).expect("a policy");
            let found = (&*retry.codes, &*retry.grpc_codes, retry.except_resets);
            assert_eq!(found, (codes, grpc_codes, except_resets), "{retry_on}");
        }
    }
}
