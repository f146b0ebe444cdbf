// SPDX-License-Identifier: Apache-2.0
//! Differential test: a VirtualService's rewrites, redirects and headers at a gateway, and the routes that Istio makes of them in Envoy.
//!
//! Run by `ENVOY=/path/to/envoy .ci/full envoy`.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use serde_json::json;
use tokio_rustls::TlsConnector;

use super::fixture::{HttpClient, PORT, TestGateway, request};
use super::manifests::{ISTIO_GATEWAY, configure};
use super::variables::{FORMATS, Scene, values};
use crate::envoy::Envoy;
use crate::harness::{application, with_timeout};

const ROUTE: &str = r"
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: web, namespace: shop}
spec:
  hosts: ['*']
  gateways: [edge]
  http:
  - {match: [{uri: {prefix: /app/}}], rewrite: {uri: /}, route: &app [{destination: {host: app}}]}
  - {match: [{uri: {prefix: /e}}], rewrite: {uriRegexRewrite: {match: '^/e(.*)', rewrite: '\1'}}, route: *app}
  - {match: [{uri: {prefix: /q/}}], rewrite: {uriRegexRewrite: {match: '^/q/([^/]+)$', rewrite: '/i?id=\1'}}, route: *app}
  - {match: [{uri: {prefix: /old}}], redirect: {uri: /new}}
  - {match: [{uri: {prefix: /away}}], redirect: {authority: other.example}}
  - {route: *app}
";

const TARGETS: [&str; 10] = [
    "/",
    "/app/",
    "/app/x?a=1",
    "/e",
    "/e/x?a=1",
    "/q/5",
    "/q/5/6",
    "/old",
    "/old/x?a=1",
    "/away/x?a=1",
];

/// What the client and the backend see of an exchange.
#[derive(Debug, PartialEq)]
struct Outcome {
    status: u16,
    location: String,
    forwarded: Vec<String>,
}

fn envoy(socket: &Path, app: SocketAddr) -> Envoy {
    let regex = |prefix, pattern, substitution| {
        let rewrite = json!({"pattern": {"regex": pattern}, "substitution": substitution});
        json!({"match": {"prefix": prefix}, "route": {"cluster": "app", "regex_rewrite": rewrite}})
    };
    let routes = json!([
        {"match": {"prefix": "/app/"}, "route": {"cluster": "app", "prefix_rewrite": "/"}},
        regex("/e", "^/e(.*)", r"\1"),
        regex("/q/", "^/q/([^/]+)$", r"/i?id=\1"),
        {"match": {"prefix": "/old"}, "redirect": {"path_redirect": "/new"}},
        {"match": {"prefix": "/away"}, "redirect": {"host_redirect": "other.example"}},
        {"match": {"prefix": "/"}, "route": {"cluster": "app"}},
    ]);
    let manager = json!({
        "use_remote_address": true,
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": routes}]},
    });
    Envoy::start(socket, manager, &[cluster(app)])
}

fn cluster(app: SocketAddr) -> serde_json::Value {
    let address = json!({"socket_address": {"address": app.ip(), "port_value": app.port()}});
    let endpoints = json!([{"lb_endpoints": [{"endpoint": {"address": address}}]}]);
    json!({"name": "app", "load_assignment": {"cluster_name": "app", "endpoints": endpoints}})
}

async fn exchange(client: &mut HttpClient, target: &str) -> Outcome {
    let headers = [("baggage", "user=7"), ("x-forwarded-proto", "https")];
    let response = client
        .send(request("shop.example", target, &headers))
        .await
        .unwrap();

    let mut forwarded = Vec::new();
    if response.status == 200 {
        let echo = response.echoed();
        forwarded.push(echo["uri"].to_string());
        // Envoy omits the header if an empty result leaves the path as it is. The gateway sends it.
        let original = echo["headers"].get("x-envoy-original-path");
        forwarded.push(original.unwrap_or(&echo["uri"]).to_string());
        for name in ["baggage", "x-forwarded-proto"] {
            forwarded.push(format!("{name}: {}", echo["headers"][name]));
        }
    }
    Outcome {
        status: response.status,
        location: response.header("location").to_owned(),
        forwarded,
    }
}

#[tokio::test]
#[ignore = "needs Envoy: ENVOY names its binary"]
async fn a_gateway_rewrites_and_redirects_as_envoy_does() {
    let app = application("app").await;
    let mut gateway = TestGateway::new().await;
    gateway.env.add_service("app", &[app]);
    configure(&mut gateway, &[ISTIO_GATEWAY, ROUTE]).await;
    let mut via_gateway = HttpClient::new(gateway.connect(PORT).await).await;

    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("envoy");
    let mut envoy = envoy(&socket, app);
    let mut via_envoy = HttpClient::new(with_timeout(envoy.connect(&socket)).await).await;

    for target in TARGETS {
        let expected = exchange(&mut via_envoy, target).await;
        assert_ne!(expected.status, 503, "{target}");
        assert_eq!(
            exchange(&mut via_gateway, target).await,
            expected,
            "{target}"
        );
    }
}

#[tokio::test]
#[ignore = "needs Envoy: ENVOY names its binary"]
async fn a_gateway_fills_in_variables_as_envoy_does() {
    let scene = Scene::new().await;
    let headers = FORMATS.iter().enumerate();
    let headers =
        headers.map(|(n, format)| json!({"header": {"key": format!("x-{n}"), "value": format}}));
    let route = json!({
        "match": {"prefix": "/"},
        "route": {"cluster": "app"},
        "request_headers_to_add": Vec::from_iter(headers),
    });
    let manager = json!({
        "use_remote_address": true,
        "xff_num_trusted_hops": 1,
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
    });
    let tls = json!({
        "require_client_certificate": true,
        "common_tls_context": {
            "tls_certificates": [{
                "certificate_chain": {"inline_string": scene.server.chain},
                "private_key": {"inline_string": scene.server.key},
            }],
            "validation_context": {"trusted_ca": {"inline_string": scene.ca.pem}},
        },
    });

    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("envoy");
    let mut envoy = Envoy::start_with(&socket, Some(tls), manager, &[cluster(scene.app)]);
    let stream = with_timeout(envoy.connect(&socket)).await;
    let connector = TlsConnector::from(Arc::new(scene.client.clone()));
    let handshake = connector.connect("a.test".try_into().unwrap(), stream);
    let mut expected = values(with_timeout(handshake).await.unwrap()).await;

    // Of most repeated headers, Envoy shows only the first line. An authorizer must see all that the backend gets.
    let first = expected.insert("%REQ(x-twice)%", Some("a,b".to_owned()));
    assert_eq!(first.flatten().as_deref(), Some("a"));
    assert_eq!(scene.values_at_gateway().await, expected);
}
