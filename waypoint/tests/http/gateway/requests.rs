// SPDX-License-Identifier: Apache-2.0
//! Requests from outside: forged headers, authorization, JWT, backends' waypoints, and route changes under load.

use std::sync::Arc;

use http::Response;
use http_body_util::{BodyExt as _, Full};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use mesh::address::{GatewayDestination, NetworkAddress};
use mesh::{GatewayAddress, Workload};
use proto::waypoint as wire;
use proto::waypoint::listener::Kind;
use proto::{GATEWAY_ROUTE_TYPE_URL, WAYPOINT_TYPE_URL};
use rcgen::KeyPair;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;

use super::fixture::{
    HttpClient, PORT, TestGateway, http_route, listener, read_until_closed, request,
};
use super::manifests::{PLAIN_GATEWAY, configure, route};
use crate::harness::{application, host, http_server, id};
use crate::networks::start_proxy;
use crate::policies::{condition, path_prefix, policy};
use crate::rules::backend_ref;

async fn setup() -> (TestGateway, HttpClient) {
    let mut gw = TestGateway::new().await;
    gw.application("app", &["a"]).await;
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;
    let client = HttpClient::new(gw.connect(PORT).await).await;
    (gw, client)
}

#[tokio::test]
async fn forged_headers_do_not_reach_the_backend() {
    let (_gw, mut client) = setup().await;
    let forged = [
        "x-forwarded-client-cert",
        "client-cert",
        "client-cert-chain",
        "true-client-ip",
        "x-forwarded-proto",
        "x-envoy-external-address",
        "x-envoy-original-path",
        "x-envoy-peer-metadata",
    ];
    let forged = forged.map(|name| (name, "forged"));
    let echo = client
        .send(request("x", "/", &forged))
        .await
        .unwrap()
        .echoed();
    assert!(!echo.to_string().contains("forged"), "{echo}");
    assert_eq!(echo["headers"]["x-forwarded-proto"], "http");

    let forwarded = request("x", "/", &[("x-forwarded-for", "192.0.2.1")]);
    let echo = client.send(forwarded).await.unwrap().echoed();
    let chain = echo["headers"]["x-forwarded-for"].as_str().unwrap();
    assert!(chain.ends_with("127.0.0.1"), "{echo}");
}

#[tokio::test]
async fn forged_trailers_do_not_reach_the_backend() {
    let mut gw = TestGateway::new().await;
    let app = http_server(|request| async {
        let body = request.into_body().collect().await.unwrap();
        Response::new(Full::from(format!("{:?}", body.trailers())))
    });
    gw.env.add_service("app", &[app.await]);
    gw.route("app", &["a"], &[], http_route("app", backend_ref("app", 1)));
    gw.listen(vec![listener("a", Kind::Http, PORT, "")]).await;

    for name in [
        "client-cert",
        "x-envoy-external-address",
        "x_real_ip",
        "l5d-client-id",
    ] {
        let request = format!(
            "POST / HTTP/1.1\r\nhost: a\r\nconnection: close\r\ntrailer: {name}, x-sum\r\n\
             transfer-encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n{name}: forged\r\nx-sum: kept\r\n\r\n"
        );
        let mut stream = gw.connect(PORT).await;
        stream.write_all(request.as_bytes()).await.unwrap();
        let echo = read_until_closed(stream).await;
        assert!(echo.contains("kept") && !echo.contains("forged"), "{echo}");
    }
}

#[tokio::test]
async fn policies_and_jwt_rules_apply_to_outside_clients() {
    let (mut gw, mut client) = setup().await;
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .unwrap()
        .serialize_pem();
    let key = EncodingKey::from_ec_pem(key.as_bytes()).unwrap();
    let jwk = Jwk::from_encoding_key(&key, Algorithm::ES256).unwrap();
    let settings = wire::Waypoint {
        policies: vec![policy(
            "no-admin",
            wire::PolicyAction::Deny,
            &[&[path_prefix("/admin")]],
        )],
        token_rules: vec![wire::TokenRule {
            of: "shop/jwt".into(),
            issuer: "https://a".into(),
            audiences: vec!["shop".into()],
            keys: json!({"keys": [jwk]}).to_string(),
            ..wire::TokenRule::default()
        }],
        ..wire::Waypoint::default()
    };
    gw.push(WAYPOINT_TYPE_URL, "shop/wp", &settings);
    for (path, exp, aud, status) in [
        ("/", 4_000_000_000_u64, "shop", 200),
        ("/", 1, "shop", 401),
        ("/", 4_000_000_000, "other", 403),
        ("/admin", 4_000_000_000, "shop", 403),
    ] {
        let claims = json!({"iss": "https://a", "sub": "me", "aud": aud, "exp": exp});
        let token = encode(&Header::new(Algorithm::ES256), &claims, &key).unwrap();
        let request = request("x", path, &[("authorization", &format!("Bearer {token}"))]);
        assert_eq!(
            client.send(request).await.unwrap().status,
            status,
            "{path} {exp}"
        );
    }

    // Without its policies, the gateway serves nothing.
    gw.push_bytes(WAYPOINT_TYPE_URL, "shop/wp", vec![0xff]);
    assert_eq!(client.ask("x").await, "503");
}

#[tokio::test]
async fn plugins_apply_by_the_listeners_port() {
    let (mut gw, mut client) = setup().await;
    let on_port = |port: u16, name| wire::PluginReference {
        ports: vec![port.into()],
        ..crate::plugins::load(&gw.env, name)
    };
    let settings = wire::Waypoint {
        plugins: vec![on_port(PORT, "here"), on_port(80, "backend-port")],
        ..wire::Waypoint::default()
    };
    gw.push(WAYPOINT_TYPE_URL, "shop/wp", &settings);
    let response = client.send(request("x", "/", &[])).await.unwrap();
    assert_eq!(response.echoed()["headers"]["x-plugins"], "here");
    assert_eq!(response.header("x-plugins"), "here");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn route_changes_under_load_fail_no_request() {
    let (mut gw, mut probe) = setup().await;
    gw.application("next", &[]).await;
    let (responses, mut received) = mpsc::channel(1);
    for _ in 0..4 {
        let (mut client, responses) = (
            HttpClient::new(gw.connect(PORT).await).await,
            responses.clone(),
        );
        tokio::spawn(async move { while responses.send(client.ask("x").await).await.is_ok() {} });
    }
    for round in 0..200 {
        let (backend, host) = (["app", "next"][round % 2], format!("h{round}.test"));
        gw.route(
            "app",
            &["a"],
            &[],
            http_route("app", backend_ref(backend, 1)),
        );
        gw.route(
            &host,
            &["a"],
            &[&host],
            http_route(&host, backend_ref("next", 1)),
        );
        assert_eq!(probe.ask(&host).await, "next");
        gw.remove(GATEWAY_ROUTE_TYPE_URL, &host);
        assert_eq!(probe.ask(&host).await, backend);
        for _ in 0..4 {
            let response = received.recv().await.unwrap();
            assert!(response == "app" || response == "next", "{response}");
        }
    }
    assert!(gw.env.failures().is_empty());
    assert_eq!(gw.dump()["connections"], 5);
}

#[tokio::test]
async fn a_backends_waypoint_is_used_only_if_the_service_asks_for_it() {
    const IDENTITY: &str = "spiffe://cluster.local/ns/shop/sa/other-waypoint";
    let (gw, mut client) = setup().await;
    let behind = application("through-waypoint").await;
    let (address, waypoint) = start_proxy(&gw.env, [127, 0, 0, 3].into(), IDENTITY, behind).await;
    let mut pod = Workload::new("c//Pod/shop/other-waypoint", "shop", id(IDENTITY));
    pod.addresses = [address.ip()].into();
    pod.protocol = mesh::workload::TunnelProtocol::Hbone;
    let state = &gw.env.state;
    state.update_mesh(|mesh| mesh.upsert_workload(pod));
    let service = state.read().mesh.service("shop", &host("app")).cloned();
    let mut service = Arc::unwrap_or_clone(service.unwrap());
    let binding = GatewayAddress {
        destination: GatewayDestination::Address(NetworkAddress {
            network: "".into(),
            address: address.ip(),
        }),
        hbone_mtls_port: address.port(),
    };
    service.waypoint = Some(binding.into());
    for (uses_waypoint, expected) in [(false, "app"), (true, "through-waypoint")] {
        service.ingress_use_waypoint = uses_waypoint;
        state.update_mesh(|mesh| mesh.upsert_service(service.clone()));
        assert_eq!(client.ask("x").await, expected);
    }
    let authority = waypoint.requests.lock()[0].authority.to_string();
    assert_eq!(authority, format!("{}:80", service.vips[0].address));
}

#[tokio::test]
async fn policies_see_the_peer_in_x_forwarded_for() {
    let (mut gw, mut client) = setup().await;
    for (trusted_hops, denied, status) in [
        (0, "127.0.0.1", 403),
        (1, "192.0.2.1, 127.0.0.1", 403),
        (1, "192.0.2.1", 200),
    ] {
        let exact = wire::pattern::Kind::Exact(denied.into());
        let by_header = wire::Condition {
            key: vec!["x-forwarded-for".into()],
            ..condition(wire::Attribute::RequestHeader, exact)
        };
        let settings = wire::Waypoint {
            trusted_hops,
            policies: vec![policy("listed", wire::PolicyAction::Deny, &[&[by_header]])],
            ..wire::Waypoint::default()
        };
        gw.push(WAYPOINT_TYPE_URL, "shop/wp", &settings);

        let response = client
            .send(request("x", "/", &[("x-forwarded-for", "192.0.2.1")]))
            .await
            .unwrap();

        assert_eq!(response.status, status, "{trusted_hops} {denied}");
        if status == 200 {
            assert_eq!(
                response.echoed()["headers"]["x-forwarded-for"],
                "192.0.2.1, 127.0.0.1"
            );
        }
    }
}

#[tokio::test]
async fn a_backend_gets_the_path_from_before_a_rewrite() {
    let mut gw = TestGateway::new().await;
    gw.env.add_service("app", &[application("app").await]);
    let rule = "[{filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplaceFullPath, replaceFullPath: /new}}}], backendRefs: [{name: app, port: 80}]}]";
    configure(&mut gw, &[PLAIN_GATEWAY, &route(rule)]).await;
    let mut client = HttpClient::new(gw.connect(PORT).await).await;

    let response = client
        .send(request(
            "a",
            "/old?x=1",
            &[("x-envoy-original-path", "/forged")],
        ))
        .await;

    let echo = response.unwrap().echoed();
    assert_eq!(echo["uri"], "/new?x=1");
    assert_eq!(echo["headers"]["x-envoy-original-path"], "/old?x=1");
}
