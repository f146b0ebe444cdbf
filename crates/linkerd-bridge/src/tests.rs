// SPDX-License-Identifier: Apache-2.0
//! The client and the server, each against a stand-in sidecar over loopback.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use hbone::OpenError;
use identity::FixedCertificates;
use identity::testing::TestCa;
use mesh::workload::Linkerd;
use spiffe::{LinkerdDomain, SpiffeId, TrustDomain};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::header::{Header, SessionProtocol};
use crate::stream::DETECT_TIMEOUT;
use crate::testing::{Incoming, Sidecar};
use crate::{AcceptError, Client, Payload, Stream, accept};

/// Only guards against a hang.
const LIMIT: Duration = Duration::from_secs(60);
const HTTP_PORT: u16 = 8080;
const OPAQUE_PORT: u16 = 3306;
const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n";

fn id(account: &str) -> SpiffeId {
    SpiffeId::new(&TrustDomain::default(), "shop", account).unwrap()
}

fn domain() -> LinkerdDomain {
    LinkerdDomain::new("linkerd", "cluster.local", &TrustDomain::default()).unwrap()
}

fn name(account: &str) -> String {
    format!("{account}.shop.serviceaccount.identity.linkerd.cluster.local")
}

fn sidecar(issuer: &TestCa, trusted: &TestCa, account: &str) -> Sidecar {
    let (chain, key) = issuer.sidecar_pem(&id(account), &domain());
    Sidecar::from_pem(&chain, &key, trusted.root_pem()).unwrap()
}

async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await;
    (client.unwrap(), listener.accept().await.unwrap().0)
}

/// Connects as `web` to a pod that is expected to be `db`, and returns the stream and the task of the sidecar that answers.
async fn connect(
    ca: &TestCa,
    server: Sidecar,
    (port, payload): (u16, Payload),
) -> (
    Result<Box<Stream>, OpenError>,
    impl Future<Output = Incoming> + use<>,
) {
    let certificates: FixedCertificates = [ca.issue_linkerd(&id("web"), &domain())]
        .into_iter()
        .collect();
    let linkerd = Linkerd {
        admin_ports: Vec::new(),
        relays: Vec::new(),
        server_name: name("db"),
        inbound_port: 4143,
        sidecar: true,
        skipped_ports: Vec::new(),
        opaque_ports: vec![(OPAQUE_PORT, OPAQUE_PORT)],
        uri_identity: None,
    };
    let config = hbone::Config {
        handshake_timeout: LIMIT,
        ..hbone::Config::default()
    };
    let to = SocketAddr::from(([127, 0, 0, 1], port));
    let client = Client::new((&id("web"), &certificates), (&linkerd, to), &config)
        .await
        .unwrap();
    assert_eq!(client.address().port(), 4143);
    let (near, far) = socket_pair().await;
    let accepting = tokio::spawn(async move { server.accept(far).await });
    (client.connect(near, payload).await, async {
        accepting.await.unwrap().unwrap()
    })
}

#[tokio::test]
async fn the_header_names_http_except_on_an_opaque_port() {
    let ca = TestCa::new("root");
    let (http1, http2) = (SessionProtocol::Http1, SessionProtocol::Http2);
    for (port, payload, data, protocol) in [
        (HTTP_PORT, Payload::Unknown, REQUEST, Some(http1)),
        (HTTP_PORT, Payload::Unknown, b"PING\r\n", None),
        (HTTP_PORT, Payload::Unknown, b"", None),
        (HTTP_PORT, Payload::Http(http2), b"PRI", Some(http2)),
        (HTTP_PORT, Payload::Opaque, REQUEST, None),
        (OPAQUE_PORT, Payload::Unknown, REQUEST, None),
        (OPAQUE_PORT, Payload::Http(http1), REQUEST, None),
    ] {
        let (stream, incoming) = connect(&ca, sidecar(&ca, &ca, "db"), (port, payload)).await;
        let mut stream = stream.unwrap();
        stream.write_all(data).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut incoming = incoming.await;
        assert_eq!(
            (incoming.client, incoming.server_name),
            (name("web"), name("db"))
        );
        assert_eq!(
            incoming.header,
            Header {
                protocol,
                ..Header::for_port(port)
            },
            "{payload:?}"
        );
        // It fails without close_notify.
        let mut received = Vec::new();
        incoming.stream.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, data);
        incoming
            .stream
            .write_all(b"after the half-close")
            .await
            .unwrap();
        incoming.stream.shutdown().await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(response, "after the half-close");
    }
}

#[tokio::test]
async fn a_silent_client_reaches_a_server_that_speaks_first() {
    let ca = TestCa::new("root");
    let target = (HTTP_PORT, Payload::Unknown);
    let (stream, incoming) = connect(&ca, sidecar(&ca, &ca, "db"), target).await;
    tokio::time::pause();
    tokio::time::advance(DETECT_TIMEOUT).await;
    tokio::time::resume();
    let greeting = async {
        let mut incoming = incoming.await;
        incoming.stream.write_u8(7).await.unwrap();
        incoming.stream.flush().await.unwrap();
        incoming
    };
    let mut stream = stream.unwrap();
    let (byte, incoming) = tokio::join!(stream.read_u8(), greeting);
    assert_eq!(
        (byte.unwrap(), incoming.header),
        (7, Header::for_port(HTTP_PORT))
    );
}

#[tokio::test]
async fn a_close_without_close_notify_is_an_eof_only_after_data() {
    let ca = TestCa::new("root");
    for (data, expected) in [(&b"ok"[..], Ok(2)), (b"", Err(ErrorKind::ConnectionReset))] {
        let target = (OPAQUE_PORT, Payload::Unknown);
        let (stream, incoming) = connect(&ca, sidecar(&ca, &ca, "db"), target).await;
        let mut incoming = incoming.await;
        incoming.stream.write_all(data).await.unwrap();
        incoming.stream.flush().await.unwrap();
        drop(incoming);
        let read = stream.unwrap().read_to_end(&mut Vec::new()).await;
        assert_eq!(read.map_err(|error| error.kind()), expected);
    }
}

#[tokio::test]
async fn the_client_refuses_another_name_root_or_protocol() {
    let (ca, other) = (TestCa::new("root"), TestCa::new("other"));
    let mut without_alpn = sidecar(&ca, &ca, "db");
    std::sync::Arc::make_mut(&mut without_alpn.server)
        .alpn_protocols
        .clear();
    for (server, expected) in [
        (
            sidecar(&ca, &ca, "cache"),
            "peer is spiffe://cluster.local/ns/shop/sa/cache",
        ),
        (sidecar(&other, &ca, "db"), "untrusted root"),
        (without_alpn, "protocol"),
    ] {
        let (stream, _) = connect(&ca, server, (HTTP_PORT, Payload::Opaque)).await;
        let error = stream.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn the_server_requires_a_trusted_client_the_protocol_and_a_valid_header() {
    let (ca, other) = (TestCa::new("root"), TestCa::new("other"));
    let certificate = ca.issue_linkerd(&id("db"), &domain());
    let trusted = sidecar(&ca, &ca, "web");
    let (mut without_alpn, mut anonymous) = (trusted.clone(), trusted.clone());
    std::sync::Arc::make_mut(&mut without_alpn.client)
        .alpn_protocols
        .clear();
    let no_certificate = rustls::ClientConfig::builder_with_provider(identity::tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    std::sync::Arc::make_mut(&mut anonymous.client).client_auth_cert_resolver =
        no_certificate.client_auth_cert_resolver;
    for (client, port, expected) in [
        (
            trusted.clone(),
            80,
            "spiffe://cluster.local/ns/shop/sa/web to 80",
        ),
        (trusted, 0, "header"),
        (sidecar(&other, &ca, "web"), 80, "unknown_issuer"),
        (anonymous, 80, "no_certificate"),
        (without_alpn, 80, "protocol"),
    ] {
        let (near, far) = socket_pair().await;
        let (server_name, header) = (name("db"), Header::for_port(port));
        let connecting = client.connect(near, &server_name, &header);
        let (_client, accepted) = tokio::join!(connecting, accept(far, &certificate, LIMIT));
        let outcome = match accepted {
            Ok(accepted) => format!("{} to {}", accepted.peer, accepted.header.port),
            Err(AcceptError::Header { .. }) => "header".to_owned(),
            Err(AcceptError::Tls(hbone::ServeError::Handshake(error))) => {
                identity::tls::handshake_reason(&error).to_owned()
            }
            Err(error) => error.to_string(),
        };
        assert_eq!(outcome, expected);
    }
}

#[tokio::test]
async fn a_silent_client_times_out_in_the_handshake() {
    let certificate = TestCa::new("root").issue_linkerd(&id("db"), &domain());
    let (_near, far) = socket_pair().await;
    tokio::time::pause();
    let error = accept(far, &certificate, LIMIT).await.err().unwrap();
    assert_eq!(error.to_string(), "handshake: timed out after 60s");
}
