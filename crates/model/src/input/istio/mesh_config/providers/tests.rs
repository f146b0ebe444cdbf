// SPDX-License-Identifier: Apache-2.0

use serde_json::json;
use wire::authorizer::Protocol;
use wire::pattern::Kind;

use super::*;

fn parse_one(raw: Value) -> Provider {
    let mut parsed = parse(vec![raw], &mut Vec::new());
    assert_eq!(parsed.len(), 1);
    parsed.remove(0)
}

fn authorizer(raw: Value) -> wire::Authorizer {
    match parse_one(raw).kind.expect("usable") {
        ProviderKind::Authorizer(authorizer) => *authorizer,
        other => panic!("{other:?}"),
    }
}

#[test]
fn http_ext_authz_provider_is_parsed_with_all_fields() {
    let parsed = authorizer(json!({
        "name": "opa",
        "envoyExtAuthzHttp": {
            "service": "auth/opa.auth.svc.cluster.local",
            "port": 8000,
            "timeout": "1.5s",
            "pathPrefix": "/check",
            "failOpen": true,
            "statusOnError": "503",
            "clearRouteCache": true,
            "includeRequestHeadersInCheck": ["Cookie", "x-ext-*"],
            "includeAdditionalHeadersInCheck": {"X-Mesh": "yes"},
            "includeRequestBodyInCheck": {
                "maxRequestBytes": 4096, "allowPartialMessage": true, "packAsBytes": true
            },
            "headersToUpstreamOnAllow": ["*-user"],
            "headersToDownstreamOnDeny": ["set-cookie"],
            "headersToDownstreamOnAllow": ["x-a"],
        }
    }));
    let pattern = |kind| wire::Pattern { kind: Some(kind) };
    assert_eq!(
        parsed,
        wire::Authorizer {
            grpc_request_headers: Vec::new(),
            name: "opa".into(),
            invalid: String::new(),
            namespace: "auth".into(),
            hostname: "opa.auth.svc.cluster.local".into(),
            port: 8000,
            timeout: Some(prost_types::Duration {
                seconds: 1,
                nanos: 500_000_000
            }),
            fail_open: true,
            status_on_error: 503,
            body: Some(wire::AuthorizerBody {
                max_bytes: 4096,
                allow_partial: true,
                as_bytes: true
            }),
            protocol: Some(Protocol::Http(wire::HttpAuthorizer {
                gateway_api: false,
                path_prefix: "/check".into(),
                request_headers: vec![
                    pattern(Kind::Exact("cookie".into())),
                    pattern(Kind::Prefix("x-ext-".into()))
                ],
                added_headers: vec![wire::AddedHeader {
                    format: String::new(),
                    name: "x-mesh".into(),
                    value: "yes".into()
                }],
                upstream_on_allow: vec![pattern(Kind::Suffix("-user".into()))],
                downstream_on_deny: vec![pattern(Kind::Exact("set-cookie".into()))],
                downstream_on_allow: vec![pattern(Kind::Exact("x-a".into()))],
            })),
        }
    );
    let minimal = json!({"name": "a", "envoyExtAuthzGrpc": {"service": "a.b", "port": 9000}});
    let parsed = authorizer(minimal);
    assert_eq!(parsed.protocol, Some(Protocol::Grpc(())));
    assert_eq!((&*parsed.namespace, &*parsed.hostname), ("", "a.b"));
    assert!(!parsed.fail_open && parsed.body.is_none() && parsed.timeout.is_none());
}

#[test]
fn invalid_provider_error_names_the_field() {
    for (kind, fields, expected) in [
        (
            "envoyExtAuthzGrpc",
            json!({"port": 1}),
            "envoyExtAuthzGrpc.service: ",
        ),
        (
            "envoyExtAuthzGrpc",
            json!({"service": "a/b/c", "port": 1}),
            "service: ",
        ),
        ("envoyExtAuthzGrpc", json!({"service": "a"}), "port: "),
        (
            "envoyExtAuthzGrpc",
            json!({"service": "a", "port": 65536}),
            "port: ",
        ),
        (
            "envoyExtAuthzGrpc",
            json!({"service": "a", "port": 1, "timeout": "soon"}),
            "timeout: ",
        ),
        (
            "envoyExtAuthzGrpc",
            json!({"service": "a", "port": 1, "timeout": "0s"}),
            "timeout: ",
        ),
        (
            "envoyExtAuthzGrpc",
            json!({"service": "a", "port": 1, "failOpen": "yes"}),
            "failOpen: ",
        ),
        (
            "envoyExtAuthzGrpc",
            json!({"service": "a", "port": 1, "statusOnError": "100"}),
            "statusOnError: ",
        ),
        (
            "envoyExtAuthzGrpc",
            json!({"service": "a", "port": 1, "limit": 1}),
            "limit: is not known",
        ),
        (
            "envoyExtAuthzGrpc",
            json!({"service": "a", "port": 1, "pathPrefix": "/"}),
            "pathPrefix: is not known",
        ),
        (
            "envoyExtAuthzHttp",
            json!({"service": "a", "port": 1, "pathPrefix": "x"}),
            "pathPrefix: ",
        ),
        (
            "envoyExtAuthzHttp",
            json!({"service": "a", "port": 1, "headersToUpstreamOnAllow": ["*"]}),
            "headersToUpstreamOnAllow[0]: ",
        ),
        (
            "envoyExtAuthzHttp",
            json!({"service": "a", "port": 1, "headersToUpstreamOnAllow": ["*x*"]}),
            "headersToUpstreamOnAllow[0]: ",
        ),
        (
            "envoyExtAuthzHttp",
            json!({"service": "a", "port": 1, "includeAdditionalHeadersInCheck": {"a b": "c"}}),
            "includeAdditionalHeadersInCheck",
        ),
        (
            "envoyExtAuthzHttp",
            json!({"service": "a", "port": 1, "includeRequestBodyInCheck": {}}),
            "includeRequestBodyInCheck.maxRequestBytes: ",
        ),
        (
            "envoyExtAuthzHttp",
            json!({"service": "a", "port": 1, "includeRequestBodyInCheck": {"maxRequestBytes": 2_000_000}}),
            "maxRequestBytes: ",
        ),
        (
            "opentelemetry",
            json!({"service": "a"}),
            "opentelemetry.port: ",
        ),
    ] {
        let reason = parse_one(json!({"name": "x", kind: fields}))
            .kind
            .expect_err(expected);
        assert!(reason.contains(expected), "{reason} / {expected}");
    }
    assert!(parse_one(json!({"name": "x"})).kind.is_err());
    assert!(
        parse_one(json!({"name": "x", "a": {}, "b": {}}))
            .kind
            .is_err()
    );
    let duplicate = json!({"name": "x", "prometheus": {}});
    let parsed = parse(
        vec![
            duplicate.clone(),
            json!({"prometheus": {}}),
            json!(3),
            duplicate,
        ],
        &mut Vec::new(),
    );
    assert_eq!(parsed.len(), 1);
    assert_eq!(parsed[0].kind, Err("is defined more than once".to_owned()));
}

#[test]
fn other_kinds_keep_their_raw_settings() {
    let raw = json!({"name": "otel", "opentelemetry": {
        "service": "tracing/otel.tracing.svc.cluster.local", "port": 4317, "maxTagLength": 8
    }});
    let Ok(ProviderKind::Other {
        key,
        backend,
        settings,
    }) = parse_one(raw).kind
    else {
        panic!("usable");
    };
    assert_eq!(key, "opentelemetry");
    let backend = backend.expect("a backend");
    assert_eq!((&*backend.namespace, backend.port), ("tracing", 4317));
    assert_eq!(settings["maxTagLength"], 8);
    for raw in [
        json!({"name": "p", "prometheus": {}}),
        json!({"name": "p", "prometheus": null}),
    ] {
        let kind = parse_one(raw).kind.expect("usable");
        assert!(
            matches!(kind, ProviderKind::Other { backend: None, .. }),
            "{kind:?}"
        );
    }
}

#[test]
fn an_unsupported_variable_is_reported_where_it_stands() {
    let providers = vec![
        json!({"name": "login", "envoyExtAuthzHttp": {"service": "a.b", "port": 80, "includeAdditionalHeadersInCheck": {
            "a": "%REQ(:path)%", "b": "100%%", "c": "id-%NOPE%",
        }}}),
        json!({"name": "log", "envoyFileAccessLog": {"logFormat": {"labels": {"took": "%TOOK%"}}}}),
    ];
    let mut problems = Vec::new();
    let parsed = parse(providers, &mut problems);
    assert_eq!(
        Vec::from_iter(problems.iter().map(Problem::to_string)),
        [
            "data.mesh.extensionProviders[0].envoyExtAuthzHttp.includeAdditionalHeadersInCheck[c]: is not sent: the variable %NOPE% is not supported",
            "data.mesh.extensionProviders[1].envoyFileAccessLog.logFormat.labels[took]: the variable %TOOK% is not supported, so it has no value",
        ]
    );

    let Ok(ProviderKind::Authorizer(authorizer)) = &parsed[0].kind else {
        panic!("{parsed:?}");
    };
    let Some(Protocol::Http(http)) = &authorizer.protocol else {
        panic!("{authorizer:?}");
    };
    let added = http.added_headers.iter();
    assert_eq!(
        Vec::from_iter(added.map(|header| (&*header.value, &*header.format))),
        [("", "%REQ(:path)%"), ("100%", ""), ("", "")]
    );
}
