// SPDX-License-Identifier: Apache-2.0
//! Fuzzes JWT authentication: rules, JWKS, and requests with tokens in headers, query parameters and cookies.
//!
//! Parts: 0 a rule; 1 a JWKS, for a rule that accepts any issuer; 2 the rule with the fixtures' JWKS; otherwise a
//! request ("METHOD target", then one header per line).

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use l7_rules::authz::jwt::{JwtRule, authenticate};
use prost::Message as _;

const KEYS: &str = include_str!("../../fixtures/jwks.json");
const MAX_RULES: usize = 8;
const NOW: i64 = 1_800_000_000;

pub(crate) fn run(data: &[u8]) {
    let mut rules: Vec<JwtRule> = Vec::new();
    for (kind, part) in crate::input::parts(data).take(32) {
        let text = String::from_utf8_lossy(part);
        let rule_with = |keys: &str| proto::waypoint::TokenRule {
            keys: keys.to_owned(),
            cookies: vec!["session".into()],
            headers: vec![proto::waypoint::TokenHeader {
                name: "authorization".into(),
                prefix: "Bearer ".into(),
            }],
            payload_header: "x-payload".into(),
            ..proto::waypoint::TokenRule::default()
        };
        let rule = match kind {
            0 => proto::waypoint::TokenRule::decode(part).ok(),
            1 => Some(rule_with(&text)),
            2 => Some(rule_with(KEYS)),
            _ => {
                check_request(&rules, &text);
                None
            }
        };
        let rule = rule.and_then(|rule| JwtRule::compile(&rule).ok());
        rules.extend(rule.filter(|_| rules.len() < MAX_RULES));
    }
}

fn check_request(rules: &[JwtRule], text: &str) {
    let mut lines = text.lines();
    let first = lines.next().unwrap_or_default();
    let (method, target) = first.split_once(' ').unwrap_or(("GET", first));
    let Ok(request) = http::Request::builder().method(method).uri(target).body(()) else {
        return;
    };
    let (mut head, ()) = request.into_parts();
    for line in lines.take(32) {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        if let (Ok(name), Ok(value)) = (
            name.parse::<HeaderName>(),
            HeaderValue::from_bytes(value.trim().as_bytes()),
        ) {
            head.headers.append(name, value);
        }
    }
    let outcome = evaluate(rules, head.clone());
    assert_eq!(
        outcome,
        evaluate(rules, head),
        "authentication is deterministic"
    );
    if rules.iter().all(JwtRule::is_keyless) {
        assert!(
            !matches!(outcome.0, Ok(Some(_))),
            "a token was accepted without any key"
        );
    }
}

type AuthnOutcome = (Result<Option<String>, String>, HeaderMap);

fn evaluate(rules: &[JwtRule], mut head: Parts) -> AuthnOutcome {
    let outcome = authenticate(rules.iter(), &mut head, NOW, |_| {});
    let claims = outcome.map(|accepted| accepted.map(|accepted| format!("{:?}", accepted.claims)));
    (claims.map_err(|error| error.to_string()), head.headers)
}
