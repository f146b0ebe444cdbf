// SPDX-License-Identifier: Apache-2.0
//! JWT authentication: error responses, claims copied to headers, and policies and routes that match on claims.

use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use l7_rules::settings::Settings;
use proto::waypoint as wire;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use wire::pattern::Kind;

use crate::harness::{TestEnv, application, get, with_timeout};

#[tokio::test]
async fn claims_are_authorized_by_policies_and_forwarded_as_headers() {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let key = EncodingKey::from_ec_pem(key.serialize_pem().as_bytes()).unwrap();
    let jwk = Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap();
    let token = |exp: u64| {
        let claims = json!({"iss": "https://a", "sub": "José", "exp": exp, "role": "admin"});
        encode(&Header::new(Algorithm::ES256), &claims, &key).unwrap()
    };
    let far_future = 4_000_000_000;

    let mut env = TestEnv::new().await;
    let app = application("app").await;
    let vip = env.add_service("app", &[app]);
    let is_admin = wire::Condition {
        attribute: wire::Attribute::Claim.into(),
        key: vec!["role".into()],
        patterns: vec![wire::Pattern {
            kind: Some(Kind::Exact("admin".into())),
        }],
        ..wire::Condition::default()
    };
    let allow = wire::Policy {
        namespace: "shop".into(),
        name: "admins".into(),
        rules: vec![wire::PolicyRule {
            index: 0,
            clauses: vec![wire::PolicyClause {
                matches: vec![wire::PolicyMatch {
                    conditions: vec![is_admin],
                }],
            }],
        }],
        ..wire::Policy::default()
    };
    env.serve_with_authz("app", wire::Protocol::Http1, vec![], vec![allow]);
    let rules = wire::Waypoint {
        token_rules: vec![wire::TokenRule {
            of: "shop/jwt".into(),
            issuer: "https://a".into(),
            keys: json!({"keys": [jwk]}).to_string(),
            claim_headers: vec![wire::ClaimHeader {
                header: "x-user".into(),
                claim: "sub".into(),
            }],
            ..wire::TokenRule::default()
        }],
        ..wire::Waypoint::default()
    };
    let settings = Settings::compile(&rules).unwrap();
    env.state.update_settings(Some(settings));

    let request_with = |token: &str| {
        let mut request = get("/who");
        let headers = request.headers_mut();
        headers.insert("authorization", format!("Bearer {token}").parse().unwrap());
        headers.insert("x-user", "made-up".parse().unwrap());
        request
    };
    let response = env.send(vip, request_with(&token(far_future))).await;
    assert_eq!(response.status, 200, "{response:?}");
    let echo = response.echoed();
    assert_eq!(echo["headers"]["x-user"], "José");
    assert!(echo["headers"].get("authorization").is_none(), "{echo}");

    // A request without a token passes authentication, but the policy requires a claim.
    let response = env.get(vip, "/who").await;
    assert_eq!(
        (response.status, &*response.body),
        (403, "RBAC: access denied")
    );

    let response = env.send(vip, request_with(&token(1))).await;
    assert_eq!((response.status, &*response.body), (401, "Jwt is expired"));
    let challenge = "Bearer realm=\"http://app.shop/who\", error=\"invalid_token\"";
    assert_eq!(response.header("www-authenticate"), challenge);
    let metric = ["culvert_tokens_refused_total", "reason=\"Jwt is expired\""];
    env.wait_for_metric(&metric).await;
    let mut grpc = request_with("x");
    let content_type = "application/grpc".parse().unwrap();
    grpc.headers_mut().insert("content-type", content_type);
    let response = env.send(vip, grpc).await;
    assert_eq!(
        (response.status, response.header("grpc-status")),
        (200, "16")
    );
}

#[tokio::test]
async fn a_route_can_match_on_verified_claims() {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let key = EncodingKey::from_ec_pem(key.serialize_pem().as_bytes()).unwrap();
    let jwk = Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap();
    let mut env = TestEnv::new().await;
    let (everyone, admins) = (application("everyone").await, application("admins").await);
    let vip = env.add_service("app", &[everyone]);
    env.add_service("admins", &[admins]);
    let rule = |name: &str, backend: &str| wire::HttpRule {
        matches: vec![wire::HttpMatch {
            headers: Some(name)
                .filter(|name| !name.is_empty())
                .map(|name| wire::ValueMatch {
                    name: name.into(),
                    value: Some(wire::value_match::Value::Exact("admin".into())),
                    inverted: false,
                    missing_as_empty: false,
                })
                .into_iter()
                .collect(),
            ..wire::HttpMatch::default()
        }],
        backends: vec![crate::rules::backend_ref(backend, 1)],
        ..wire::HttpRule::default()
    };
    let rules = vec![
        rule("@request.auth.claims[role]", "admins"),
        rule("", "app"),
    ];
    env.serve("app", wire::Protocol::Http1, rules);
    let settings = Settings::compile(&wire::Waypoint {
        token_rules: vec![wire::TokenRule {
            of: "shop/jwt".into(),
            issuer: "https://a".into(),
            keys: json!({"keys": [jwk]}).to_string(),
            ..wire::TokenRule::default()
        }],
        ..wire::Waypoint::default()
    });
    env.state.update_settings(Some(settings.unwrap()));
    for (role, app) in [("admin", "admins"), ("guest", "everyone")] {
        let claims = json!({"iss": "https://a", "sub": "José", "role": role});
        let token = encode(&Header::new(Algorithm::ES256), &claims, &key).unwrap();
        let mut request = get("/");
        let token = format!("Bearer {token}").parse().unwrap();
        request.headers_mut().insert("authorization", token);
        let response = env.send(vip, request).await;
        assert_eq!(response.header("x-app"), app);
    }
    assert_eq!(env.get(vip, "/").await.header("x-app"), "everyone");
}

#[tokio::test]
async fn a_request_without_a_required_token_gets_401() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    env.serve("app", wire::Protocol::Http1, vec![]);
    let settings = Settings::compile(&wire::Waypoint {
        token_rules: vec![wire::TokenRule {
            required: true,
            ..wire::TokenRule::default()
        }],
        ..wire::Waypoint::default()
    });
    env.state.update_settings(Some(settings.unwrap()));

    let response = env.get(vip, "/who").await;

    assert_eq!((response.status, &*response.body), (401, "Jwt is missing"));
    assert_eq!(
        response.header("www-authenticate"),
        "Bearer realm=\"http://app.shop/who\""
    );

    env.serve("app", wire::Protocol::Tcp, vec![]);
    let mut stream = env.connect(vip).await;
    stream
        .write_all(b"GET /who HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    assert!(with_timeout(stream.read_u8()).await.is_err());
}
