// SPDX-License-Identifier: Apache-2.0
//! Per-route rate limiting. Parses the annotation `culvert.io/rate-limit`, because no standard API has such a field.
//!
//! ```text
//! 100/1m                          100 requests a minute for all clients together, with a burst of 100
//! 10/1s; burst=30                 a burst of 30
//! 10/1s; by=identity              per client mTLS identity
//! 10/1s; by=header:x-api-key      per value of the header
//! 100/1m; server=shared           for all replicas together, counted by that extension provider
//! ```
//!
//! All rules of the route share the limit. Without a server, each proxy process counts separately. An invalid annotation makes all
//! rules of the route return an error, so that a typo does not remove the limit.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use proto::waypoint as wire;
use proto::waypoint::rate_limit::By;

use super::{Route, RouteError, RouteErrors, Rules, values};
use crate::object::{Problem, annotation};
use crate::status::summarize;
use crate::wellknown;

/// The largest request count and burst that the waypoint accepts.
const MAX_COUNT: u32 = 1_000_000;
const MAX_REASON_CHARS: usize = 256;
const MAX_PERIOD: std::time::Duration = std::time::Duration::from_secs(24 * 60 * 60);

/// Adds the limit from the annotation to the route.
pub(crate) fn apply(mut route: Route, metadata: &ObjectMeta) -> Route {
    let limit = match annotation(metadata, wellknown::RATE_LIMIT) {
        Some(text) => parse(text),
        None => {
            // Without the prefix, the name is too common to be taken for a mistake.
            let mut misspelt = kinds::restriction::in_metadata(metadata, wellknown::RATE_LIMIT);
            let Some((key, _)) = misspelt.find(|(key, _)| key.contains('/')) else {
                return route;
            };
            Err(format!("is misspelt or misplaced as {key}"))
        }
    };
    match limit {
        Ok(limit) => route.rate_limit = Some(limit),
        Err(message) => {
            let mut errors = RouteErrors::default();
            errors.add(field(), message);
            route.invalidate(&errors.0);
            route.errors.extend(errors.0);
        }
    }
    route
}

fn field() -> String {
    format!("metadata.annotations[{}]", wellknown::RATE_LIMIT)
}

pub(crate) fn server_problem(name: &str, reason: &str) -> Problem {
    Problem::new(field(), format!("the server {name:?} {reason}"))
}

impl Route {
    pub(crate) fn rate_limit_server(&self) -> Option<&str> {
        let name = &self.rate_limit.as_ref()?.server;
        (!name.is_empty()).then_some(name)
    }

    /// Makes all its HTTP rules return an error.
    fn invalidate(&mut self, errors: &[RouteError]) {
        let (rules, vs_rules) = match &mut self.rules {
            Rules::Http(rules) => (rules.as_mut_slice(), &mut [][..]),
            Rules::VirtualService(rules) => (&mut [][..], rules.http.as_mut_slice()),
            Rules::Tls { .. } | Rules::Tcp(_) => return,
        };

        // The errors quote the annotation, which has no limit, and each rule gets a copy.
        let reason: String = summarize(errors).chars().take(MAX_REASON_CHARS).collect();
        for rule in rules
            .iter_mut()
            .chain(vs_rules.iter_mut().map(|entry| &mut entry.rule))
        {
            rule.message.invalid.clone_from(&reason);
            rule.invalid = true;
        }
    }
}

fn parse(text: &str) -> Result<wire::RateLimit, String> {
    let mut parts = text.split(';').map(str::trim);
    let rate = parts.next().unwrap_or_default();
    let invalid = || format!("{rate:?} is not a rate such as 100/1m");
    let (requests, per) = rate.split_once('/').ok_or_else(invalid)?;
    let period = values::gateway_duration(per.trim())?;
    if period.is_zero() || period > MAX_PERIOD {
        return Err(format!("the period of {rate:?} is not from 1ms to 24h"));
    }
    let mut limit = wire::RateLimit {
        requests: parse_count(requests.trim())?,
        per: Some(values::proto_duration(period)),
        ..wire::RateLimit::default()
    };
    for part in parts {
        match part
            .split_once('=')
            .map(|(key, value)| (key.trim(), value.trim()))
        {
            Some(("burst", burst)) if limit.burst == 0 => limit.burst = parse_count(burst)?,
            Some(("by", by)) if limit.by.is_none() => limit.by = Some(parse_key(by)?),
            Some(("server", name)) if limit.server.is_empty() => {
                limit.server = parse_server(name, period)?
            }
            Some(("burst" | "by" | "server", _)) => return Err(format!("{part:?} is duplicated")),
            _ => {
                return Err(format!(
                    "{part:?} is neither burst=N nor by=identity nor by=header:NAME nor server=NAME"
                ));
            }
        }
    }
    Ok(limit)
}

fn parse_server(name: &str, period: std::time::Duration) -> Result<String, String> {
    if !values::is_token(name) {
        return Err(format!("{name:?} is not the name of an extension provider"));
    }
    if !matches!(period.as_millis(), 1000 | 60_000 | 3_600_000 | 86_400_000) {
        return Err("with a server, the period must be 1s, 1m, 1h or 24h".to_owned());
    }
    Ok(name.to_owned())
}

fn parse_count(text: &str) -> Result<u32, String> {
    let count = text
        .parse()
        .ok()
        .filter(|count| (1..=MAX_COUNT).contains(count));
    count.ok_or_else(|| format!("{text:?} is not a number from 1 to {MAX_COUNT}"))
}

fn parse_key(text: &str) -> Result<By, String> {
    match text.strip_prefix("header:") {
        None if text == "identity" => Ok(By::Identity(())),
        Some(name) if values::is_token(name) => Ok(By::Header(name.to_ascii_lowercase())),
        _ => Err(format!(
            "by={text} is neither by=identity nor by=header:NAME"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_has_a_rate_a_burst_and_a_key() {
        let check = |text: &str, requests, seconds, burst, by| {
            let limit = wire::RateLimit {
                requests,
                per: Some(prost_types::Duration { seconds, nanos: 0 }),
                burst,
                by,
                server: String::new(),
            };
            assert_eq!(parse(text), Ok(limit), "{text}");
        };
        check("100/1m", 100, 60, 0, None);
        check(" 1 / 24h ", 1, 86_400, 0, None);
        check(
            "10/1s; burst=30; by=identity",
            10,
            1,
            30,
            Some(By::Identity(())),
        );
        check(
            "10/1s;by=header:X-Key;burst=1",
            10,
            1,
            1,
            Some(By::Header("x-key".into())),
        );
    }

    #[test]
    fn a_misspelt_annotation_invalidates_its_route() {
        let route = serde_json::json!({
            "metadata": {"name": "a", "namespace": "shop", "annotations": {"culvert.io/ratelimit": "1/1s"}},
            "spec": {"rules": [{}]},
        });
        let route: kinds::HTTPRoute = serde_json::from_value(route).unwrap();
        let errors = crate::input::gateway_api::routes::http(&route).errors;
        assert!(format!("{errors:?}").contains("misspelt"), "{errors:?}");
    }

    #[test]
    fn an_invalid_limit_is_reported_with_its_cause() {
        let check = |text: &str, message: &str| {
            let error = parse(text).expect_err(text);
            assert!(error.contains(message), "{text:?}: {error}");
        };
        check("", "is not a rate such as 100/1m");
        check("100", "is not a rate such as 100/1m");
        check("0/1s", "\"0\" is not a number from 1 to 1000000");
        check("-1/1s", "\"-1\" is not a number");
        check("1000001/1s", "is not a number");
        check("1/0s", "not from 1ms to 24h");
        check("1/25h", "not from 1ms to 24h");
        check("1/s", "is not a duration");
        check("1/1s; burst=0", "\"0\" is not a number");
        check("1/1s; burst=2; burst=3", "is duplicated");
        check("1/1s; by=ip", "by=ip is neither");
        check("1/1s; by=header:a b", "is neither");
        check("1/10s; server=a", "the period must be 1s, 1m, 1h or 24h");
        check("1/1s; server=", "is not the name of an extension provider");
        check("1/1s;", "\"\" is neither burst=N");
    }
}
