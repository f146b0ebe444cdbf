// SPDX-License-Identifier: Apache-2.0
//! Envoy's variables in the headers of a VirtualService, for a client with a certificate behind a trusted proxy.
//!
//! `ENVOY=/path/to/envoy .ci/full envoy` compares the values with Envoy's.

use std::collections::BTreeMap;

use l7_rules::settings::Settings;
use proto::waypoint as wire;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};

use super::fixture::{HttpClient, PORT, TestGateway, https, request};
use super::manifests::{ISTIO_GATEWAY, PLAIN_GATEWAY, configure, route};
use super::pki::Ca;
use crate::harness::application;

pub(super) const FORMATS: [&str; 27] = [
    "https://%REQ(:authority)%%REQ(:path)%",
    "%REQ(:METHOD)% %REQUEST_HEADER(:scheme)% %PROTOCOL%",
    "%REQ(x-twice)%",
    "%REQ(x-missing?:method)%",
    "%REQ(:path):4%",
    "<%REQ(x-missing)%>",
    "%REQ(x-missing)%",
    "100%% %REQ(:method)%",
    "%DOWNSTREAM_REMOTE_ADDRESS%",
    "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%",
    "%DOWNSTREAM_REMOTE_PORT%",
    "%REQUESTED_SERVER_NAME% %DOWNSTREAM_TLS_VERSION%",
    "%DOWNSTREAM_PEER_CERT%",
    "%DOWNSTREAM_PEER_URI_SAN%",
    "%DOWNSTREAM_PEER_DNS_SAN%",
    "%DOWNSTREAM_PEER_SUBJECT%",
    "%DOWNSTREAM_PEER_ISSUER%",
    "%DOWNSTREAM_PEER_SERIAL%",
    "%DOWNSTREAM_PEER_FINGERPRINT_256%",
    "%DOWNSTREAM_LOCAL_DNS_SAN%",
    "%DOWNSTREAM_LOCAL_URI_SAN%",
    "%DOWNSTREAM_LOCAL_SUBJECT%",
    "%START_TIME%",
    "t=%START_TIME(%s.%3f)%",
    "%START_TIME(%Y/%m/%d %H:%M:%S.%f %z)%",
    "%START_TIME(%F %T.%E6f %Ez %Z)%",
    "%START_TIME(%a, %d %b %H:%M:%E3S)%",
];

/// A gateway whose route sets the header `x-N` to the format with that position.
pub(super) struct Scene {
    gateway: TestGateway,
    pub(super) app: std::net::SocketAddr,
    pub(super) ca: Ca,
    pub(super) server: wire::GatewaySecret,
    pub(super) client: rustls::ClientConfig,
}

impl Scene {
    pub(super) async fn new() -> Self {
        let app = application("app").await;
        let mut gateway = TestGateway::new().await;
        gateway.env.add_service("app", &[app]);
        gateway.env.state.update_settings(Some(Settings {
            trusted_hops: 1,
            ..Settings::default()
        }));

        let headers = FORMATS.iter().enumerate();
        let headers = BTreeMap::from_iter(headers.map(|(n, format)| (format!("x-{n}"), format)));
        let route = json!({
            "apiVersion": "networking.istio.io/v1",
            "kind": "VirtualService",
            "metadata": {"name": "web", "namespace": "shop"},
            "spec": {"hosts": ["*"], "gateways": ["edge"], "http": [{
                "headers": {"request": {"set": headers}},
                "route": [{"destination": {"host": "app"}}],
            }]},
        });
        let plain = configure(&mut gateway, &[ISTIO_GATEWAY, &route.to_string()]).await;

        // The route stays attached if its listener gets TLS.
        let ca = Ca::new("partners");
        let server = ca.issue(&["a.test"]);
        gateway.secret("shop/site", &server);
        let mut tls = https("", "", &["shop/site"]).tls.unwrap();
        tls.client_validation = Some(wire::ClientValidation {
            authorities: ca.pem.clone(),
            mode: wire::client_validation::Mode::Required.into(),
            ..wire::ClientValidation::default()
        });
        let mut listeners = plain.listeners.into_iter();
        let edge = listeners.find(|listener| listener.name.starts_with("shop/edge/"));
        let listener = wire::Listener {
            kind: wire::listener::Kind::Https.into(),
            tls: Some(tls),
            ..edge.unwrap()
        };
        gateway.listen(vec![listener]).await;

        let own = ca.issue(&["spiffe://a/one", "c.test", "spiffe://a/two", "d.test"]);
        Self {
            client: ca.client(Some(&own)),
            gateway,
            app,
            ca,
            server,
        }
    }

    pub(super) async fn values_at_gateway(&self) -> BTreeMap<&'static str, Option<String>> {
        values(self.gateway.tls(&self.client, "a.test").await.unwrap()).await
    }
}

/// What the application gets for each format. The digits of a time are replaced with zeros.
pub(super) async fn values(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> BTreeMap<&'static str, Option<String>> {
    let headers = [
        ("x-forwarded-for", "198.51.100.1, 192.0.2.7"),
        ("x-twice", "a"),
        ("x-twice", "b"),
    ];
    let mut client = HttpClient::new(stream).await;
    let response = client.send(request("a.test", "/cart?id=1", &headers)).await;
    let echo = response.unwrap().echoed();

    let value = |n: usize, format: &str| {
        let text = echo["headers"][format!("x-{n}")].as_str()?;
        let is_masked = |c: char| c.is_ascii_digit() && format.contains("START_TIME");
        Some(text.replace(is_masked, "0"))
    };
    let formats = FORMATS.into_iter().enumerate();
    formats
        .map(|(n, format)| (format, value(n, format)))
        .collect()
}

#[tokio::test]
async fn headers_describe_the_client_behind_a_trusted_proxy() {
    let values = Scene::new().await.values_at_gateway().await;

    for (format, expected) in [
        (FORMATS[0], Some("https://a.test/cart?id=1")),
        ("%REQ(x-missing)%", None),
        ("%DOWNSTREAM_REMOTE_ADDRESS%", Some("192.0.2.7:0")),
        (
            "%DOWNSTREAM_PEER_URI_SAN%",
            Some("spiffe://a/one,spiffe://a/two"),
        ),
        ("%DOWNSTREAM_PEER_ISSUER%", Some("CN=partners")),
        ("t=%START_TIME(%s.%3f)%", Some("t=0000000000.000")),
    ] {
        assert_eq!(values[format].as_deref(), expected, "{format}");
    }
    let certificate = values["%DOWNSTREAM_PEER_CERT%"].as_deref().unwrap();
    assert!(certificate.starts_with("-----BEGIN%20CERTIFICATE-----%0A"));
}

#[tokio::test]
async fn an_http_route_fills_in_known_variables_and_leaves_other_text() {
    let route = route(
        "[{backendRefs: [{name: app, port: 80}], filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [
           {name: x-method, value: '%REQ(:method)%'}, {name: x-copy, value: '%REQ(x-missing)%'},
           {name: x-text, value: 'caf%C3%A9 100%%'}]}}]}]",
    );
    let mut gateway = TestGateway::new().await;
    gateway.env.add_service("app", &[application("app").await]);
    configure(&mut gateway, &[PLAIN_GATEWAY, &route]).await;

    let mut client = HttpClient::new(gateway.connect(PORT).await).await;
    let response = client
        .send(request("a.test", "/", &[("x-copy", "forged")]))
        .await;
    let echo = response.unwrap().echoed();
    let seen = ["x-method", "x-copy", "x-text"].map(|name| echo["headers"][name].as_str());
    assert_eq!(seen, [Some("GET"), None, Some("caf%C3%A9 100%%")]);
}
