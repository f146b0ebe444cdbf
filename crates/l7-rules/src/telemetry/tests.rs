// SPDX-License-Identifier: Apache-2.0

use std::time::{Duration, UNIX_EPOCH};

use proptest::prelude::*;
use proto::waypoint::expression::Kind;
use proto::waypoint::{Known, Operation};

use super::*;
use crate::attributes::{Connection, Peer, Progress, Properties, Upstream};

/// What the attributes of a request borrow.
struct Facts {
    connection: Connection,
    progress: Progress,
    properties: Properties,
    request: HeaderMap,
    response: HeaderMap,
}

fn facts() -> Facts {
    let header =
        |name: &'static str, value: &str| (HeaderName::from_static(name), value.parse().unwrap());
    let claims = serde_json::json!({"sub": "ada", "groups": ["admins"], "team": "admins-2"});
    Facts {
        connection: Connection {
            node: Arc::default(),
            id: 1,
            source: "10.0.0.1:1234".parse().unwrap(),
            destination: "10.96.0.1:80".parse().unwrap(),
            peer: Peer {
                identity: "spiffe://td/ns/shop/sa/client".parse().ok(),
                workload: "client".into(),
                ..Peer::default()
            },
            local_identity: "spiffe://td/ns/shop/sa/waypoint".parse().unwrap(),
            server_name: None,
            listener: None,
            tls: None,
        },
        progress: Progress {
            claims: claims.as_object().cloned().map(Arc::new),
            upstream: Some(Upstream {
                address: "10.0.0.2:80".parse().unwrap(),
                peer: Peer::default(),
                locality: Arc::default(),
                attempts: 1,
                started_at: std::time::Instant::now(),
                connect_time: None,
                socket: None,
            }),
            ..Progress::default()
        },
        properties: vec![("tier".into(), b"gold\nline"[..].into())],
        request: HeaderMap::from_iter([header("x-user", "ann"), header("user-agent", "curl/8")]),
        response: HeaderMap::from_iter([header("server", "mine")]),
    }
}

fn attrs(facts: &Facts) -> Stream<'_> {
    Stream {
        properties: Some(&facts.properties),
        started: UNIX_EPOCH + Duration::from_millis(951_827_696_789),
        duration: Some(Duration::from_micros(12_345)),
        scheme: Some("http"),
        method: Some("GET"),
        path: Some("/cart/1?x=y"),
        authority: Some("app.shop"),
        version: Some(http::Version::HTTP_11),
        request_headers: Some(&facts.request),
        response_headers: Some(&facts.response),
        request_id: Some("id-1"),
        user_agent: Some("curl/8"),
        bytes_received: 5,
        bytes_sent: 70,
        status: Some(503),
        flags: "UF",
        error: Some("cannot connect"),
        service: Some("app.shop.svc.cluster.local"),
        rule: Some("HTTPRoute shop/r rule #0"),
        ..Stream::new(&facts.connection, &facts.progress)
    }
}

#[test]
fn a_format_reads_any_attribute() {
    let claims = "metadata.filter_metadata['envoy.filters.http.jwt_authn'].payload";
    for (format, line) in [
        (
            "%FILTER_STATE(wasm.tier:PLAIN)% %FILTER_STATE(wasm.other)%",
            "gold line -",
        ),
        ("%FILTER_STATE(downstream_peer:FIELD:workload)%", "client"),
        (
            "%DYNAMIC_METADATA(envoy.filters.http.jwt_authn:payload:groups)%",
            r#"["admins"]"#,
        ),
        (
            "%DOWNSTREAM_LOCAL_ADDRESS% %REQUESTED_SERVER_NAME%",
            "10.96.0.1:80 -",
        ),
        (
            "%CEL(request.duration > duration('12ms'))% %CEL(request.total_size)%",
            "true 30",
        ),
        (
            &format!("%CEL('admins' in {claims}.groups)% %CEL('admins' in {claims}.team)%"),
            "true -",
        ),
    ] {
        assert_eq!(
            LogFormat::text(format).render(&attrs(&facts())),
            line,
            "{format}"
        );
    }
}

#[test]
fn a_client_without_a_certificate_has_no_mutual_tls() {
    let mut facts = facts();
    facts.connection.peer.identity = None;
    assert!(
        Expression::parse("!connection.mtls")
            .unwrap()
            .is_true(&attrs(&facts))
    );
}

fn kind(kind: Kind) -> wire::Expression {
    wire::Expression { kind: Some(kind) }
}

fn operand(attribute: Known, key: &str) -> wire::Expression {
    kind(Kind::Operand(wire::Operand {
        known: attribute.into(),
        key: key.into(),
        path: Vec::new(),
    }))
}

fn call(operation: Operation, arguments: impl Into<Vec<wire::Expression>>) -> wire::Expression {
    kind(Kind::Call(wire::Call {
        operation: operation.into(),
        arguments: arguments.into(),
    }))
}

fn text(text: &str) -> wire::Expression {
    kind(Kind::Text(text.into()))
}

fn number(number: f64) -> wire::Expression {
    kind(Kind::Number(number))
}

#[test]
fn filters_are_evaluated_and_errors_do_not_match() {
    use Operation as Op;
    let facts = facts();
    let check = |wire: &wire::Expression, expected: bool| {
        let compiled = Expression::compile(wire).unwrap();
        assert_eq!(compiled.is_true(&attrs(&facts)), expected, "{wire:?}");
    };
    let code = || operand(Known::ResponseCode, "");
    let path = || operand(Known::RequestPath, "");
    let missing = || operand(Known::AnyRequestHeader, "x-none");
    check(&call(Op::AtLeast, [code(), number(500.0)]), true);
    check(&call(Op::Less, [code(), number(500.0)]), false);
    check(&call(Op::StartsWith, [path(), text("/cart")]), true);
    check(&call(Op::Matches, [path(), text("art/[0-9]")]), true);
    check(&call(Op::Matches, [path(), text("^art")]), false);
    check(&call(Op::OneOf, [code(), number(1.0), number(503.0)]), true);
    check(
        &call(
            Op::Equal,
            [operand(Known::AnyRequestHeader, "x-user"), text("ann")],
        ),
        true,
    );
    check(
        &call(
            Op::Equal,
            [operand(Known::RequestUrlPath, ""), text("/cart/1")],
        ),
        true,
    );
    check(&call(Op::Has, [missing()]), false);
    check(&call(Op::Not, [call(Op::Has, [missing()])]), true);
    // A missing header is neither equal nor unequal.
    check(&call(Op::Equal, [missing(), text("a")]), false);
    check(&call(Op::Unequal, [missing(), text("a")]), false);
    check(&call(Op::Equal, [code(), text("503")]), false);
    let erroring = || call(Op::Equal, [missing(), text("a")]);
    let (yes, no) = (|| kind(Kind::Truth(true)), || kind(Kind::Truth(false)));
    check(&call(Op::Or, [erroring(), yes()]), true);
    check(&call(Op::Or, [erroring(), no()]), false);
    check(&call(Op::Not, [call(Op::And, [erroring(), no()])]), true);
    check(&call(Op::Not, [erroring()]), false);
    check(&operand(Known::ConnectionMtls, ""), true);
    check(
        &call(
            Op::Equal,
            [operand(Known::AnyResponseHeader, "server"), text("mine")],
        ),
        true,
    );
    check(
        &call(Op::Equal, [call(Op::ToText, [code()]), text("503")]),
        true,
    );
    check(
        &call(Op::Equal, [operand(Known::RequestQuery, ""), text("x=y")]),
        true,
    );
    check(&code(), false);
}

#[test]
fn malformed_expressions_are_rejected() {
    let check = |wire: wire::Expression, expected: &str| {
        let error = Expression::compile(&wire).unwrap_err();
        assert!(error.contains(expected), "{error}");
    };
    check(wire::Expression::default(), "unknown kind");
    check(operand(Known::Nothing, ""), "unknown attribute");
    check(
        operand(Known::AnyRequestHeader, "a b"),
        "not a valid header name",
    );
    check(call(Operation::NoneOfThese, []), "unknown operation 0");
    check(
        call(Operation::Equal, [number(1.0)]),
        "EQUAL does not take 1 arguments",
    );
    check(call(Operation::Matches, [number(1.0), text("(")]), "");
    let deep = (0..80).fold(number(1.0), |inner, _| call(Operation::Not, [inner]));
    check(deep, "nested deeper than 64");
}

#[test]
fn text_format_matches_envoy() {
    let facts = facts();
    let check = |format: &str, line: &str| {
        let format = LogFormat::text(format);
        assert_eq!(format.render(&attrs(&facts)), line);
    };
    check(
        "[%START_TIME%] \"%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%\" %RESPONSE_CODE% %RESPONSE_FLAGS%",
        "[2000-02-29T12:34:56.789Z] \"GET /cart/1?x=y HTTP/1.1\" 503 UF",
    );
    check(
        "%RESPONSE_CODE_DETAILS% %CONNECTION_TERMINATION_DETAILS% \"%UPSTREAM_TRANSPORT_FAILURE_REASON%\" %BYTES_RECEIVED% %BYTES_SENT% %DURATION%",
        "cannot_connect - \"cannot connect\" 5 70 12",
    );
    check(
        "%REQ(USER-AGENT)% %REQ(X-REQUEST-ID)% %REQ(:AUTHORITY)% %REQ(X-FORWARDED-FOR)% %RESP(SERVER)% %RESP(X-OTHER)%",
        "curl/8 id-1 app.shop - mine -",
    );
    check(
        "%UPSTREAM_HOST% %UPSTREAM_CLUSTER_RAW% %DOWNSTREAM_REMOTE_ADDRESS% %DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT% %ROUTE_NAME% %REQ(X-USER):2% 100%%",
        "10.0.0.2:80 app.shop.svc.cluster.local 10.0.0.1:1234 10.0.0.1 HTTPRoute shop/r rule #0 an 100%",
    );
}

#[test]
fn json_format_keeps_numbers_and_uses_null_for_missing_values() {
    let fields = [
        ("code", "%RESPONSE_CODE%"),
        (
            "who",
            "%REQ(X-USER)% from %DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
        ),
        ("local", "%UPSTREAM_LOCAL_ADDRESS%"),
        ("fixed", "a\"b"),
    ];
    let fields = fields.map(|(key, text)| (key.to_owned(), text.to_owned()));
    let line = LogFormat::json(&fields.into()).render(&attrs(&facts()));
    assert_eq!(
        line,
        r#"{"code":503,"fixed":"a\"b","local":null,"who":"ann from 10.0.0.1"}"#
    );
}

#[test]
fn an_unsupported_variable_has_no_value() {
    let line = LogFormat::text("%NOPE% %RESPONSE_CODE%").render(&attrs(&facts()));
    assert_eq!(line, "- 503");
}

#[test]
fn start_time_takes_a_format() {
    let format = "%START_TIME(%s.%6f|%a, %d %b %Y %T %Z|%FT%H:%M:%E3S%Ez)%";
    assert_eq!(
        LogFormat::text(format).render(&attrs(&facts())),
        "951827696.789000|Tue, 29 Feb 2000 12:34:56 UTC|2000-02-29T12:34:56.789+00:00"
    );
}

#[test]
fn the_remote_address_is_the_one_that_trusted_proxies_report() {
    let facts = facts();
    let attrs = Stream {
        forwarded_client: Some([192, 0, 2, 7].into()),
        ..attrs(&facts)
    };
    let format = LogFormat::text("%DOWNSTREAM_REMOTE_ADDRESS% %DOWNSTREAM_DIRECT_REMOTE_ADDRESS%");
    assert_eq!(format.render(&attrs), "192.0.2.7:0 10.0.0.1:1234");
}

#[test]
fn an_invalid_filter_is_ignored() {
    let wire = wire::Telemetry {
        access_logs: Some(wire::AccessLogs {
            each: vec![wire::AccessLog {
                filter: Some(wire::Expression::default()),
                format: Some(access_log::Format::Text("%RESPONSE_CODE%".into())),
                ..wire::AccessLog::default()
            }],
        }),
        ..wire::Telemetry::default()
    };
    let (telemetry, problems) = Telemetry::compile(&wire);
    assert_eq!(problems.len(), 1, "{problems:?}");
    assert_eq!(
        telemetry.log_entries(&attrs(&facts())),
        [LogEntry::Line("503".into())]
    );
}

#[test]
fn unset_access_logs_use_the_default_and_an_empty_list_disables_them() {
    let facts = facts();
    assert_eq!(
        Telemetry::default().log_entries(&attrs(&facts)),
        [LogEntry::Builtin]
    );
    let wire = wire::Telemetry {
        access_logs: Some(wire::AccessLogs::default()),
        ..wire::Telemetry::default()
    };
    assert_eq!(Telemetry::compile(&wire).0.log_entries(&attrs(&facts)), []);
}

#[test]
fn tcp_connection_is_logged_without_http_attributes() {
    let facts = facts();
    let attrs = Stream {
        method: None,
        path: None,
        authority: None,
        version: None,
        status: None,
        user_agent: None,
        request_id: None,
        ..attrs(&facts)
    };
    let line =
        LogFormat::text("%REQ(:METHOD)% %REQ(:PATH)% %PROTOCOL% %RESPONSE_CODE% %BYTES_SENT%");
    assert_eq!(line.render(&attrs), "- - - 0 70");
    let code = call(
        Operation::Less,
        [operand(Known::ResponseCode, ""), number(500.0)],
    );
    assert!(!Expression::compile(&code).unwrap().is_true(&attrs));
    let is_80 = call(
        Operation::Equal,
        [operand(Known::AskedPort, ""), number(80.0)],
    );
    assert!(Expression::compile(&is_80).unwrap().is_true(&attrs));
}

#[test]
fn otlp_access_log_has_custom_attributes() {
    let log = |port| wire::AccessLog {
        format: Some(access_log::Format::Text("%RESPONSE_CODE%".into())),
        collector: Some(wire::Collector {
            hostname: "otel.obs".into(),
            port,
            ..wire::Collector::default()
        }),
        attributes: [("who".to_owned(), "%REQ(X-USER)%".to_owned())].into(),
        ..wire::AccessLog::default()
    };
    let wire = |port| wire::Telemetry {
        access_logs: Some(wire::AccessLogs {
            each: vec![log(port)],
        }),
        ..wire::Telemetry::default()
    };
    let (telemetry, problems) = Telemetry::compile(&wire(4317));
    assert_eq!(problems, [""; 0]);
    let facts = facts();
    let [LogEntry::Export(collector, content)] = &telemetry.log_entries(&attrs(&facts))[..] else {
        panic!("{telemetry:?}");
    };
    assert_eq!(collector.to_string(), "otel.obs:4317");
    assert_eq!(content.body, "503");
    assert_eq!(content.attributes, [("who".to_owned(), "ann".to_owned())]);
    // An invalid collector is reported, and the default access log is used.
    let (telemetry, problems) = Telemetry::compile(&wire(0));
    assert_eq!(problems, ["access log: invalid collector port 0"]);
    assert_eq!(telemetry.log_entries(&attrs(&facts)), [LogEntry::Builtin]);
}

#[test]
fn overrides_disable_metrics_and_remove_or_set_tags() {
    let metric_override = |metric: &str, disabled, removed: &[&str], tags: &[(&str, Known)]| {
        let tag =
            |(tag, attribute): &(&str, Known)| ((*tag).to_owned(), operand(*attribute, "x-user"));
        wire::MetricOverride {
            metric: metric.into(),
            disabled,
            removed_tags: removed.iter().map(|tag| (*tag).to_owned()).collect(),
            tags: tags.iter().map(tag).collect(),
        }
    };
    let compile = |overrides: &[wire::MetricOverride]| {
        let mut needed = Default::default();
        let overrides = MetricOverrides::compile(overrides, &mut needed, &mut Vec::new());
        (overrides.map(Arc::new), needed)
    };
    assert!(compile(&[]).0.is_none());
    let (overrides, needed) = compile(&[
        metric_override(
            "",
            Some(true),
            &["source_app"],
            &[("code", Known::ResponseCode)],
        ),
        metric_override(
            "istio_requests_total",
            Some(false),
            &["reporter"],
            &[
                ("who", Known::AnyRequestHeader),
                ("status", Known::ResponseGrpcStatus),
            ],
        ),
    ]);
    assert_eq!(needed[0], [HeaderName::from_static("x-user")]);
    let facts = facts();
    let evaluated =
        overrides.map(|overrides| EvaluatedOverrides::evaluate(&overrides, &attrs(&facts)));
    let labels = [("reporter", "waypoint"), ("source_app", "a"), ("code", "1")];
    let labels_of = |evaluated: Option<&EvaluatedOverrides>, metric: &str| {
        let render = |labels: &[(&str, &str)]| {
            let pairs = labels.iter().map(|(name, value)| format!("{name}={value}"));
            pairs.collect::<Vec<_>>().join(" ")
        };
        MetricOverrides::apply(evaluated, metric, &labels, render)
    };
    assert_eq!(
        labels_of(evaluated.as_ref(), "istio_requests_total").as_deref(),
        Some("code=503 status=unknown who=ann")
    );
    assert_eq!(labels_of(evaluated.as_ref(), "istio_request_bytes"), None);
    assert_eq!(
        labels_of(None, "istio_request_bytes").as_deref(),
        Some("reporter=waypoint source_app=a code=1")
    );
}

#[test]
fn the_tag_values_of_one_request_have_a_total_limit() {
    let value = wire::Expression {
        kind: Some(Kind::Text("x".repeat(256))),
    };
    let entry = wire::MetricOverride {
        tags: (0..100).map(|n| (format!("t{n}"), value.clone())).collect(),
        ..wire::MetricOverride::default()
    };
    let overrides = MetricOverrides::compile(&[entry], &mut Default::default(), &mut Vec::new());
    let evaluated = EvaluatedOverrides::evaluate(&Arc::new(overrides.unwrap()), &attrs(&facts()));

    let length = |labels: &[(&str, &str)]| labels.iter().map(|(_, value)| value.len()).sum();
    assert_eq!(
        MetricOverrides::apply(Some(&evaluated), "any", &[], length),
        Some(8_usize << 10)
    );
}

proptest! {
    #[test]
    fn arbitrary_formats_do_not_panic(format in "[%A-Z_():?a-z0-9é ]{0,40}") {
        let _ = LogFormat::text(&format).render(&attrs(&facts()));
    }
}
