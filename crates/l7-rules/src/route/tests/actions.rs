// SPDX-License-Identifier: Apache-2.0
//! Tests of a rule's filters, backend selection and session persistence.

use std::time::Duration;

use mesh::Endpoint;
use proto::waypoint::http_filter::Kind;
use proto::waypoint::{
    Cors, Header, HeaderModifier, Mirror, Retry, Rewrite, SessionPersistence, Timeouts,
};

use super::*;
use crate::traffic::retry::RetryPolicy;

fn header(name: &str, value: &str) -> Header {
    Header {
        name: name.into(),
        value: value.into(),
    }
}

fn set(name: &str, value: &str) -> HeaderModifier {
    HeaderModifier {
        set: vec![header(name, value)],
        ..HeaderModifier::default()
    }
}

fn table_of(rule: HttpRule) -> HttpTable {
    HttpTable::compile(&[route("r", [rule])])
}

#[track_caller]
fn forwarded<'t>(table: &'t HttpTable, input: &TestRequest) -> ForwardAction<'t> {
    match table.route(&input.request(), NOW, &mut rng()) {
        RouteAction::Forward(forward) => forward,
        other => panic!("{other:?}"),
    }
}

/// The rule's filters apply first, then those of the selected backend.
#[test]
fn filters_of_the_selected_backend_apply() {
    let mut rule = rule("/ -> v1*10 v2*10");
    rule.filters
        .push(filter(Kind::RequestHeaders(set("rule", "r"))));
    rule.filters.push(filter(Kind::Rewrite(Rewrite {
        hostname: "test.example.org".into(),
        path: None,
    })));
    for backend in &mut rule.backends {
        let Some(http_backend::Target::Destination(target)) = &backend.target else {
            unreachable!()
        };
        let edit = set("backend", &target.hostname);
        backend.filters.push(filter(Kind::RequestHeaders(edit)));
    }
    let table = table_of(rule);
    let input = TestRequest::new("/ rule:sent");
    let mut rng = rng();
    let mut seen = std::collections::BTreeSet::new();
    for _ in 0..100 {
        let RouteAction::Forward(forward) = table.route(&input.request(), NOW, &mut rng) else {
            panic!()
        };
        let mut headers = input.headers.clone();
        forward.edit_request(&mut headers);
        assert_eq!(headers["backend"], *forward.destination.hostname);
        assert_eq!(headers["rule"], "r");
        assert_eq!(forward.host().unwrap(), "test.example.org");
        seen.insert(forward.destination.hostname.clone());
    }
    assert_eq!(seen.len(), 2);
}

/// One rule edits both directions. On the response, the rule's filters run last.
#[test]
fn requests_and_responses_are_edited() {
    let mut rule = rule("/ -> v1");
    rule.filters
        .push(filter(Kind::RequestHeaders(set("to", "backend"))));
    rule.filters
        .push(filter(Kind::ResponseHeaders(set("by", "rule"))));
    rule.backends[0]
        .filters
        .push(filter(Kind::ResponseHeaders(HeaderModifier {
            set: vec![header("by", "backend"), header("also", "backend")],
            ..HeaderModifier::default()
        })));
    let table = table_of(rule);
    let forward = forwarded(&table, &TestRequest::new("/"));
    let mut request = HeaderMap::new();
    forward.edit_request(&mut request);
    assert_eq!(
        (&request["to"], request.len()),
        (&HeaderValue::from_static("backend"), 1)
    );
    let mut response = HeaderMap::new();
    forward.response_edits().apply(&mut response);
    assert_eq!(
        (&response["by"], &response["also"]),
        (
            &HeaderValue::from_static("rule"),
            &HeaderValue::from_static("backend")
        )
    );
    assert_eq!(response.len(), 2);
}

#[test]
fn mirrors_are_sampled_independently() {
    let mirror = |name: &str, numerator, denominator| {
        let destination = Some(destination(name, 80));
        filter(Kind::Mirror(Mirror {
            destination,
            numerator,
            denominator,
        }))
    };
    let mut rule = rule("/mirror -> v1");
    rule.filters = vec![
        mirror("v2", 100, 100),
        mirror("v3", 25, 50),
        filter(Kind::Mirror(Mirror::default())),
    ];
    rule.backends[0].filters.push(mirror("v4", 35, 100));
    let table = table_of(rule);
    let forward = forwarded(&table, &TestRequest::new("/mirror"));
    assert_eq!(&*forward.destination.hostname, "v1");
    let mut rng = rng();
    let mut counts = HashMap::<&str, u32>::default();
    for _ in 0..5000 {
        for mirrored in forward.mirrors(&mut rng) {
            *counts.entry(&mirrored.hostname).or_default() += 1;
        }
    }
    assert_eq!(counts["v2"], 5000);
    assert!((2300..2700).contains(&counts["v3"]), "{counts:?}");
    assert!((1600..1900).contains(&counts["v4"]), "{counts:?}");
    assert_eq!(counts.len(), 3);
}

#[test]
fn cors_preflights_are_handled_locally() {
    let cors = Cors {
        allow_origins: vec!["https://shop.example".into()],
        allow_methods: vec!["PUT".into()],
        ..Cors::default()
    };
    let mut on_rule = rule("/ -> invalid-gone");
    on_rule.filters.push(filter(Kind::Cors(cors.clone())));
    let mut on_backend = rule("/ -> v1");
    on_backend.backends[0]
        .filters
        .push(filter(Kind::Cors(cors)));
    const PREFLIGHT: &str = "OPTIONS / access-control-request-method:PUT";
    for table in [table_of(on_rule.clone()), table_of(on_backend.clone())] {
        assert_eq!(
            outcome(&table, &format!("{PREFLIGHT} origin:https://shop.example")),
            "204"
        );
        assert_eq!(
            outcome(&table, &format!("{PREFLIGHT} origin:https://evil.example")),
            "403"
        );
    }
    assert_eq!(
        outcome(&table_of(on_rule), "GET / origin:https://shop.example"),
        "500"
    );
    // A non-preflight request is forwarded; the response headers show whether the origin is allowed.
    let table = table_of(on_backend);
    for (origin, granted) in [
        ("https://shop.example", true),
        ("https://evil.example", false),
    ] {
        let forward = forwarded(&table, &TestRequest::new(&format!("GET / origin:{origin}")));
        let mut response = HeaderMap::new();
        forward.response_edits().apply(&mut response);
        assert_eq!(
            response.contains_key("access-control-allow-origin"),
            granted,
            "{origin}"
        );
    }
}

#[test]
fn action_includes_timeouts_and_retry_policy() {
    let second = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    let mut limited = rule("/ -> v1");
    limited.timeouts = Some(Timeouts {
        request: second(3),
        backend_request: second(0),
        ..Timeouts::default()
    });
    limited.retry = Some(Retry {
        attempts: 3,
        codes: vec![500],
        backoff: None,
        ..Retry::default()
    });
    let table = HttpTable::compile(&[route("r", [limited, rule("/plain -> v1")])]);
    let forward = forwarded(&table, &TestRequest::new("/"));
    assert_eq!(forward.timeouts.request, Some(Duration::from_secs(3)));
    assert_eq!(forward.timeouts.attempt, None);
    assert_eq!(forward.retry.attempts, 3);
    let plain = forwarded(&table, &TestRequest::new("/plain"));
    assert_eq!(*plain.retry, RetryPolicy::safe());
    assert_eq!(plain.timeouts.request, None);
}

#[test]
fn session_persistence_overrides_weights() {
    let mut rule = rule("/ -> v1*1 v2*1 invalid-it*1");
    rule.session_persistence = Some(SessionPersistence::default());
    let table = table_of(rule);
    let endpoint = Endpoint {
        workload: "pod-7".into(),
        port: 8080,
    };
    let mut rng = rng();
    for name in ["v1", "v2"] {
        let target = Destination::compile(&destination(name, 8080)).unwrap();
        let mut response = HeaderMap::new();
        let first = loop {
            if let RouteAction::Forward(forward) =
                table.route(&TestRequest::new("/").request(), NOW, &mut rng)
            {
                break forward;
            }
        };
        assert_eq!(first.pin, None);
        first
            .session
            .unwrap()
            .write(None, &target, &endpoint, NOW, &mut response);
        let cookie = response["set-cookie"]
            .to_str()
            .unwrap()
            .split(';')
            .next()
            .unwrap();
        let mut input = TestRequest::new("/");
        input.headers.insert("cookie", cookie.parse().unwrap());
        for _ in 0..20 {
            let RouteAction::Forward(again) = table.route(&input.request(), NOW, &mut rng) else {
                panic!()
            };
            assert_eq!(&*again.destination.hostname, name);
            assert!(again.pin.unwrap().matches_endpoint(&endpoint));
        }
    }
    // The pinned backend is gone, so a backend is picked by weight, without a pin.
    let gone = Destination::compile(&destination("v3", 8080)).unwrap();
    let mut response = HeaderMap::new();
    let session = forwarded(&table, &TestRequest::new("/")).session.unwrap();
    session.write(None, &gone, &endpoint, NOW, &mut response);
    let mut input = TestRequest::new("/");
    let cookie = response["set-cookie"]
        .to_str()
        .unwrap()
        .split(';')
        .next()
        .unwrap();
    input.headers.insert("cookie", cookie.parse().unwrap());
    assert_eq!(forwarded(&table, &input).pin, None);
}
