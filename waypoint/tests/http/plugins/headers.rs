// SPDX-License-Identifier: Apache-2.0
//! Selection and order, header edits and their validation, local replies, pauses and properties.

use proto::waypoint::http_filter::Kind;
use proto::waypoint::{Attribute, PolicyAction, pattern};

use super::*;
use crate::cross_namespace::{OTHER_NAMESPACE, rewrite, routed};
use crate::harness::CLIENT;
use crate::policies::{condition, path_prefix, policy};
use crate::rules::{backend_ref, destination, rule};
use crate::sanitizing::header;

#[tokio::test]
async fn phases_surround_authentication_and_rbac_and_see_responses_in_reverse() {
    let mut env = TestEnv::new().await;
    let vip = env.add_service("app", &[application("app").await]);
    let other_port = PluginReference {
        ports: vec![81],
        ..reference("never-loaded")
    };
    let mut service = with_plugins(
        "app",
        vec![
            in_phase(Phase::Authn, load(&env, "authn")),
            in_phase(Phase::Authz, load(&env, "authz")),
            in_phase(Phase::Stats, load(&env, "stats")),
            other_port,
            load(&env, "last"),
        ],
    );
    let denied: [&[_]; 2] = [&[path_prefix("/admin")], &[header("x-role", "guest")]];
    service.policies = vec![policy("deny", PolicyAction::Deny, &denied)];
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .unwrap()
        .serialize_pem();
    let key = jsonwebtoken::EncodingKey::from_ec_pem(key.as_bytes()).unwrap();
    let jwk = jsonwebtoken::jwk::Jwk::from_encoding_key(&key, jsonwebtoken::Algorithm::ES256);
    service.token_rules = vec![wire::TokenRule {
        issuer: "https://a".into(),
        keys: serde_json::json!({ "keys": [jwk.unwrap()] }).to_string(),
        ..wire::TokenRule::default()
    }];
    serve(&env, &service);

    let all = ["last", "stats", "authz", "authn"];
    for (plugin, action, status, seen) in [
        ("last", "", 200, &all[..]),
        ("authn", "set authorization Bearer x", 401, &all[3..]),
        ("authz", "set authorization Bearer x", 200, &all),
        ("authz", "set x-role guest", 403, &all[2..]),
        ("stats", "set x-role guest", 200, &all),
        ("authn", "set :path /x/../admin", 403, &all[2..]),
        ("stats", "reply", 418, &all[1..]),
        // It replaces the response, and passes through no other plugin.
        ("stats", "reply-to-response", 418, &[]),
    ] {
        let response = env.send(vip, for_plugin(plugin, action)).await;
        let found = (response.status, seen_by(&response));
        assert_eq!(found, (status, seen.to_vec()), "{plugin}: {action}");
    }
}

#[tokio::test]
async fn routes_and_the_endpoint_see_edits_after_validation() {
    let (mut env, vip) = setup().await;
    env.add_service("other", &[application("other").await]);
    let mut service = routed("shop", "app", vec![]);
    let to_other = wire::HttpRule {
        matches: vec![wire::HttpMatch {
            path: Some(wire::PathMatch {
                kind: Some(wire::path_match::Kind::Prefix("/other".into())),
            }),
            ..wire::HttpMatch::default()
        }],
        ..rule(vec![backend_ref("other", 1)])
    };
    service.ports[0].tables[0].http[0].rules.push(to_other);
    service.plugins = vec![reference("a")];
    serve(&env, &service);

    let echo = act(&env, vip, "set :path /x/../other?q").await.echoed();
    assert_eq!([&echo["app"], &echo["uri"]], ["other", "/other?q"]);
    let echo = act(&env, vip, "set :method PUT").await.echoed();
    assert_eq!(echo["method"], "PUT");
    let echo = act(&env, vip, "set host new.shop").await.echoed();
    assert_eq!(echo["headers"]["host"], "new.shop");
    let echo = act(&env, vip, "all-headers").await.echoed();
    let headers = &echo["headers"];
    assert_eq!(
        [&headers["host"], &headers["x-appended"]],
        ["app.shop", "1"]
    );

    for name in [
        "content-length",
        "transfer-encoding",
        "upgrade",
        "connection",
    ] {
        let echo = act(&env, vip, &format!("set {name} 5")).await.echoed();
        assert!(echo["headers"].get(name).is_none(), "{echo}");
    }
    let forged = act(&env, vip, "set x-forwarded-client-cert forged").await;
    let xfcc = forged.echoed()["headers"]["x-forwarded-client-cert"].to_string();
    assert!(xfcc.contains(CLIENT), "{xfcc}");

    assert_eq!(act(&env, vip, "status 201").await.status, 201);
    let response = act(&env, vip, "status 204").await;
    assert_eq!((response.status, &*response.body), (204, ""));
    for action in [
        "set :path no-slash",
        "set :method CONNECT",
        "set :method delete",
        "set :authority a@b",
        "status 101",
        "status none",
    ] {
        assert_eq!(act(&env, vip, action).await.status, 500, "{action}");
        let (flag, reason) = last_failure(&env);
        assert_eq!(flag, "PLUGIN_ERROR");
        let expected = "plugin WasmPlugin/shop/a made the message invalid: ";
        assert!(reason.starts_with(expected), "{reason}");
    }
}

#[tokio::test]
async fn a_local_reply_is_counted_and_has_a_grpc_form() {
    let (env, vip) = setup().await;
    let response = act(&env, vip, "reply").await;
    let found = (
        response.status,
        response.header("x-reason"),
        &*response.body,
    );
    assert_eq!(found, (418, "plugin", "denied"));
    let expected = (
        "-".into(),
        "plugin WasmPlugin/shop/a responded: 418".to_owned(),
    );
    assert_eq!(last_failure(&env), expected);
    let metric = ["culvert_wasm_local_replies_total", "\"4xx\"", "} 1"];
    env.wait_for_metric(&metric).await;

    let mut request = with_action(get("/"), "reply-grpc");
    let grpc = "application/grpc".parse().unwrap();
    request.headers_mut().insert("content-type", grpc);
    let response = env.send(vip, request).await;
    let found = ["grpc-status", "grpc-message"].map(|name| response.header(name));
    assert_eq!((response.status, found), (200, ["7", "denied"]));
}

#[tokio::test]
async fn a_tick_or_a_queue_resumes_paused_headers() {
    let (env, vip) = setup().await;
    for (action, result) in [("tick", "tick"), ("queue hello", "hello")] {
        let echo = act(&env, vip, action).await.echoed();
        assert_eq!(echo["headers"]["x-result"], result);
    }
    let response = act(&env, vip, "tick-response").await;
    assert_eq!(response.header("x-result"), "tick");
    assert_eq!(act(&env, vip, "tick-reply").await.status, 418);
}

#[tokio::test]
async fn properties_describe_the_request_its_peers_and_the_proxy() {
    let app = application("app").await;
    let (env, vip) = setup_with(app, wire::Protocol::Http1).await;
    for (path, expected) in [
        ("request.path", "/p?q=1"),
        ("request.url_path", "/p"),
        ("request.host", "app.shop"),
        ("request.protocol", "HTTP/1.1"),
        ("request.headers.x-plugins", "a"),
        ("request.headers.x-forwarded-proto", "http"),
        ("response.code", r"\xc8\x00\x00\x00\x00\x00\x00\x00"),
        ("response.headers.x-app", "app"),
        ("destination.address", &vip.to_string()),
        ("destination.port", r"P\x00\x00\x00\x00\x00\x00\x00"),
        ("connection.mtls", r"\x01"),
        ("connection.uri_san_peer_certificate", CLIENT),
        ("upstream.address", &app.to_string()),
        (
            "xds.cluster_name",
            "inbound-vip|80|http|app.shop.svc.cluster.local",
        ),
        ("node.metadata.NAMESPACE", "shop"),
    ] {
        let request = with_action(get("/x/../p?q=1"), &format!("response-property {path}"));
        let response = env.send(vip, request).await;
        let expected = format!("\"{expected}\"");
        assert_eq!(response.header("x-result"), expected, "{path}");
    }
    assert_eq!(act(&env, vip, "set-property red").await.body, "\"red\"");
    for path in ["color", "response.code", "request.unknown"] {
        let response = act(&env, vip, &format!("property {path}")).await;
        assert!(response.body.contains("not found"), "{response:?}");
    }
}

#[tokio::test]
async fn traffic_to_a_workload_has_the_waypoints_plugins() {
    let env = TestEnv::new().await;
    let pod = env.add_pod("pod", application("pod").await);
    let settings = l7_rules::settings::Settings::compile(&wire::Waypoint {
        plugins: vec![load(&env, "a")],
        closures: vec![wire::Closure {
            without_plugins: true,
            ..wire::Closure::default()
        }],
        ..wire::Waypoint::default()
    });
    env.state.update_settings(Some(settings.unwrap()));
    let response = env.get(pod, "/").await;
    assert_eq!((response.status, seen_by(&response)), (200, vec!["a"]));
}

#[tokio::test]
async fn a_cross_namespace_route_does_not_bypass_its_backends_plugins() {
    let (mut env, vip) = setup().await;
    env.add_service("safe", &[application("safe").await]);
    let mut backend = with_plugins("safe", vec![in_phase(Phase::Authz, load(&env, "b"))]);
    let is_put = condition(Attribute::Method, pattern::Kind::Exact("PUT".into()));
    backend.policies = vec![policy("deny", PolicyAction::Deny, &[&[is_put]])];
    serve(&env, &backend);
    serve(
        &env,
        &routed(OTHER_NAMESPACE, "safe", vec![rewrite("/new")]),
    );

    let response = act(&env, vip, "get :path").await;
    assert_eq!(response.body, "\"/new\"");
    let response = act(&env, vip, "set :path /edited").await;
    assert_eq!(response.echoed()["uri"], "/edited");
    assert_eq!(seen_by(&response), ["b"]);
    assert_eq!(act(&env, vip, "set :method PUT").await.status, 403);

    let mirror = Kind::Mirror(wire::Mirror {
        destination: Some(destination("safe")),
        numerator: 1,
        denominator: 1,
    });
    serve(&env, &routed(OTHER_NAMESPACE, "app", vec![mirror]));
    assert_eq!(env.get(vip, "/").await.status, 200);
    let (_, reason) = last_failure(&env);
    assert!(
        reason.ends_with("not run for mirrored requests"),
        "{reason}"
    );

    backend.plugins[0].set_type(wire::PluginType::Network);
    serve(&env, &backend);
    serve(&env, &routed(OTHER_NAMESPACE, "safe", vec![]));
    assert_eq!(env.get(vip, "/").await.status, 403);
    let (_, reason) = last_failure(&env);
    assert!(
        reason.ends_with("network plugin WasmPlugin/shop/b"),
        "{reason}"
    );
}
