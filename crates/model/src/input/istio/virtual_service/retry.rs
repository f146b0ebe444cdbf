// SPDX-License-Identifier: Apache-2.0
//! Parses the timeouts and the retry policy of a VirtualService rule.

use kinds::virtual_service as vs;
use proto::waypoint as wire;

use crate::input::route::{RouteErrors, values};
use crate::object::Problem;

const DEFAULT_ATTEMPTS: i64 = 2;
const MAX_ATTEMPTS: u32 = 100;

/// Istio's conditions where `retryOn` is empty.
const DEFAULT_RETRY_ON: &str = "connect-failure,refused-stream,unavailable,cancelled";

/// Parses the request timeout and the per-try timeout.
pub(super) fn timeouts(
    rule: &vs::HttpRoute,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<wire::Timeouts> {
    let mut parse_duration = |text: Option<&str>, field: &str| match values::istio_duration(text?) {
        Ok(duration) => Some(duration).filter(|duration| !duration.is_zero()),
        Err(reason) => {
            errors.add(format!("{at}.{field}"), reason);
            None
        }
    };
    let request = parse_duration(rule.timeout.as_deref(), "timeout");
    let retries = rule.retries.as_ref();
    let per_try = retries.and_then(|retries| retries.per_try_timeout.as_deref());
    let per_try = parse_duration(per_try, "retries.perTryTimeout");
    (request.is_some() || per_try.is_some()).then(|| wire::Timeouts {
        request: request.map(values::proto_duration),
        // A per-try timeout that exceeds the request timeout has no effect.
        backend_request: per_try
            .filter(|per_try| request.is_none_or(|request| *per_try <= request))
            .map(values::proto_duration),
        spare_streams: true,
        until_headers: false,
    })
}

/// Parses the retry policy. Unsupported conditions are only warnings, because their only effect is fewer retries.
pub(super) fn parse(
    spec: Option<&vs::Retries>,
    at: &str,
    errors: &mut RouteErrors,
    warnings: &mut RouteErrors,
) -> Option<wire::Retry> {
    spec.map(|spec| policy(spec, &format!("{at}.retries"), errors, warnings))
}

/// Parses the mesh-wide default policy at the field `at`, and adds unsupported settings to `problems`. An invalid
/// policy is ignored.
pub(crate) fn default_retry(
    spec: &vs::Retries,
    at: &str,
    problems: &mut Vec<Problem>,
) -> Option<wire::Retry> {
    let (mut errors, mut warnings) = (RouteErrors::default(), RouteErrors::default());
    let retry = policy(spec, at, &mut errors, &mut warnings);
    if spec.per_try_timeout.is_some() {
        warnings.add(
            format!("{at}.perTryTimeout"),
            "has no effect mesh-wide, as in Istio",
        );
    }
    let all = errors.0.iter().chain(&warnings.0);
    problems.extend(all.map(|error| Problem::new(&error.field, &error.message)));
    errors.0.is_empty().then_some(retry)
}

fn policy(
    spec: &vs::Retries,
    at: &str,
    errors: &mut RouteErrors,
    warnings: &mut RouteErrors,
) -> wire::Retry {
    errors.add_unknown(at, &spec.unknown_fields);
    let attempts = spec.attempts.unwrap_or(DEFAULT_ATTEMPTS).max(0);
    if attempts > MAX_ATTEMPTS.into() {
        let reason = format!("{attempts} is too high: capped at {MAX_ATTEMPTS}");
        warnings.add(format!("{at}.attempts"), reason);
    }
    for (is_set, field) in [
        (
            spec.retry_remote_localities == Some(true),
            "retryRemoteLocalities",
        ),
        (
            spec.retry_ignore_previous_hosts == Some(false),
            "retryIgnorePreviousHosts",
        ),
    ] {
        if is_set {
            let reason = "is not used by waypoints: another endpoint is tried, the nearest first";
            warnings.add(format!("{at}.{field}"), reason);
        }
    }
    let attempts = u32::try_from(attempts)
        .unwrap_or(MAX_ATTEMPTS)
        .min(MAX_ATTEMPTS);
    let backoff = spec
        .backoff
        .as_deref()
        .and_then(|text| match values::istio_duration(text) {
            Ok(duration) => Some(values::proto_duration(duration)),
            Err(reason) => {
                errors.add(format!("{at}.backoff"), reason);
                None
            }
        });
    let mut retry = wire::Retry {
        attempts,
        backoff,
        except_resets: true,
        ..wire::Retry::default()
    };
    let conditions = spec.retry_on.as_deref().filter(|text| !text.is_empty());
    let conditions = conditions.unwrap_or(DEFAULT_RETRY_ON).split(',');
    for condition in conditions.map(str::trim).filter(|text| !text.is_empty()) {
        if let Err(reason) = add_condition(&mut retry, condition) {
            let reason = format!("{condition:?} {reason}: nothing is retried for it");
            warnings.add(format!("{at}.retryOn"), reason);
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
            let spec = vs::Retries {
                retry_on: Some(retry_on.to_owned()),
                ..vs::Retries::default()
            };
            let (errors, warnings) = (&mut RouteErrors::default(), &mut RouteErrors::default());
            let retry = parse(Some(&spec), "rule", errors, warnings).expect("a policy");
            let found = (&*retry.codes, &*retry.grpc_codes, retry.except_resets);
            assert_eq!(found, (codes, grpc_codes, except_resets), "{retry_on}");
        }
    }
}
