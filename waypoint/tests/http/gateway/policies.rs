// SPDX-License-Identifier: Apache-2.0
//! GatewayPolicies, from their manifests to the requests and connections that they apply to.

use std::io::Read as _;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;

use super::fixture::{HttpClient, PORT, TestGateway, read_until_closed, request};
use super::manifests::{PLAIN_GATEWAY, configure, route};
use super::pki::Ca;
use crate::harness::{echo_request, http_server};

const GATEWAY: &str = "kind: Gateway, name: wp";
const LISTENER: &str = "kind: Gateway, name: wp, sectionName: http";
const ROUTE: &str = "kind: HTTPRoute, name: web";
const ADMIN_RULE: &str = "kind: HTTPRoute, name: web, sectionName: admin";

const RULES: &str = "[{name: admin, matches: [{path: {value: /admin}}], backendRefs: [{name: app, port: 80}]}, \
    {matches: [{path: {value: /app}}], backendRefs: [{name: app, port: 80}]}]";

fn policy(name: &str, target: &str, settings: &str) -> String {
    format!(
        "
apiVersion: culvert.io/v1alpha1
kind: GatewayPolicy
metadata: {{name: {name}, namespace: shop}}
spec: {{targetRefs: [{{group: gateway.networking.k8s.io, {target}}}], {settings}}}
"
    )
}

fn page() -> String {
    "<p>Welcome to the shop.</p>".repeat(4096)
}

/// `/app/TYPE/SUBTYPE` is a large page of that media type, and `/app/broken` an error. All other paths echo the request.
async fn respond(request: Request<Incoming>) -> Response<Full<Bytes>> {
    let response = Response::builder();
    let response = match request.uri().path().strip_prefix("/app/") {
        Some("broken") => response.status(500).body("stack trace".into()),
        Some("upload") => match request.into_body().collect().await {
            Ok(_) => response.body("stored".into()),
            // An early response would hide the gateway's.
            Err(_) => std::future::pending().await,
        },
        Some(media_type) => response
            .header("content-type", media_type)
            .body(page().into()),
        None => return echo_request("app", request).await,
    };
    response.unwrap()
}

async fn start(manifests: &[&str]) -> TestGateway {
    let mut gateway = TestGateway::new().await;
    gateway
        .env
        .add_service("app", &[http_server(respond).await]);
    configure(&mut gateway, &[manifests, &[&route(RULES)]].concat()).await;
    gateway
}

async fn connect(gateway: &TestGateway) -> HttpClient {
    HttpClient::new(gateway.connect(PORT).await).await
}

/// The status that 127.0.0.`client` gets. It claims another address.
async fn status(gateway: &TestGateway, client: u8, path: &str) -> u16 {
    let mut client = HttpClient::new(gateway.connect_from(client, PORT).await).await;
    let request = request("a", path, &[("x-forwarded-for", "127.0.0.5")]);
    client.send(request).await.unwrap().status
}

#[tokio::test]
async fn a_client_must_pass_the_address_lists_of_its_listener_and_its_rule() {
    let outer = policy(
        "outer",
        LISTENER,
        "clientAddresses: {allow: [127.0.0.4/30], deny: [127.0.0.7]}",
    );
    let inner = policy(
        "inner",
        ADMIN_RULE,
        "clientAddresses: {allow: [127.0.0.5, 127.0.0.9]}",
    );
    let gateway = start(&[PLAIN_GATEWAY, &outer, &inner]).await;

    for (client, app, admin) in [(5, 200, 200), (6, 200, 403), (7, 403, 403), (9, 403, 403)] {
        assert_eq!(status(&gateway, client, "/app").await, app, "{client}");
        assert_eq!(status(&gateway, client, "/admin").await, admin, "{client}");
    }
    let failures = format!("{:?}", gateway.env.failures());
    assert!(
        failures.contains("GatewayPolicy shop/inner: 127.0.0.6 is not in"),
        "{failures}"
    );
}

#[tokio::test]
async fn an_address_list_applies_to_a_tcp_listener() {
    let tcp = PLAIN_GATEWAY.replace("protocol: HTTP", "protocol: TCP");
    let tcp_route = route("[{backendRefs: [{name: app, port: 80}]}]")
        .replace("v1\nkind: HTTPRoute", "v1alpha2\nkind: TCPRoute");
    let only = policy("only", GATEWAY, "clientAddresses: {allow: [127.0.0.5]}");
    let gateway = start(&[&tcp, &tcp_route, &only]).await;

    for (client, is_served) in [(5, true), (6, false)] {
        let mut client = HttpClient::new(gateway.connect_from(client, PORT).await).await;
        assert_eq!(client.send(request("a", "/", &[])).await.is_ok(), is_served);
    }
}

#[tokio::test]
async fn a_mistake_refuses_the_clients_of_its_target_if_it_may_have_lost_a_restriction() {
    for (settings, expected) in [
        ("clientAddresses: {allow: [127.0.0.1, 10.0.0.0/33]}", 403),
        ("clientAddresses: {alow: [10.0.0.1]}", 403),
        ("clientAdresses: {allow: [10.0.0.1]}", 403),
        ("clientAddresses: {allow: []}", 403),
        ("clientAddresses: {deny: 127.0.0.1}", 403),
        ("requestBody: {maxSize: 10m}", 403),
        ("compression: {clientAddresses: {allow: [10.0.0.1]}}", 403),
        ("compression: {algorithms: [Zip]}", 200),
        ("errorPages: [{statusCodes: [200], body: a}]", 200),
    ] {
        let gateway = start(&[PLAIN_GATEWAY, &policy("a", ADMIN_RULE, settings)]).await;

        assert_eq!(status(&gateway, 1, "/admin").await, expected, "{settings}");
        assert_eq!(status(&gateway, 1, "/app").await, 200, "{settings}");
    }
}

#[tokio::test]
async fn the_most_specific_body_limit_applies_with_or_without_a_length() {
    let outer = policy("outer", GATEWAY, "requestBody: {maxSize: 1}");
    let inner = policy("inner", ROUTE, "requestBody: {maxSize: 1Ki}");
    let gateway = start(&[PLAIN_GATEWAY, &outer, &inner]).await;

    for (length, expected) in [(1024, "HTTP/1.1 200"), (1025, "HTTP/1.1 413")] {
        let body = "x".repeat(length);
        for framed in [
            format!("content-length: {length}\r\n\r\n{body}"),
            format!("transfer-encoding: chunked\r\n\r\n{length:x}\r\n{body}\r\n0\r\n\r\n"),
        ] {
            let mut stream = gateway.connect(PORT).await;
            let request =
                format!("POST /app/upload HTTP/1.1\r\nhost: a\r\nconnection: close\r\n{framed}");
            stream.write_all(request.as_bytes()).await.unwrap();

            let response = read_until_closed(stream).await;
            assert!(response.starts_with(expected), "{length}: {response}");
        }
    }
}

#[tokio::test]
async fn a_page_is_compressed_as_its_client_accepts() {
    let gateway = start(&[PLAIN_GATEWAY, &policy("a", GATEWAY, "compression: {}")]).await;
    let mut client = connect(&gateway).await;

    for (media_type, accepted, expected) in [
        ("text/html", "gzip, br", Some("br")),
        ("application/json", "gzip", Some("gzip")),
        ("text/html", "identity", None),
        ("text/event-stream", "gzip, br", None),
        ("image/png", "gzip, br", None),
    ] {
        let request = request(
            "a",
            &format!("/app/{media_type}"),
            &[("accept-encoding", accepted)],
        );
        let response = client.send_for_bytes(request).await;

        let coding = response.headers().get("content-encoding");
        assert_eq!(
            coding.map(|value| value.to_str().unwrap()),
            expected,
            "{media_type}"
        );
        let mut body = &response.body()[..];
        assert_eq!(body.len() < page().len() / 10, expected.is_some());
        let mut text = String::new();
        let read = match expected {
            Some("br") => brotli::Decompressor::new(body, 4096).read_to_string(&mut text),
            Some(_) => flate2::read::GzDecoder::new(body).read_to_string(&mut text),
            None => body.read_to_string(&mut text),
        };
        read.unwrap();
        assert!(text == page(), "{media_type} {accepted}");
    }
}

#[tokio::test]
async fn an_error_page_replaces_a_backends_error_only_if_asked() {
    for (source, of_backend) in [("Gateway", "stack trace"), ("Any", "Sorry")] {
        let pages =
            format!("errorPages: [{{statusCodes: [404, 5xx], source: {source}, body: Sorry}}]");
        let gateway = start(&[PLAIN_GATEWAY, &policy("a", GATEWAY, &pages)]).await;
        let mut client = connect(&gateway).await;

        let unrouted = client.send(request("a", "/missing", &[])).await.unwrap();
        let broken = client.send(request("a", "/app/broken", &[])).await.unwrap();

        assert_eq!((unrouted.status, &*unrouted.body), (404, "Sorry"));
        assert_eq!(unrouted.header("content-type"), "text/html; charset=utf-8");
        assert_eq!((broken.status, &*broken.body), (500, of_backend));
    }
}

#[tokio::test]
async fn a_clients_request_id_is_kept_only_if_asked() {
    for (keep, id, is_kept) in [
        (true, "abc-1", true),
        (false, "abc-1", false),
        (true, "a b", false),
    ] {
        let settings = format!("requestId: {{keep: {keep}}}");
        let gateway = start(&[PLAIN_GATEWAY, &policy("a", LISTENER, &settings)]).await;

        let mut client = connect(&gateway).await;
        let response = client
            .send(request("a", "/app", &[("x-request-id", id)]))
            .await;

        let received = &response.unwrap().echoed()["headers"]["x-request-id"];
        assert_eq!(received == id, is_kept, "{keep} {id}");
    }
}

#[tokio::test]
async fn a_revocation_list_refuses_the_certificates_that_it_names() {
    const MUTUAL_GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec:
  gatewayClassName: istio
  listeners:
  - name: https
    port: 18080
    protocol: HTTPS
    tls: {certificateRefs: [{name: server}], options: {gateway.istio.io/tls-terminate-mode: MUTUAL}}
";
    let secret = |name: &str, data| {
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": "shop"}, "stringData": data}).to_string()
    };
    let ca = Ca::new("clients");
    let server = ca.issue(&["a.test"]);
    let valid = ca.issue(&["valid.test"]);
    let revoked = ca.issue(&["revoked.test"]);
    let key_pair = secret(
        "server",
        json!({"tls.crt": server.chain, "tls.key": server.key}),
    );
    let authority = secret("server-cacert", json!({"ca.crt": ca.pem}));
    let by_policy = policy("a", GATEWAY, "clientCertificates: {crlSecrets: [lists]}");
    let lists = |pem: &str| secret("lists", json!({"ca.crl": pem}));

    let beside_ca = secret(
        "server-cacert",
        json!({"ca.crt": ca.pem, "ca.crl": ca.revoke(&revoked)}),
    );
    let in_bundle = secret(
        "server-cacert",
        json!({"ca.crt": ca.pem.clone() + &ca.revoke(&revoked)}),
    );
    for (case, manifests, expected) in [
        ("in the bundle", vec![&in_bundle], [true, false]),
        ("no list", vec![&authority], [true, true]),
        ("beside the CA", vec![&beside_ca], [true, false]),
        (
            "by policy",
            vec![&authority, &by_policy, &lists(&ca.revoke(&revoked))],
            [true, false],
        ),
        ("missing", vec![&authority, &by_policy], [false, false]),
        (
            "invalid",
            vec![&authority, &by_policy, &lists("text")],
            [false, false],
        ),
    ] {
        let mut all = vec![MUTUAL_GATEWAY, &key_pair];
        all.extend(manifests.into_iter().map(String::as_str));
        let gateway = start(&all).await;

        for (own, is_admitted) in [&valid, &revoked].into_iter().zip(expected) {
            let response = async {
                let stream = gateway.tls(&ca.client(Some(own)), "a.test").await.ok()?;
                HttpClient::new(stream)
                    .await
                    .send(request("a.test", "/app", &[]))
                    .await
                    .ok()
            };
            assert_eq!(response.await.is_some(), is_admitted, "{case}");
        }
    }
}

#[tokio::test]
async fn behind_a_trusted_proxy_the_client_is_the_address_that_it_has_added() {
    let only = policy("only", GATEWAY, "clientAddresses: {allow: [192.0.2.1]}");
    let mut gateway = start(&[PLAIN_GATEWAY, &only]).await;
    let settings = proto::waypoint::Waypoint {
        trusted_hops: 1,
        ..Default::default()
    };
    gateway.push(proto::WAYPOINT_TYPE_URL, "shop/wp", &settings);
    let mut client = connect(&gateway).await;

    for (forwarded, status) in [
        ("192.0.2.1", 200),
        ("192.0.2.9, 192.0.2.1", 200),
        ("192.0.2.1, 192.0.2.9", 403),
    ] {
        let response = client
            .send(request("a", "/app", &[("x-forwarded-for", forwarded)]))
            .await;
        assert_eq!(response.unwrap().status, status, "{forwarded}");
    }
}
