// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;
use prost::Message as _;

use super::*;

fn check_regex(pattern: &str) -> Result<(), String> {
    regex::Regex::new(pattern)
        .map(drop)
        .map_err(|error| error.to_string())
}

fn parse(text: &str) -> Result<wire::Expression, String> {
    super::parse(text, check_regex)
}

#[test]
fn supported_expressions_are_parsed() {
    let check = |text: &str, expected: &str| {
        let expr = parse(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(describe(&expr), expected, "{text}");
    };
    check("response.code >= 400", "AT_LEAST(RESPONSE_CODE, 400)");
    check(
        "response.code>=500 || request.method != 'GET' && !connection.mtls",
        "OR(AT_LEAST(RESPONSE_CODE, 500), AND(UNEQUAL(REQUEST_METHOD, \"GET\"), NOT(CONNECTION_MTLS)))",
    );
    check(
        "!(request.path.startsWith(\"/healthz\"))",
        "NOT(STARTS_WITH(REQUEST_PATH, \"/healthz\"))",
    );
    check(
        "request.headers['X-User'] == \"a\\\"b\" && request.headers[\"x\"].matches('^a+$')",
        "AND(EQUAL(ANY_REQUEST_HEADER[x-user], \"a\\\"b\"), MATCHES(ANY_REQUEST_HEADER[x], \"^a+$\"))",
    );
    check(
        "has(request.headers.cookie)",
        "HAS(ANY_REQUEST_HEADER[cookie])",
    );
    check(
        "'cookie' in request.headers",
        "HAS(ANY_REQUEST_HEADER[cookie])",
    );
    check(
        "request.host.contains('shop')",
        "CONTAINS(REQUEST_AUTHORITY, \"shop\")",
    );
    check(
        "response.code in [200, 201]",
        "ONE_OF(RESPONSE_CODE, 200, 201)",
    );
    check("'x-a' in response.headers", "HAS(ANY_RESPONSE_HEADER[x-a])");
    check("string(destination.port)", "TO_TEXT(ASKED_PORT)");
    check(
        "filter_state['wasm.Tier'] == 'a'",
        "EQUAL(filter_state/wasm.Tier, \"a\")",
    );
    check("'wasm.a' in filter_state", "HAS(filter_state/wasm.a)");
    check(
        "'a' in node.metadata.LABELS",
        "IS_IN(\"a\", xds/node/metadata/LABELS)",
    );
    check(
        "request.duration > duration('1.5ms')",
        "GREATER(request/duration, 1500000)",
    );
    check("request.total_size", "request/total_size");
    check(" true ", "true");
    check("1.5 < request.size", "LESS(1.5, REQUEST_SIZE)");
}

#[test]
fn unsupported_expressions_are_reported_with_their_position() {
    let check = |text: &str, expected: &str| {
        let error = parse(text).expect_err(text);
        assert!(error.contains(expected), "{text}: {error}");
    };
    check("", "at character 1: unexpected \"\"");
    check("response.code + 1 > 2", "unexpected \"+ 1 > 2\"");
    check("xds.cluster == 'a'", "\"xds.cluster\" is not known");
    check("request.headers == 'a'", "needs a name in brackets");
    check("(true", "\")\" is expected");
    check("request.path == 'a", "unterminated string");
    check("request.path.matches('(')", "at character");
    check("request.path.size() > 1", "is not known");
    check("response.code in 5", "after \"in\"");
    check(&"(".repeat(40), "is nested deeper than 10");
    check(&"a".repeat(5000), "is longer than 4096");
    check("response.code = 5", "unexpected \"= 5\"");
    check("response.code == '5'", "expected a number, found a string");
    check("!request.path", "expected a boolean, found a string");
    check(
        "response.code in [1, '2']",
        "expected a number, found a string",
    );
    let not_a_filter = filter("response.code", check_regex).expect_err("a number");
    assert_eq!(not_a_filter, "evaluates to a number, not a boolean");
}

#[test]
fn a_waypoint_can_decode_the_most_deeply_nested_expression() {
    let mut text = "request.path == 'a'".to_owned();
    for _ in 1..MAX_DEPTH {
        text = format!("string({text} && true || false) == 'a'");
    }
    assert!(parse(&format!("!({text})")).is_err());
    let change = wire::MetricOverride {
        tags: [("t".to_owned(), parse(&text).expect("deep"))].into(),
        ..wire::MetricOverride::default()
    };
    let service = wire::Service {
        telemetry: Some(wire::Telemetry {
            metrics: vec![change],
            ..wire::Telemetry::default()
        }),
        ..wire::Service::default()
    };
    assert_eq!(
        wire::Service::decode(&*service.encode_to_vec()),
        Ok(service)
    );
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in any::<String>()) {
        let _ = parse(&text);
    }

    #[test]
    fn arbitrary_token_sequences_never_panic(tokens in prop::collection::vec(prop::sample::select(vec![
        "request.path", ".matches", "(", ")", "'a'", "!", "&&", "||", "==", "in", "[", "]", "1", "has", "é", ".", "request.headers",
    ]), 0..20)) {
        let _ = parse(&tokens.join(" "));
        let _ = parse(&tokens.concat());
    }
}
