// SPDX-License-Identifier: Apache-2.0
//! TLS origination to real servers outside the mesh: server verification and client certificates.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use http_body_util::Full;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::waypoint::{ClientCertificate, Protocol, ProxyProtocol, Tls, TrafficPolicy};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SanType};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::harness::{TestEnv, with_timeout};

const SERVER_NAME: &str = "far.example.com";

/// A CA that both sides trust, and a directory of PEM files for the waypoint.
struct ExternalCa {
    issuer: Issuer<'static, KeyPair>,
    root: String,
    files: TempDir,
}

impl ExternalCa {
    fn new() -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let root = params.self_signed(&key).unwrap().pem();
        let ca = Self {
            issuer: Issuer::new(params, key),
            root,
            files: tempfile::tempdir().unwrap(),
        };
        ca.write("ca.pem", &ca.root);
        let (chain, key) = ca.issue(&[SanType::DnsName("client".try_into().unwrap())]);
        ca.write("tls.crt", &chain);
        ca.write("tls.key", &key.serialize_pem());
        ca
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.files.path().join(name), text).unwrap();
    }

    fn file(&self, name: &str) -> String {
        let path: &Path = self.files.path();
        path.join(name).to_str().unwrap().to_owned()
    }

    fn issue(&self, names: &[SanType]) -> (String, KeyPair) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.subject_alt_names = names.to_vec();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        (certificate.pem(), key)
    }

    /// TLS for a server with these SANs, optionally requiring a client certificate.
    fn acceptor(&self, names: &[SanType], require_client_cert: bool) -> TlsAcceptor {
        let mut params = CertificateParams::default();
        params.subject_alt_names = names.to_vec();
        self.acceptor_for(&params, require_client_cert)
    }

    fn acceptor_for(&self, params: &CertificateParams, require_client_cert: bool) -> TlsAcceptor {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .unwrap();
        let builder = if require_client_cert {
            let mut roots = RootCertStore::empty();
            roots.add(self.root()).unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            builder.with_client_cert_verifier(verifier.build().unwrap())
        } else {
            builder.with_no_client_auth()
        };
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        let mut config = builder
            .with_single_cert(vec![certificate.der().clone()], key.into())
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        TlsAcceptor::from(Arc::new(config))
    }

    fn root(&self) -> rustls::pki_types::CertificateDer<'static> {
        use rustls::pki_types::pem::PemObject as _;
        rustls::pki_types::CertificateDer::from_pem_slice(self.root.as_bytes()).unwrap()
    }

    /// TLS settings that trust only this CA.
    fn tls(&self) -> Tls {
        Tls {
            server_name: SERVER_NAME.into(),
            authorities: self.file("ca.pem"),
            ..Tls::default()
        }
    }

    fn client_cert(&self, namespace: &str) -> ClientCertificate {
        ClientCertificate {
            chain: self.file("tls.crt"),
            key: self.file("tls.key"),
            namespace: namespace.into(),
        }
    }
}

fn dns(name: &str) -> SanType {
    SanType::DnsName(name.try_into().unwrap())
}

fn policy(tls: Tls) -> Option<TrafficPolicy> {
    Some(TrafficPolicy {
        tls: Some(tls),
        ..TrafficPolicy::default()
    })
}

/// Starts a web server that responds with the SNI, the ALPN protocol, the number of client certificates and the scheme.
async fn start_https_server(acceptor: TlsAcceptor) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                // Some tests expect the handshake to fail.
                if let Ok(stream) = acceptor.accept(socket).await {
                    serve_tls(stream).await;
                }
            });
        }
    });
    address
}

async fn serve_tls(stream: TlsStream<tokio::net::TcpStream>) {
    let (_, session) = stream.get_ref();
    let sni = session.server_name().unwrap_or("-").to_owned();
    let alpn = session.alpn_protocol().unwrap_or(b"-").to_vec();
    let client_certs = session.peer_certificates().map_or(0, <[_]>::len);
    let alpn = String::from_utf8(alpn).unwrap();
    let body = format!("{sni} {alpn} {client_certs}");
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let scheme = request.uri().scheme_str().unwrap_or("-");
        let body = format!("{body} {scheme}");
        async move {
            Ok::<_, std::convert::Infallible>(http::Response::new(Full::<bytes::Bytes>::from(body)))
        }
    });
    let io = TokioIo::new(stream);
    // A client disconnect is expected.
    let _ = match alpn.as_str() {
        "h2" => {
            http2::Builder::new(TokioExecutor::new())
                .serve_connection(io, service)
                .await
        }
        _ => http1::Builder::new().serve_connection(io, service).await,
    };
}

#[tokio::test]
async fn an_external_server_gets_the_sni_and_is_verified_by_its_certificate() {
    let ca = ExternalCa::new();
    let mut env = TestEnv::new().await;
    let server = start_https_server(ca.acceptor(&[dns(SERVER_NAME)], false)).await;
    let vip = env.add_service("far", &[server]);
    for (protocol, expected) in [
        (Protocol::Http1, format!("{SERVER_NAME} http/1.1 0 -")),
        (Protocol::Http2, format!("{SERVER_NAME} h2 0 https")),
    ] {
        env.serve_with_policy("far", protocol, vec![], policy(ca.tls()));
        for _ in 0..3 {
            let response = env.get(vip, "/").await;
            assert_eq!((response.status, response.body), (200, expected.clone()));
        }
    }
    // Verified by a DNS SAN other than the SNI, or by a URI SAN.
    let identity = "spiffe://cluster.local/ns/far/sa/web";
    let uri = |uri: &str| SanType::URI(uri.try_into().unwrap());
    let address = "https://web.example.com/first";
    let names = [uri(identity), uri(address), dns("other.example.com")];
    let server = start_https_server(ca.acceptor(&names, false)).await;
    let vip = env.add_service("named", &[server]);
    for name in ["other.example.com", identity, address] {
        // The CA certificate is inline in the rule.
        let tls = Tls {
            subject_alt_names: vec!["none.example.com".into(), name.into()],
            authorities: String::new(),
            given_authorities: ca.root.clone(),
            ..ca.tls()
        };
        env.serve_with_policy("named", Protocol::Http1, vec![], policy(tls));
        assert_eq!(env.get(vip, "/").await.status, 200, "{name}");
    }
}

#[tokio::test]
async fn insecure_skip_verify_accepts_a_server_of_another_name_and_ca() {
    let mut env = TestEnv::new().await;
    let acceptor = ExternalCa::new().acceptor(&[dns("other.example.com")], false);
    let vip = env.add_service("far", &[start_https_server(acceptor).await]);
    let ca = ExternalCa::new();

    // The second must not reuse the connection or the session of the first.
    for (insecure_skip_verify, status) in [(true, 200), (false, 503)] {
        let tls = Tls {
            insecure_skip_verify,
            ..ca.tls()
        };
        env.serve_with_policy("far", Protocol::Http1, vec![], policy(tls));
        assert_eq!(env.get(vip, "/").await.status, status);
    }
}

#[tokio::test]
async fn the_proxy_protocol_header_precedes_tls() {
    let ca = ExternalCa::new();
    let mut env = TestEnv::new().await;
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let vip = env.add_service("far", &[listener.local_addr().unwrap()]);

    for (version, start) in [(1, b"PROXY "), (2, b"\r\n\r\n\0\r")] {
        let policy = TrafficPolicy {
            proxy_protocol: Some(ProxyProtocol {
                version,
                tls: Some(ca.tls()),
            }),
            ..TrafficPolicy::default()
        };
        env.serve_with_policy("far", Protocol::Http1, vec![], Some(policy));

        let server = async {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut header = Vec::new();
            while proxy_core::proxy_protocol::parse(&header)
                .unwrap()
                .is_none()
            {
                header.push(socket.read_u8().await.unwrap());
            }
            let acceptor = ca.acceptor(&[dns(SERVER_NAME)], false);
            tokio::spawn(serve_tls(acceptor.accept(socket).await.unwrap()));
            header
        };
        let (response, header) =
            with_timeout(async { tokio::join!(env.get(vip, "/"), server) }).await;

        assert_eq!(response.status, 200, "{response:?}");
        assert!(header.starts_with(start), "{header:?}");
        assert!(header.ends_with(&match version {
            1 => format!(" {}\r\n", vip.port()).into_bytes(),
            _ => vip.port().to_be_bytes().to_vec(),
        }));
    }
}

#[tokio::test]
async fn a_self_signed_ca_certificate_is_accepted_if_it_is_configured_valid_and_names_the_server() {
    let mut env = TestEnv::new().await;
    let other = ExternalCa::new();
    for (name, last_year, is_configured, status) in [
        (SERVER_NAME, 4000, true, 200),
        (SERVER_NAME, 4000, false, 503),
        (SERVER_NAME, 2000, true, 503),
        ("other.example.com", 4000, true, 503),
    ] {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
        let certificate = params.self_signed(&key).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
            )
            .unwrap();
        let server = start_https_server(TlsAcceptor::from(Arc::new(config))).await;
        let vip = env.add_service("far", &[server]);
        let tls = Tls {
            server_name: SERVER_NAME.into(),
            given_authorities: if is_configured {
                certificate.pem()
            } else {
                other.root.clone()
            },
            ..Tls::default()
        };
        env.serve_with_policy("far", Protocol::Http1, vec![], policy(tls));
        assert_eq!(
            env.get(vip, "/").await.status,
            status,
            "{name} {last_year} {is_configured}"
        );
    }
}

#[tokio::test]
async fn a_server_that_fails_verification_gets_no_request() {
    let ca = ExternalCa::new();
    let mut env = TestEnv::new().await;
    let server = start_https_server(ca.acceptor(&[dns("other.example.com")], false)).await;
    let vip = env.add_service("far", &[server]);
    let untrusted = ExternalCa::new();
    let with_san = |name: &str| Tls {
        subject_alt_names: vec![name.into()],
        ..ca.tls()
    };
    for tls in [
        ca.tls(),
        with_san("none.example.com"),
        with_san("spiffe://cluster.local/ns/far/sa/web"),
        with_san("https://web.example.com/first"),
        Tls {
            server_name: "other.example.com".into(),
            given_authorities: untrusted.root.clone(),
            ..Tls::default()
        },
        Tls {
            server_name: "other.example.com".into(),
            given_authorities: "no PEM".into(),
            ..Tls::default()
        },
        Tls {
            server_name: "other.example.com".into(),
            ..untrusted.tls()
        },
        Tls {
            server_name: "other.example.com".into(),
            authorities: String::new(),
            ..Tls::default()
        },
        Tls {
            authorities: ca.file("none"),
            ..ca.tls()
        },
        Tls {
            authorities: ca.file("tls.key"),
            ..ca.tls()
        },
    ] {
        env.serve_with_policy("far", Protocol::Http1, vec![], policy(tls.clone()));
        let response = env.get(vip, "/").await;
        assert_eq!(response.status, 503, "{tls:?}: {response:?}");
        assert!(response.body.contains("UF"), "{tls:?}: {response:?}");
    }
    // A plaintext server.
    let plain = env.add_service("plain", &[crate::harness::application("plain").await]);
    env.serve_with_policy("plain", Protocol::Http1, vec![], policy(ca.tls()));
    assert_eq!(env.get(plain, "/").await.status, 503);
    env.wait_for_metric(&[
        "istio_requests_total",
        "destination_service=\"far.shop.svc.cluster.local\"",
        "response_code=\"503\"",
        "response_flags=\"UF\"",
        "} 10",
    ])
    .await;
}

#[tokio::test]
async fn a_client_certificate_is_presented_only_from_the_waypoints_namespace() {
    let ca = ExternalCa::new();
    let mut env = TestEnv::new().await;
    let server = start_https_server(ca.acceptor(&[dns(SERVER_NAME)], true)).await;
    let vip = env.add_service("far", &[server]);
    let with_client_cert = |cert| Tls {
        certificate: cert,
        ..ca.tls()
    };
    let wrong_key = ClientCertificate {
        key: ca.file("ca.pem"),
        ..ca.client_cert("shop")
    };
    for (cert, status) in [
        (None, 503),
        (Some(ca.client_cert("elsewhere")), 503),
        (Some(wrong_key), 503),
        (Some(ca.client_cert("shop")), 200),
        (Some(ca.client_cert("")), 200),
    ] {
        let tls = with_client_cert(cert.clone());
        env.serve_with_policy("far", Protocol::Http1, vec![], policy(tls));
        let response = env.get(vip, "/").await;
        assert_eq!(response.status, status, "{cert:?}: {response:?}");
        if status == 200 {
            assert_eq!(response.body, format!("{SERVER_NAME} http/1.1 1 -"));
        }
    }
}

#[tokio::test]
async fn tcp_is_relayed_over_tls_until_the_server_closes_with_or_without_close_notify() {
    let ca = ExternalCa::new();
    let mut env = TestEnv::new().await;
    let acceptor = ca.acceptor(&[dns(SERVER_NAME)], false);
    let listener = TcpListener::bind(("127.0.0.2", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for graceful in [true, false] {
            let (socket, _) = listener.accept().await.unwrap();
            let mut stream = acceptor.accept(socket).await.unwrap();
            let mut received = Vec::new();
            while !received.ends_with(b"!") {
                assert_ne!(stream.read_buf(&mut received).await.unwrap(), 0);
            }
            stream.write_all(&received).await.unwrap();
            stream.flush().await.unwrap();
            assert_eq!(stream.read_buf(&mut received).await.unwrap(), 0);
            if graceful {
                stream.shutdown().await.unwrap();
            }
        }
    });
    let vip = env.add_service("far", &[address]);
    env.serve_with_policy("far", Protocol::Tcp, vec![], policy(ca.tls()));
    let sent = format!("{}!", "x".repeat(100_000));
    for graceful in [true, false] {
        let mut stream = env.connect(vip).await;
        stream.write_all(sent.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut received = String::new();
        let end = with_timeout(stream.read_to_string(&mut received)).await;
        assert!(end.is_ok() && received == sent, "{graceful}: {end:?}");
    }
    let total = format!("}} {}", sent.len() * 2);
    env.wait_for_metric(&["istio_tcp_received_bytes_total", &total])
        .await;
    let clean = [
        "istio_tcp_connections_closed_total",
        "response_flags=\"-\"",
        "} 2",
    ];
    env.wait_for_metric(&clean).await;
}

#[tokio::test]
async fn a_wildcard_name_needs_that_very_name_in_the_certificate() {
    let ca = ExternalCa::new();
    let mut env = TestEnv::new().await;
    let tls = Tls {
        subject_alt_names: vec!["*.example.com".into()],
        ..ca.tls()
    };
    for (service, name, status) in [("a", "*.example.com", 200), ("b", SERVER_NAME, 503)] {
        let server = start_https_server(ca.acceptor(&[dns(name)], false)).await;
        let vip = env.add_service(service, &[server]);
        env.serve_with_policy(service, Protocol::Http1, vec![], policy(tls.clone()));
        assert_eq!(env.get(vip, "/").await.status, status, "{name}");
    }
}

#[tokio::test]
async fn by_default_the_certificate_may_be_for_the_requests_host_or_for_the_service() {
    let ca = ExternalCa::new();
    let mut env = TestEnv::new().await;
    let tls = Tls {
        auto_sni: true,
        ..ca.tls()
    };
    for (service, name, is_served) in [
        ("a", "app.shop", true),
        ("b", SERVER_NAME, true),
        ("c", "other.shop", false),
    ] {
        let server = start_https_server(ca.acceptor(&[dns(name)], false)).await;
        let vip = env.add_service(service, &[server]);
        env.serve_with_policy(service, Protocol::Http1, vec![], policy(tls.clone()));

        let response = env.get(vip, "/").await;
        assert_eq!(
            response.body.starts_with("app.shop "),
            is_served,
            "{response:?}"
        );
    }
}

#[tokio::test]
async fn a_server_certificate_that_is_marked_as_a_ca_needs_its_issuer_and_its_name() {
    let ca = ExternalCa::new();
    let other = ExternalCa::new();
    let mut env = TestEnv::new().await;
    for (service, issuer, name, status) in [
        ("a", &ca, SERVER_NAME, 200),
        ("b", &other, SERVER_NAME, 503),
        ("c", &ca, "other.example.com", 503),
    ] {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let server = start_https_server(issuer.acceptor_for(&params, false)).await;
        let vip = env.add_service(service, &[server]);
        env.serve_with_policy(service, Protocol::Http1, vec![], policy(ca.tls()));
        assert_eq!(env.get(vip, "/").await.status, status, "{service}");
    }
}

#[tokio::test]
async fn a_subject_alt_name_may_be_any_uri() {
    let ca = ExternalCa::new();
    let mut env = TestEnv::new().await;
    let tls = Tls {
        subject_alt_names: vec!["urn:example:db".into()],
        ..ca.tls()
    };
    for (service, uri, status) in [("a", "urn:example:db", 200), ("b", "urn:example:web", 503)] {
        let server =
            start_https_server(ca.acceptor(&[SanType::URI(uri.try_into().unwrap())], false)).await;
        let vip = env.add_service(service, &[server]);
        env.serve_with_policy(service, Protocol::Http1, vec![], policy(tls.clone()));
        assert_eq!(env.get(vip, "/").await.status, status, "{uri}");
    }
}

#[tokio::test]
async fn a_server_that_its_cas_list_revokes_is_refused() {
    for (listed, expected) in [(7, 503), (8, 200)] {
        let ca = ExternalCa::new();
        let list = crate::gateway::pki::revocation_list(&ca.issuer, listed.into());
        ca.write("ca.crt", &ca.root);
        ca.write("ca.crl", &list);
        let mounted = Tls {
            authorities: ca.file("ca.crt"),
            ..ca.tls()
        };
        let inline = Tls {
            given_authorities: ca.root.clone() + &list,
            ..ca.tls()
        };

        let mut params = CertificateParams::new([SERVER_NAME.to_owned()]).unwrap();
        params.serial_number = Some(7.into());
        let server = start_https_server(ca.acceptor_for(&params, false)).await;
        let mut env = TestEnv::new().await;
        let vip = env.add_service("far", &[server]);
        for tls in [mounted, inline] {
            env.serve_with_policy("far", Protocol::Http1, vec![], policy(tls));
            assert_eq!(env.get(vip, "/").await.status, expected);
        }
    }
}
