// SPDX-License-Identifier: Apache-2.0
//! Authorization policies on HTTP and TCP: decisions, denial responses and metrics.

use std::net::SocketAddr;

use http::Request;
use http_body_util::Full;
use l7_rules::settings::Settings;
use proto::waypoint as wire;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use wire::pattern::Kind;

use crate::harness::{TestEnv, application, get, with_timeout};

pub(crate) fn condition(attribute: wire::Attribute, kind: Kind) -> wire::Condition {
    wire::Condition {
        attribute: attribute.into(),
        patterns: vec![wire::Pattern { kind: Some(kind) }],
        ..wire::Condition::default()
    }
}

pub(crate) fn policy(
    name: &str,
    action: wire::PolicyAction,
    rules: &[&[wire::Condition]],
) -> wire::Policy {
    let rules = rules
        .iter()
        .zip(0..)
        .map(|(conditions, index)| wire::PolicyRule {
            index,
            clauses: conditions
                .iter()
                .map(|condition| wire::PolicyClause {
                    matches: vec![wire::PolicyMatch {
                        conditions: vec![condition.clone()],
                    }],
                })
                .collect(),
        });
    wire::Policy {
        namespace: "shop".into(),
        name: name.into(),
        action: action.into(),
        rules: rules.collect(),
        ..wire::Policy::default()
    }
}

pub(crate) fn path_prefix(prefix: &str) -> wire::Condition {
    condition(wire::Attribute::Path, Kind::Prefix(prefix.into()))
}

async fn setup(policies: Vec<wire::Policy>, protocol: wire::Protocol) -> (TestEnv, SocketAddr) {
    let mut env = TestEnv::new().await;
    let app = application("app").await;
    let vip = env.add_service("app", &[app]);
    env.serve_with_authz("app", protocol, vec![], policies);
    (env, vip)
}

#[tokio::test]
async fn a_denial_reveals_no_details_and_the_rule_is_counted() {
    let deny = policy(
        "no-admin",
        wire::PolicyAction::Deny,
        &[&[path_prefix("/admin")]],
    );
    let (env, vip) = setup(vec![deny], wire::Protocol::Http1).await;
    assert_eq!(env.get(vip, "/public").await.status, 200);
    for path in ["/admin", "/x/../admin/y", r"/x\..\admin"] {
        let response = env.get(vip, path).await;
        assert_eq!(response.status, 403, "{path}");
        assert_eq!(response.body, "RBAC: access denied");
        assert_eq!(response.header("content-type"), "text/plain");
        assert!(response.headers.get("x-culvert-policy").is_none());
    }
    let decisions = "culvert_authorization_decisions_total";
    let metric = [
        decisions,
        "policy=\"shop/no-admin\"",
        "rule=\"0\"",
        "result=\"denied\"",
    ];
    env.wait_for_metric(&metric).await;
    env.wait_for_metric(&[
        "istio_requests_total",
        "response_code=\"403\"",
        "response_flags=\"DENY\"",
    ])
    .await;
    let mut request = get("/admin");
    request
        .headers_mut()
        .insert("content-type", "application/grpc".parse().unwrap());
    let response = env.send(vip, request).await;
    assert_eq!(
        (response.status, response.header("grpc-status")),
        (200, "7")
    );
    assert_eq!(response.header("grpc-message"), "RBAC: access denied");
}

#[tokio::test]
async fn the_current_policies_of_waypoint_and_service_apply_together() {
    let method = |method: &str| condition(wire::Attribute::Method, Kind::Exact(method.into()));
    let allow = policy("gets", wire::PolicyAction::Allow, &[&[method("GET")]]);
    let (env, vip) = setup(vec![allow.clone()], wire::Protocol::Http1).await;
    let put = || {
        Request::put("/")
            .header("host", "app")
            .body(Full::default())
            .unwrap()
    };
    assert_eq!(env.get(vip, "/").await.status, 200);
    assert_eq!(env.send(vip, put()).await.status, 403);
    let waypoint = wire::Waypoint {
        policies: vec![policy(
            "puts",
            wire::PolicyAction::Allow,
            &[&[method("PUT")]],
        )],
        explain: true,
        ..wire::Waypoint::default()
    };
    let settings = Settings::compile(&waypoint).unwrap();
    env.state.update_settings(Some(settings));
    let response = env.send(vip, put()).await;
    assert_eq!(response.status, 200);
    assert_eq!(
        response.header("x-culvert-policy"),
        "allowed by policy shop/puts rule 0"
    );
    env.state.update_settings(None);
    let stream = env.try_connect(vip).await;
    assert!(stream.is_err_and(|error| error.contains("503")));
}

#[tokio::test]
async fn a_dry_run_policy_allows_the_request_and_counts_its_decision() {
    let dry_run = wire::Policy {
        dry_run: true,
        ..policy("later", wire::PolicyAction::Deny, &[&[]])
    };
    let (env, vip) = setup(vec![dry_run], wire::Protocol::Http1).await;
    assert_eq!(env.get(vip, "/").await.status, 200);
    let metric = [
        "mode=\"dry-run\"",
        "policy=\"shop/later\"",
        "result=\"denied\"",
    ];
    env.wait_for_metric(&metric).await;
}

#[tokio::test]
async fn a_custom_policy_with_an_unknown_authorizer_denies() {
    let custom = wire::Policy {
        authorizer: "none".into(),
        ..policy("ask", wire::PolicyAction::Custom, &[&[path_prefix("/ask")]])
    };
    let (env, vip) = setup(vec![custom], wire::Protocol::Http1).await;
    assert_eq!(env.get(vip, "/").await.status, 200);
    assert_eq!(env.get(vip, "/ask").await.status, 403);
}

#[tokio::test]
async fn tcp_is_allowed_only_if_the_decision_needs_no_http_attribute() {
    let namespace =
        |name: &str| condition(wire::Attribute::SourceNamespace, Kind::Exact(name.into()));
    for (policy, passes) in [
        (
            policy("p", wire::PolicyAction::Allow, &[&[namespace("shop")]]),
            true,
        ),
        (
            policy("p", wire::PolicyAction::Allow, &[&[path_prefix("/")]]),
            false,
        ),
        (
            policy("p", wire::PolicyAction::Deny, &[&[path_prefix("/x")]]),
            false,
        ),
        (
            policy(
                "p",
                wire::PolicyAction::Deny,
                &[&[namespace("evil"), path_prefix("/x")]],
            ),
            true,
        ),
    ] {
        for protocol in [wire::Protocol::Tcp, wire::Protocol::Detect] {
            let mut env = TestEnv::new().await;
            let app = crate::harness::tcp_echo().await;
            let vip = env.add_service("app", &[app]);
            env.serve_with_authz("app", protocol, vec![], vec![policy.clone()]);
            let arrived = match env.try_connect(vip).await {
                Err(error) => {
                    assert!(error.contains("403"), "{error}");
                    assert_eq!(protocol, wire::Protocol::Tcp);
                    false
                }
                Ok(mut stream) => {
                    stream.write_all(b"\x16\x03\x01 no request").await.unwrap();
                    let mut echo = [0; 4];
                    with_timeout(stream.read_exact(&mut echo)).await.is_ok()
                }
            };
            assert_eq!(arrived, passes, "{policy:?} {protocol:?}");
        }
    }
}

#[tokio::test]
async fn a_tcp_connection_is_closed_when_a_new_policy_denies_it() {
    let mut env = TestEnv::new().await;
    let app = crate::harness::tcp_echo().await;
    let vip = env.add_service("app", &[app]);
    env.serve_with_authz("app", wire::Protocol::Tcp, vec![], vec![]);
    let mut stream = env.connect(vip).await;
    stream.write_all(b"ping").await.unwrap();
    let mut echo = [0; 4];
    with_timeout(stream.read_exact(&mut echo)).await.unwrap();
    let deny = policy("end", wire::PolicyAction::Deny, &[&[path_prefix("/")]]);
    env.serve_with_authz("app", wire::Protocol::Tcp, vec![], vec![deny]);
    let closed = env.reauthorize();
    assert_eq!(closed, 1);
    assert!(with_timeout(stream.read_exact(&mut echo)).await.is_err());
}

#[tokio::test]
async fn a_pod_port_that_fails_closed_rejects_http_and_tcp() {
    let env = TestEnv::new().await;
    let pod = env.add_pod("alone", application("alone").await);
    let fail_closed = |requests_only| {
        let settings = Settings::compile(&wire::Waypoint {
            closures: vec![wire::Closure {
                without_plugins: false,
                why: "the plugin is not run".into(),
                ports: vec![pod.port().into()],
                requests_only,
            }],
            ..wire::Waypoint::default()
        });
        env.state.update_settings(Some(settings.unwrap()));
    };
    assert_eq!(env.get(pod, "/").await.echoed()["app"], "alone");
    for requests_only in [true, false] {
        fail_closed(requests_only);
        let response = env.get(pod, "/").await;
        assert_eq!(
            (response.status, &*response.body),
            (500, "the plugin is not run\n")
        );
    }
    // `requests_only` does not apply to non-HTTP traffic.
    fail_closed(true);
    let bytes = b"no request at all, and long enough to be none\r\n\r\n";
    let mut stream = env.connect(pod).await;
    stream.write_all(bytes).await.unwrap();
    let mut received = Vec::new();
    let _ = with_timeout(stream.read_to_end(&mut received)).await;
    assert!(
        received.starts_with(b"HTTP/1.1 400"),
        "expected the application's own response"
    );
    fail_closed(false);
    let mut stream = env.connect(pod).await;
    stream.write_all(bytes).await.unwrap();
    let read = with_timeout(stream.read(&mut [0; 10])).await;
    assert!(read.is_err(), "{read:?}");
    let metric = ["culvert_connections_refused_total", "DENY", "} 1"];
    env.wait_for_metric(&metric).await;
}
