// SPDX-License-Identifier: Apache-2.0
//! TLS listeners: SNI, certificates and their reload, resumption, client certificates, and passthrough.

use std::sync::Arc;

use http::{Request, Version};
use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message as _;
use proto::waypoint as wire;
use proto::waypoint::client_validation::Mode;
use proto::waypoint::listener::Kind;
use proto::{GATEWAY_SECRET_TYPE_URL, WAYPOINT_TYPE_URL};
use rcgen::{KeyPair, PKCS_RSA_SHA256};
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider};
use rustls::server::WebPkiClientVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, HandshakeKind, ServerConfig};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::fixture::{
    HttpClient, OTHER_PORT, PORT, TestGateway, gateway, handshake, http_route, https, listener,
    read_until_closed, request, tls_route,
};
use super::pki::{Ca, der, key};
use crate::collectors::{start_collector, tracing_config, value};
use crate::harness::{echo_request, id, read_response, serve_http1, tcp_echo, with_timeout};
use crate::policies::{condition, policy};
use crate::rules::{backend_ref, destination};
use crate::tls::{client_hello, named_echo};

/// A gateway with the secret `shop/any` for `*.a.test`, and an application behind the listeners `a` and `b`.
async fn setup() -> (TestGateway, Ca) {
    let (mut gw, ca) = (TestGateway::new().await, Ca::new("server"));
    gw.secret("shop/any", &ca.issue(&["a.test", "*.a.test"]));
    gw.application("app", &["a", "b"]).await;
    (gw, ca)
}

async fn presents(
    gw: &TestGateway,
    client: &ClientConfig,
    sni: &str,
    secret: &wire::GatewaySecret,
) -> bool {
    let stream = gw.tls(client, sni).await.unwrap();
    stream.get_ref().1.peer_certificates().unwrap()[0] == der(&secret.chain)
}

fn validating(mode: Mode, authorities: &str, names: &[&str]) -> wire::Listener {
    let mut listener = https("a", "", &["shop/any"]);
    listener.tls.as_mut().unwrap().client_validation = Some(wire::ClientValidation {
        authorities_with_crls: String::new(),
        authorities: authorities.into(),
        mode: mode.into(),
        subject_alt_names: names.iter().map(ToString::to_string).collect(),
    });
    listener
}

/// `None` if the client is refused. Otherwise, whether the backend receives its certificate.
async fn admitted(gw: &TestGateway, client: &ClientConfig) -> Option<bool> {
    let mut http = HttpClient::new(gw.tls(client, "a.test").await.ok()?).await;
    let echo = http.send(request("a.test", "/", &[])).await.ok()?.echoed();
    Some(echo["headers"].get("x-forwarded-client-cert").is_some())
}

#[tokio::test]
async fn the_sni_chooses_the_listener_and_a_host_of_another_gets_421() {
    let (mut gw, ca) = setup().await;
    gw.application("exact", &["exact"]).await;
    let listeners = [("a", "*.a.test"), ("exact", "x.a.test")];
    gw.listen(
        listeners
            .map(|(name, host)| https(name, host, &["shop/any"]))
            .into(),
    )
    .await;
    let client = ca.client(None);
    for (sni, host, expected) in [
        ("x.a.test", "x.a.test", "exact"),
        ("y.a.test", "z.a.test", "app"),
        ("y.a.test", "x.a.test", "421"),
        ("x.a.test", "y.a.test", "421"),
    ] {
        let mut http = HttpClient::new(gw.tls(&client, sni).await.unwrap()).await;
        assert_eq!(http.ask(host).await, expected, "{sni} {host}");
    }
    assert!(gw.tls(&client, "a.test").await.is_err());
    gw.refused("no_listener", "no listener accepts SNI \"a.test\"")
        .await;

    let mut plain = gw.connect(PORT).await;
    plain.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert_eq!(read_until_closed(plain).await, "");
    gw.refused("client_hello", "not a TLS ClientHello").await;
}

#[tokio::test]
async fn both_tls_versions_and_both_http_versions_carry_a_large_body() {
    let (mut gw, ca) = setup().await;
    gw.listen(vec![https("a", "", &["shop/any"])]).await;
    for (version, alpn) in [
        (&TLS12, "h2"),
        (&TLS13, "h2"),
        (&TLS12, "http/1.1"),
        (&TLS13, "http/1.1"),
    ] {
        let mut client = ca.client_with(default_provider(), &[version], None);
        client.alpn_protocols = vec![alpn.into()];
        let stream = gw.tls(&client, "a.test").await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(alpn.as_bytes()));
        let body = Full::from(vec![7; 1 << 20]);
        let response = if alpn == "h2" {
            let connecting =
                hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
            let (mut sender, connection) = connecting.await.unwrap();
            tokio::spawn(connection);
            let post = Request::post("https://a.test/").version(Version::HTTP_2);
            read_response(
                with_timeout(sender.send_request(post.body(body).unwrap()))
                    .await
                    .unwrap(),
            )
            .await
        } else {
            let post = Request::post("/")
                .header("host", "a.test")
                .body(body)
                .unwrap();
            HttpClient::new(stream).await.send(post).await.unwrap()
        };
        let echo = response.echoed();
        assert_eq!(echo["bytes"], 1 << 20);
        assert_eq!(echo["headers"]["x-forwarded-proto"], "https");
    }

    let mut modern = https("a", "", &["shop/any"]);
    modern.tls.as_mut().unwrap().no_tls12 = true;
    gw.listen(vec![modern]).await;
    assert!(
        gw.tls(
            &ca.client_with(default_provider(), &[&TLS12], None),
            "a.test"
        )
        .await
        .is_err()
    );
    gw.refused("handshake", "TLS handshake on listener a failed")
        .await;
    assert!(gw.tls(&ca.client(None), "a.test").await.is_ok());
}

#[tokio::test]
async fn the_certificate_fits_the_sni_and_the_clients_algorithms() {
    let (mut gw, ca) = setup().await;
    let ecdsa = ca.issue(&["*.b.test"]);
    let rsa = ca.issue_for(
        &KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap(),
        &["x.b.test"],
    );
    gw.secret("shop/ecdsa", &ecdsa);
    gw.secret("shop/rsa", &rsa);
    gw.listen(vec![https(
        "a",
        "",
        &["shop/missing", "shop/any", "shop/rsa", "shop/ecdsa"],
    )])
    .await;
    assert!(presents(&gw, &ca.client(None), "x.b.test", &ecdsa).await);
    assert!(gw.tls(&ca.client(None), "a.test").await.is_ok());
    let mut rsa_only = default_provider();
    rsa_only.cipher_suites = vec![cipher_suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256];
    assert!(
        presents(
            &gw,
            &ca.client_with(rsa_only, &[&TLS12], None),
            "x.b.test",
            &rsa
        )
        .await
    );

    assert_eq!(
        gw.problems(),
        ["listener a: secret shop/missing has not been received from the control plane"]
    );
    let dump = gw.dump();
    let summary = &dump["certificates"]["shop/rsa"];
    assert_eq!(
        (&summary["dnsNames"][0], &summary["keyType"]),
        (&"x.b.test".into(), &"RSA".into())
    );
    assert!(summary["notAfter"].as_i64().unwrap() > 2_000_000_000);
    assert!(dump["routes"]["app"]["listeners"]["a"].is_array());
    assert!(!dump.to_string().contains(rsa.key.lines().nth(2).unwrap()));
}

#[tokio::test]
async fn a_certificate_is_reloaded_and_a_bad_one_fails_only_its_listener() {
    let (mut gw, ca) = setup().await;
    let (old, new) = (ca.issue(&["b.test"]), ca.issue(&["b.test"]));
    gw.secret("shop/b", &old);
    gw.listen(vec![
        https("a", "a.test", &["shop/any"]),
        https("b", "b.test", &["shop/b"]),
    ])
    .await;
    let client = ca.client(None);
    assert!(presents(&gw, &client, "b.test", &old).await);
    let mut open = HttpClient::new(gw.tls(&client, "b.test").await.unwrap()).await;
    assert_eq!(open.ask("b.test").await, "app");
    gw.secret("shop/b", &new);
    assert!(presents(&gw, &client, "b.test", &new).await);

    let mismatched = wire::GatewaySecret {
        key: old.key,
        ..new
    };
    let rejections = gw.push_bytes(
        GATEWAY_SECRET_TYPE_URL,
        "shop/b",
        mismatched.encode_to_vec(),
    );
    assert_eq!(
        rejections[0].reason,
        "GatewaySecret shop/b: key: it does not belong to the first certificate"
    );
    assert!(gw.tls(&client, "b.test").await.is_err());
    gw.refused("no_certificate", "listener b cannot terminate TLS")
        .await;
    assert!(gw.tls(&client, "a.test").await.is_ok());
    assert_eq!(open.ask("b.test").await, "app");
}

#[tokio::test]
async fn client_certificates_are_validated_in_each_mode() {
    let (mut gw, ca) = setup().await;
    let clients = Ca::new("clients");
    let valid = clients.issue(&["c.test", "spiffe://outside/c", "c@a.test"]);
    let foreign = Ca::new("other").issue(&["c.test"]);
    let (trusted, with_xfcc, without_xfcc) = (&*clients.pem, Some(true), Some(false));
    // The outcome for no certificate, a valid one, and one of another CA.
    for (listener, expected) in [
        (
            validating(Mode::Required, trusted, &[]),
            [None, with_xfcc, None],
        ),
        (
            validating(Mode::Optional, trusted, &[]),
            [without_xfcc, with_xfcc, None],
        ),
        (
            validating(Mode::InsecureFallback, trusted, &[]),
            [without_xfcc, with_xfcc, without_xfcc],
        ),
        (
            validating(Mode::Required, trusted, &["c.test"]),
            [None, with_xfcc, None],
        ),
        (
            validating(Mode::Required, trusted, &["spiffe://outside/c"]),
            [None, with_xfcc, None],
        ),
        (
            validating(Mode::Required, trusted, &["d.test", "spiffe://outside/d"]),
            [None; 3],
        ),
        (
            validating(Mode::Required, trusted, &["c@a.test"]),
            [None, with_xfcc, None],
        ),
        (validating(Mode::Required, "", &[]), [None; 3]),
        (
            validating(Mode::Optional, "not PEM", &[]),
            [without_xfcc, None, None],
        ),
    ] {
        gw.listen(vec![listener.clone()]).await;
        for version in [&TLS12, &TLS13] {
            for (own, expected) in [None, Some(&valid), Some(&foreign)]
                .into_iter()
                .zip(expected)
            {
                let client = ca.client_with(default_provider(), &[version], own);
                assert_eq!(
                    admitted(&gw, &client).await,
                    expected,
                    "{version:?} {listener:?}"
                );
            }
        }
    }
    gw.refused("client_certificate", "UnknownIssuer").await;
    assert_eq!(
        gw.problems(),
        ["listener a: CA certificates for clients: no certificate found"]
    );
}

#[tokio::test]
async fn a_version_1_certificate_works_for_a_server_and_for_a_client() {
    let (mut gw, ca) = setup().await;
    let secret = wire::GatewaySecret {
        chain: include_str!("../../../../crates/model/tests/support/version1.crt").into(),
        key: include_str!("../../../../crates/model/tests/support/version1.key").into(),
    };
    gw.listen(vec![validating(Mode::Required, &secret.chain, &[])])
        .await;
    let other_key = ca.issue(&["c.test"]);
    for version in [&TLS12, &TLS13] {
        for (holder, expected) in [(&secret, Some(true)), (&other_key, None)] {
            let signing = default_provider()
                .key_provider
                .load_private_key(key(holder));
            let certified = CertifiedKey::new(vec![der(&secret.chain)], signing.unwrap());
            let mut client = ca.client_with(default_provider(), &[version], None);
            client.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
            assert_eq!(admitted(&gw, &client).await, expected, "{version:?}");
        }
    }

    gw.secret("shop/any", &secret);
    assert_eq!(gw.problems(), [""; 0]);
    // This client is rustls, which rejects the certificate once it has received it.
    let error = gw.tls(&ca.client(None), "a.test").await.unwrap_err();
    assert!(
        error.to_string().contains("UnsupportedCertVersion"),
        "{error}"
    );
}

#[tokio::test]
async fn a_span_has_the_scheme_of_its_listener() {
    let (mut gw, ca) = setup().await;
    let mut otel = start_collector().await;
    gw.env.add_service("otel", &[otel.address]);
    gw.listen(vec![https("a", "", &["shop/any"])]).await;
    let settings = wire::Waypoint {
        telemetry: Some(wire::Telemetry {
            tracing: Some(tracing_config(1_000_000)),
            ..wire::Telemetry::default()
        }),
        ..wire::Waypoint::default()
    };
    gw.push(WAYPOINT_TYPE_URL, "shop/wp", &settings);
    assert_eq!(admitted(&gw, &ca.client(None)).await, Some(false));
    let export = with_timeout(otel.traces.recv()).await.unwrap();
    let span = &export.resource_spans[0].scope_spans[0].spans[0];
    assert_eq!(value(&span.attributes, "http.url"), "https://a.test/");
}

#[tokio::test]
async fn neither_a_session_nor_an_open_connection_bypasses_client_validation() {
    for version in [&TLS12, &TLS13] {
        let (mut gw, ca) = setup().await;
        let required = || validating(Mode::Required, &ca.pem, &[]);
        let other_port = wire::Listener {
            name: "b".into(),
            port: OTHER_PORT.into(),
            ..required()
        };
        gw.listen(vec![https("a", "", &["shop/any"]), other_port])
            .await;
        let client = ca.client_with(default_provider(), &[version], None);
        assert_eq!(admitted(&gw, &client).await, Some(false));
        // An unrelated update keeps the sessions.
        gw.secret("shop/unused", &ca.issue(&["unused.test"]));
        let stream = gw.tls(&client, "a.test").await.unwrap();
        assert_eq!(
            stream.get_ref().1.handshake_kind(),
            Some(HandshakeKind::Resumed)
        );
        let mut open = HttpClient::new(stream).await;
        assert_eq!(open.ask("a.test").await, "app");

        if let Ok(stream) = handshake(gw.connect(OTHER_PORT).await, &client, "a.test").await {
            assert_eq!(
                stream.get_ref().1.handshake_kind(),
                Some(HandshakeKind::Full)
            );
        }
        gw.refused(
            "client_certificate",
            "listener b failed: peer sent no certificates",
        )
        .await;

        assert_eq!(admitted(&gw, &client).await, Some(false));
        gw.listen(vec![required()]).await;
        assert_eq!(admitted(&gw, &client).await, None);
        open.closed().await;
    }
}

#[tokio::test]
async fn passthrough_and_termination_share_a_port() {
    let (mut gw, ca) = setup().await;
    gw.env.add_service("raw", &[named_echo("raw").await]);
    gw.env.add_service("echo", &[tcp_echo().await]);
    gw.route("raw", &["pass"], &["x.b.test"], tls_route("raw"));
    gw.route("echo", &["end"], &[], tls_route("echo"));
    let terminating = wire::Listener {
        kind: Kind::TlsTerminate.into(),
        ..https("end", "x.a.test", &["shop/any"])
    };
    let passing = listener("pass", Kind::TlsPassthrough, PORT, "*.b.test");
    gw.listen(vec![
        passing,
        terminating,
        https("a", "a.test", &["shop/any"]),
    ])
    .await;

    let (mut stream, hello) = (gw.connect(PORT).await, client_hello("x.b.test"));
    for chunk in hello.chunks(100) {
        stream.write_all(chunk).await.unwrap();
    }
    stream.shutdown().await.unwrap();
    let mut received = Vec::new();
    with_timeout(stream.read_to_end(&mut received))
        .await
        .unwrap();
    assert_eq!(received, [b"raw", &hello[..]].concat());

    let mut unrouted = gw.connect(PORT).await;
    unrouted.write_all(&client_hello("y.b.test")).await.unwrap();
    assert_eq!(read_until_closed(unrouted).await, "");

    let (mut reader, mut writer) =
        tokio::io::split(gw.tls(&ca.client(None), "x.a.test").await.unwrap());
    let sent: Vec<u8> = (0..300_000_u32).map(|index| (index % 251) as u8).collect();
    let writing = async {
        writer.write_all(&sent).await?;
        writer.shutdown().await
    };
    let mut received = Vec::new();
    with_timeout(async { tokio::try_join!(writing, reader.read_to_end(&mut received)) })
        .await
        .unwrap();
    assert!(received == sent);
    assert_eq!(admitted(&gw, &ca.client(None)).await, Some(false));
}

#[tokio::test]
async fn the_backend_gets_the_gateways_current_client_certificate() {
    let (mut gw, ca) = (TestGateway::new().await, Ca::new("backend"));
    let (provider, server) = (Arc::new(default_provider()), ca.issue(&["backend.test"]));
    let verifier =
        WebPkiClientVerifier::builder_with_provider(ca.roots().into(), Arc::clone(&provider));
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(verifier.allow_unauthenticated().build().unwrap())
        .with_single_cert(vec![der(&server.chain)], key(&server))
        .unwrap();
    let (acceptor, socket) = (
        TlsAcceptor::from(Arc::new(config)),
        TcpListener::bind("127.0.0.2:0").await.unwrap(),
    );
    gw.env.add_service("app", &[socket.local_addr().unwrap()]);
    let (old, new) = (ca.issue(&["gateway.test"]), ca.issue(&["gateway.test"]));
    let old_der = der(&old.chain);
    tokio::spawn(async move {
        while let Ok((socket, _)) = socket.accept().await {
            // Without its certificate, the gateway starts no handshake.
            let Ok(stream) = acceptor.accept(socket).await else {
                continue;
            };
            let name = match stream.get_ref().1.peer_certificates() {
                Some(chain) if chain[0] == old_der => "old",
                Some(_) => "new",
                None => "anonymous",
            };
            tokio::spawn(serve_http1(stream, move |request| async move {
                let mut response = echo_request(name, request).await;
                response
                    .headers_mut()
                    .insert("connection", "close".parse().unwrap());
                response
            }));
        }
    });
    let mut to = destination("app");
    to.traffic_policy.get_or_insert_default().tls = Some(wire::Tls {
        server_name: "backend.test".into(),
        given_authorities: ca.pem.clone(),
        ..wire::Tls::default()
    });
    let backend = wire::HttpBackend {
        target: Some(wire::http_backend::Target::Destination(to)),
        ..backend_ref("app", 1)
    };
    gw.route("app", &["a"], &[], http_route("app", backend));
    gw.configure(&wire::Gateway {
        backend_certificate: "shop/client".into(),
        ..gateway(vec![listener("a", Kind::Http, PORT, "")])
    })
    .await;
    let mut client = HttpClient::new(gw.connect(PORT).await).await;
    assert_eq!(client.ask("x").await, "503");
    for (secret, name) in [(&old, "old"), (&new, "new")] {
        gw.secret("shop/client", secret);
        assert_eq!(client.ask("x").await, name);
    }
    gw.remove(GATEWAY_SECRET_TYPE_URL, "shop/client");
    assert_eq!(client.ask("x").await, "503");
}

/// A gateway with one `ISTIO_MUTUAL` listener that accepts these identities, or all if there are none.
async fn with_mesh_listener(identities: &[&str]) -> (TestGateway, Ca) {
    let (mut gw, ca) = setup().await;
    let mut listener = validating(Mode::Required, "", identities);
    let tls = listener.tls.as_mut().unwrap();
    tls.mesh_certificates = true;
    tls.certificates.clear();
    gw.listen(vec![listener]).await;
    (gw, ca)
}

/// The `x-forwarded-client-cert` that the backend receives. `None` if the client is refused.
async fn call_as(gw: &TestGateway, certificate: &identity::WorkloadCertificate) -> Option<String> {
    let server = gw.env.waypoint().local.identity.clone();
    let mut client =
        ClientConfig::clone(&identity::tls::client_config(certificate, &[server]).unwrap());
    client.alpn_protocols = vec![b"istio-http/1.1".to_vec(), b"istio".to_vec()];

    let mut http = HttpClient::new(gw.tls(&client, "a.test").await.ok()?).await;
    let echo = http.send(request("a.test", "/", &[])).await.ok()?.echoed();
    Some(echo["headers"]["x-forwarded-client-cert"].to_string())
}

const ALICE: &str = "spiffe://cluster.local/ns/shop/sa/alice";

#[tokio::test]
async fn istio_mutual_authenticates_a_client_of_the_mesh() {
    let (gw, _) = with_mesh_listener(&[]).await;

    let forwarded = call_as(&gw, &gw.env.ca.issue(&id(ALICE))).await.unwrap();

    assert!(forwarded.contains(&format!("URI={ALICE}")), "{forwarded}");
}

#[tokio::test]
async fn istio_mutual_refuses_a_certificate_of_another_ca() {
    let (gw, _) = with_mesh_listener(&[]).await;
    let other = identity::testing::TestCa::new("other").also_trusting(&gw.env.ca);

    assert_eq!(call_as(&gw, &other.issue(&id(ALICE))).await, None);
    gw.refused("client_certificate", "invalid peer certificate")
        .await;
}

#[tokio::test]
async fn istio_mutual_accepts_only_its_subject_alt_names() {
    let (gw, _) = with_mesh_listener(&[ALICE]).await;
    let bob = gw
        .env
        .ca
        .issue(&id("spiffe://cluster.local/ns/shop/sa/bob"));

    assert!(call_as(&gw, &gw.env.ca.issue(&id(ALICE))).await.is_some());
    assert_eq!(call_as(&gw, &bob).await, None);
    gw.refused("client_certificate", "subjectAltNames").await;
}

#[tokio::test]
async fn a_client_that_offers_only_http_1_0_is_served() {
    let (mut gw, ca) = setup().await;
    gw.listen(vec![https("a", "", &["shop/any"])]).await;
    let mut client = ca.client(None);
    client.alpn_protocols = vec![b"http/1.0".to_vec()];
    assert_eq!(admitted(&gw, &client).await, Some(false));
}

#[tokio::test]
async fn a_wildcard_server_is_no_way_around_a_policy_on_the_sni() {
    let (mut gw, ca) = setup().await;
    let server = |name, host| wire::Listener {
        dialect: wire::Dialect::Istio.into(),
        ..https(name, host, &["shop/any"])
    };
    gw.listen(vec![
        server("a", ""),
        server("b", "admin.a.test"),
        server("c", "www.a.test"),
    ])
    .await;
    let admin = condition(
        wire::Attribute::ServerName,
        wire::pattern::Kind::Exact("admin.a.test".into()),
    );
    let settings = wire::Waypoint {
        policies: vec![policy("no-admin", wire::PolicyAction::Deny, &[&[admin]])],
        ..wire::Waypoint::default()
    };
    gw.push(WAYPOINT_TYPE_URL, "shop/wp", &settings);

    for (sni, host, expected) in [
        ("admin.a.test", "admin.a.test", "403"),
        ("other.a.test", "admin.a.test", "421"),
        ("other.a.test", "ADMIN.a.test.:443", "421"),
        ("other.a.test", "www.a.test", "app"),
    ] {
        let mut http = HttpClient::new(gw.tls(&ca.client(None), sni).await.unwrap()).await;
        assert_eq!(http.ask(host).await, expected, "{sni} {host}");
    }
}
