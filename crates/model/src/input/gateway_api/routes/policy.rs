// SPDX-License-Identifier: Apache-2.0
//! Parses the timeouts, retry policy and session persistence of a Gateway API rule.

use std::time::Duration;

use kinds::{CookieLifetime, SessionType};
use proto::waypoint as wire;
use proto::waypoint::session_persistence::Carrier;

use crate::input::route::{RouteErrors, values};

/// The number of retries if a retry policy does not specify one.
const DEFAULT_ATTEMPTS: u32 = 2;
/// Higher values are capped, because they are effectively unbounded.
const MAX_ATTEMPTS: u32 = 100;
const MAX_SESSION_NAME: usize = 128;
const MAX_COOKIE_PATH: usize = 1024;

/// Parses the timeouts of the rule at `at`. A value of 0 disables a timeout.
pub(crate) fn timeouts(
    spec: Option<&kinds::RouteTimeouts>,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<wire::Timeouts> {
    let spec = spec?;
    let at = format!("{at}.timeouts");
    let request = parse_duration(spec.request.as_deref(), &at, "request", errors);
    let backend = parse_duration(
        spec.backend_request.as_deref(),
        &at,
        "backendRequest",
        errors,
    );
    if let (Some(request), Some(backend)) = (request, backend)
        && backend > request
    {
        let message = "is longer than the timeout of the whole request";
        errors.add(format!("{at}.backendRequest"), message);
    }
    (request.is_some() || backend.is_some()).then(|| wire::Timeouts {
        request: request.map(values::proto_duration),
        backend_request: backend.map(values::proto_duration),
        ..wire::Timeouts::default()
    })
}

/// Parses a duration. Returns None if it is unset, 0 or invalid.
fn parse_duration(
    text: Option<&str>,
    at: &str,
    field: &str,
    errors: &mut RouteErrors,
) -> Option<Duration> {
    match values::gateway_duration(text?) {
        Ok(duration) => Some(duration).filter(|duration| !duration.is_zero()),
        Err(message) => {
            errors.add(format!("{at}.{field}"), message);
            None
        }
    }
}

/// Parses the retry policy of the rule at `at`.
pub(crate) fn retry(
    spec: Option<&kinds::RouteRetry>,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<wire::Retry> {
    let spec = spec?;
    let at = format!("{at}.retry");
    let attempts = match spec.attempts {
        None => DEFAULT_ATTEMPTS,
        Some(value) => match u32::try_from(value) {
            Ok(attempts) => attempts.min(MAX_ATTEMPTS),
            Err(_) => {
                errors.add(
                    format!("{at}.attempts"),
                    format!("{value} is not a number of retries"),
                );
                0
            }
        },
    };
    let mut codes = Vec::new();
    for (position, value) in spec.codes.iter().enumerate() {
        match u32::try_from(*value) {
            Ok(code @ 400..=599) => {
                if !codes.contains(&code) {
                    codes.push(code);
                }
            }
            _ => {
                let message = format!("{value} is not a status from 400 to 599");
                errors.add(format!("{at}.codes[{position}]"), message);
            }
        }
    }
    let backoff = parse_duration(spec.backoff.as_deref(), &at, "backoff", errors);
    Some(wire::Retry {
        attempts,
        codes,
        backoff: backoff.map(values::proto_duration),
        ..wire::Retry::default()
    })
}

/// Parses the session persistence of the rule at `at`.
pub(crate) fn session(
    spec: Option<&kinds::RouteSessionPersistence>,
    at: &str,
    errors: &mut RouteErrors,
) -> Option<wire::SessionPersistence> {
    let spec = spec?;
    let at = format!("{at}.sessionPersistence");
    let carrier = match &spec.session_type {
        None | Some(SessionType::Cookie) => Carrier::Cookie,
        Some(SessionType::Header) => Carrier::Header,
        Some(SessionType::Unknown(other)) => {
            errors.add(format!("{at}.type"), format!("type {other:?} is not known"));
            Carrier::Cookie
        }
    };
    let cookie = spec.cookie.clone().unwrap_or_default();
    let (name, field) = match (
        carrier,
        cookie.name,
        spec.header.clone().and_then(|header| header.name),
    ) {
        (Carrier::Cookie, Some(name), _) => (name, "cookie.name"),
        (Carrier::Header, _, Some(name)) => (name, "header.name"),
        _ => (spec.session_name.clone().unwrap_or_default(), "sessionName"),
    };
    let cookie_path = cookie.path.unwrap_or_default();
    let is_path = cookie_path.starts_with('/')
        && cookie_path.len() <= MAX_COOKIE_PATH
        && cookie_path
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b';');
    if !cookie_path.is_empty() && !is_path {
        errors.add(
            format!("{at}.cookie.path"),
            format!("{cookie_path:?} is not a cookie path"),
        );
    }
    if !name.is_empty() && (name.len() > MAX_SESSION_NAME || !values::is_token(&name)) {
        let message = format!("{name:?} is not a valid cookie or header name");
        errors.add(format!("{at}.{field}"), message);
    }
    if name.is_empty() && carrier == Carrier::Header {
        errors.add(
            format!("{at}.sessionName"),
            "is required: it is the header's name",
        );
    }
    let absolute = parse_duration(
        spec.absolute_timeout.as_deref(),
        &at,
        "absoluteTimeout",
        errors,
    );
    let idle = parse_duration(spec.idle_timeout.as_deref(), &at, "idleTimeout", errors);
    let (lifetime, field) = match (cookie.lifetime_type, &spec.cookie_config) {
        (None, Some(config)) => (config.lifetime_type.clone(), "cookieConfig"),
        (lifetime, _) => (lifetime, "cookie"),
    };
    match &lifetime {
        None | Some(CookieLifetime::Session) => {}
        Some(CookieLifetime::Permanent) if absolute.is_some() => {}
        Some(CookieLifetime::Permanent) => {
            let message = "is required for a permanent cookie";
            errors.add(format!("{at}.absoluteTimeout"), message);
        }
        Some(CookieLifetime::Unknown(other)) => {
            let field = format!("{at}.{field}.lifetimeType");
            errors.add(field, format!("{other:?} is not known"));
        }
    }
    Some(wire::SessionPersistence {
        name,
        carrier: carrier.into(),
        absolute_timeout: absolute.map(values::proto_duration),
        idle_timeout: idle.map(values::proto_duration),
        session_cookie: lifetime != Some(CookieLifetime::Permanent),
        cookie_path,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn errors_of(parse: impl FnOnce(&mut RouteErrors)) -> Vec<String> {
        let mut errors = RouteErrors::default();
        parse(&mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn zero_disables_a_timeout_and_backend_request_must_not_exceed_request() {
        let parse = |spec: Value| {
            let spec = serde_json::from_value(spec).expect("timeouts");
            let mut errors = RouteErrors::default();
            let parsed = timeouts(Some(&spec), "r", &mut errors);
            let seconds = |d: Option<prost_types::Duration>| d.map(|d| d.seconds);
            let parsed = parsed.map(|t| (seconds(t.request), seconds(t.backend_request)));
            (parsed, errors.0.len())
        };
        assert_eq!(
            parse(json!({"request": "2s", "backendRequest": "1s"})),
            (Some((Some(2), Some(1))), 0)
        );
        assert_eq!(
            parse(json!({"request": "0s", "backendRequest": "1s"})),
            (Some((None, Some(1))), 0)
        );
        assert_eq!(parse(json!({"request": "0s"})), (None, 0));
        assert_eq!(parse(json!({"request": "1s", "backendRequest": "2s"})).1, 1);
        assert_eq!(parse(json!({"request": "soon"})).1, 1);
    }

    #[test]
    fn retries_are_bounded() {
        let parse = |spec: Value, errors: &mut RouteErrors| {
            let spec = serde_json::from_value(spec).expect("a retry");
            retry(Some(&spec), "r", errors).expect("some")
        };
        let mut errors = RouteErrors::default();
        let policy = parse(
            json!({"codes": [503, 500, 503], "backoff": "100ms"}),
            &mut errors,
        );
        assert_eq!((policy.attempts, policy.codes), (2, vec![503, 500]));
        assert_eq!(
            parse(json!({"attempts": 100_000}), &mut errors).attempts,
            100
        );
        assert_eq!(parse(json!({"attempts": 0}), &mut errors).attempts, 0);
        assert!(errors.0.is_empty());
        let reported = errors_of(|errors| {
            parse(json!({"attempts": -1, "codes": [200, 600]}), errors);
        });
        assert_eq!(
            reported,
            [
                "r.retry.attempts: -1 is not a number of retries",
                "r.retry.codes[0]: 200 is not a status from 400 to 599",
                "r.retry.codes[1]: 600 is not a status from 400 to 599",
            ]
        );
    }

    #[test]
    fn a_header_session_needs_a_name_and_a_permanent_cookie_a_timeout() {
        let errors_for = |spec: Value| {
            let spec = serde_json::from_value(spec).expect("a session");
            errors_of(|errors| {
                session(Some(&spec), "r", errors);
            })
        };
        assert_eq!(errors_for(json!({})), [""; 0]);
        assert_eq!(
            errors_for(json!({"type": "Header", "sessionName": "x-session"})),
            [""; 0]
        );
        assert_eq!(
            errors_for(json!({"type": "Header"})),
            ["r.sessionPersistence.sessionName: is required: it is the header's name"]
        );
        assert_eq!(
            errors_for(json!({"cookieConfig": {"lifetimeType": "Permanent"}})),
            ["r.sessionPersistence.absoluteTimeout: is required for a permanent cookie"]
        );
        assert_eq!(
            errors_for(json!({"type": "Query", "sessionName": "a b"})).len(),
            2
        );
    }
}
