// SPDX-License-Identifier: Apache-2.0
//! Tests against loopback servers, which only the tests' own address filter allows.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use super::*;

const KEYS: &str = r#"{"keys": []}"#;

fn only_localhost(address: IpAddr) -> Option<&'static str> {
    (address != IpAddr::V4(Ipv4Addr::LOCALHOST)).then_some("is not the test server")
}

fn fetcher() -> JwksFetcher {
    JwksFetcher::with_roots(RootCertStore::empty().into(), only_localhost)
}

fn ok(body: &str) -> String {
    format!(
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}

fn redirect(location: &str) -> String {
    format!("HTTP/1.1 302 Found\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n")
}

struct Server {
    address: SocketAddr,
    /// The requested paths.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// Serves the response that `respond` returns for each path. If it is empty, the server never responds.
    async fn start(
        tls: Option<TlsAcceptor>,
        respond: impl Fn(SocketAddr, &str) -> String + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let (recorded, respond) = (Arc::clone(&requests), Arc::new(respond));
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let (recorded, respond, tls) =
                    (Arc::clone(&recorded), Arc::clone(&respond), tls.clone());
                let respond = move |path: &str| {
                    recorded.lock().push(path.to_owned());
                    respond(address, path)
                };
                tokio::spawn(async move {
                    match tls {
                        None => serve_connection(socket, respond).await,
                        // A client that does not trust the certificate is expected here.
                        Some(tls) => {
                            if let Ok(stream) = tls.accept(socket).await {
                                serve_connection(stream, respond).await;
                            }
                        }
                    }
                });
            }
        });
        Self { address, requests }
    }

    fn uri(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }
}

async fn serve_connection(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    respond: impl Fn(&str) -> String,
) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read_u8().await {
            Ok(byte) => head.push(byte),
            Err(_) => return,
        }
    }
    let head = String::from_utf8(head).unwrap();
    let response = respond(head.split(' ').nth(1).unwrap_or_default());
    if response.is_empty() {
        return std::future::pending().await;
    }
    // The client may close the connection early.
    let _ = stream.write_all(response.as_bytes()).await;
    let _ = stream.shutdown().await;
}

async fn fetch(fetcher: &JwksFetcher, uri: &str) -> Result<FetchedJwks, String> {
    let source = JwksSource::uri(uri, Duration::from_secs(60));
    fetcher.fetch(&source).await
}

#[tokio::test]
async fn each_fetch_returns_the_current_jwks() {
    let attempt = AtomicUsize::new(0);
    let server = Server::start(None, move |_, _| {
        let attempt = attempt.fetch_add(1, Ordering::Relaxed);
        let body = format!(r#"{{"keys": [{{"kid": "{attempt}"}}]}}"#);
        ok(&body).replace("\r\n\r\n", "\r\nCache-Control: public, max-age=90\r\n\r\n")
    })
    .await;
    for attempt in 0..2 {
        let jwks = fetch(&fetcher(), &server.uri("/keys?a=b")).await.unwrap();
        assert_eq!(
            jwks.keys,
            format!(r#"{{"keys": [{{"kid": "{attempt}"}}]}}"#)
        );
        assert_eq!(jwks.max_age, Some(Duration::from_secs(90)));
    }
    assert_eq!(*server.requests.lock(), ["/keys?a=b", "/keys?a=b"]);
}

#[tokio::test]
async fn keys_of_an_https_source_come_only_from_a_trusted_server() {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let names = vec!["127.0.0.1".to_owned()];
    let certificate = rcgen::CertificateParams::new(names)
        .unwrap()
        .self_signed(&key)
        .unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.der().clone()],
            rustls_pki_types::PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
        )
        .unwrap();
    let server = Server::start(
        Some(TlsAcceptor::from(Arc::new(config))),
        |address, path| match path {
            "/down" => redirect(&format!("http://{address}/keys")),
            "/on" => redirect("/keys"),
            "/safe/.well-known/openid-configuration" => ok(&format!(
                r#"{{"issuer": "https://{address}/safe", "jwks_uri": "https://{address}/keys"}}"#
            )),
            "/plain/.well-known/openid-configuration" => ok(&format!(
                r#"{{"issuer": "https://{address}/plain", "jwks_uri": "http://{address}/keys"}}"#
            )),
            _ => ok(KEYS),
        },
    )
    .await;
    let uri = |path: &str| format!("https://{}{path}", server.address);
    let error = fetch(&fetcher(), &uri("/keys")).await.unwrap_err();
    assert!(error.starts_with("TLS handshake with 127.0.0.1"), "{error}");
    let mut roots = RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let trusting = JwksFetcher::with_roots(roots.into(), only_localhost);
    for path in ["/keys", "/on"] {
        assert_eq!(fetch(&trusting, &uri(path)).await.unwrap().keys, KEYS);
    }
    let error = fetch(&trusting, &uri("/down")).await.unwrap_err();
    assert!(error.contains("a URL without TLS"), "{error}");

    let issuer = |path: &str| JwksSource {
        location: JwksLocation::Issuer(uri(path)),
        timeout: Duration::from_secs(60),
    };
    assert_eq!(trusting.fetch(&issuer("/safe")).await.unwrap().keys, KEYS);
    let error = trusting.fetch(&issuer("/plain")).await.unwrap_err();
    assert!(error.contains("has a jwks_uri without TLS"), "{error}");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), certificate.pem()).unwrap();
    assert!(JwksFetcher::new(file.path(), Proxies::default()).is_ok());
    std::fs::write(file.path(), certificate.pem().replace('A', "!")).unwrap();
    assert!(JwksFetcher::new(file.path(), Proxies::default()).is_err());
    assert!(JwksFetcher::new(Path::new("/nothing/there"), Proxies::default()).is_ok());
}

#[tokio::test]
async fn redirects_are_limited_and_never_reach_a_forbidden_address() {
    let forbidden = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let elsewhere = forbidden.local_addr().unwrap();
    let server = Server::start(None, move |address, path| match path {
        "/one" => redirect("/two?x=y"),
        "/two?x=y" => redirect(&format!("http://{address}/three")),
        "/three" => redirect("/keys"),
        "/round" => redirect("/round"),
        "/elsewhere" => redirect(&format!("http://{elsewhere}/keys")),
        "/protocol" => redirect(&format!("//{elsewhere}/keys")),
        "/nowhere" => redirect("file:///keys"),
        "/four" => redirect("/one"),
        _ => ok(KEYS),
    })
    .await;
    let jwks = fetch(&fetcher(), &server.uri("/one")).await;
    assert_eq!(jwks.unwrap().keys, KEYS);
    for (path, expected) in [
        ("/round", "too many redirects"),
        ("/four", "too many redirects"),
        ("/elsewhere", "127.0.0.2 is not the test server"),
        ("/protocol", "127.0.0.2 is not the test server"),
        ("/nowhere", "an invalid URL"),
    ] {
        let error = fetch(&fetcher(), &server.uri(path)).await.unwrap_err();
        assert!(error.contains(expected), "{path}: {error}");
    }
}

#[tokio::test]
async fn the_local_host_is_forbidden_under_every_name() {
    let server = Server::start(None, |_, _| ok(KEYS)).await;
    let strict = JwksFetcher::with_roots(RootCertStore::empty().into(), address::forbidden);
    let port = server.address.port();
    // If the guard failed, the request must still reach only this test. The host may lack IPv6.
    let _ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await;
    for host in [
        "127.0.0.1",
        "localhost",
        "[::1]",
        "[::ffff:127.0.0.1]",
        "0.0.0.0",
        "127.1",
    ] {
        let error = fetch(&strict, &format!("http://{host}:{port}/keys"))
            .await
            .unwrap_err();
        // Not every resolver accepts the short form as an address.
        assert!(
            error.contains("fetching from it is forbidden") || host == "127.1",
            "{host}: {error}"
        );
    }
    assert_eq!(server.requests.lock().len(), 0);
}

#[tokio::test]
async fn failed_fetches_report_their_cause() {
    let server = Server::start(None, |_, path| match path {
        "/missing" => "HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\n\r\n".into(),
        "/text" => ok("keys"),
        "/other" => ok(r#"{"keys": "none"}"#),
        "/large" => ok(&" ".repeat(MAX_BODY_BYTES + 1)),
        "/short" => "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n{".into(),
        "/noise" => "220 ready\r\n".into(),
        _ => String::new(),
    })
    .await;
    for (path, expected) in [
        ("/missing", "127.0.0.1 returned 404"),
        ("/text", "not valid JSON"),
        ("/other", "has no list of keys"),
        ("/large", "larger than 262144 bytes"),
        ("/short", "end of file before message length reached"),
        ("/noise", "the response is not HTTP"),
    ] {
        let error = fetch(&fetcher(), &server.uri(path)).await.unwrap_err();
        assert!(error.contains(expected), "{path}: {error}");
    }
    let silent = JwksSource::uri(server.uri("/silence"), Duration::from_millis(200));
    let error = fetcher().fetch(&silent).await.unwrap_err();
    assert_eq!(error, "timed out after 200ms");
    for uri in [
        "",
        "keys",
        "ftp://127.0.0.1/",
        "http://",
        "http://user@127.0.0.1/",
        "http:///x",
    ] {
        let error = fetch(&fetcher(), uri).await.unwrap_err();
        assert!(
            error.contains("is not an http or https URI"),
            "{uri}: {error}"
        );
    }
}

#[tokio::test]
async fn the_jwks_uri_is_discovered_from_the_issuer() {
    let forbidden = TcpListener::bind("127.0.0.9:0").await.unwrap();
    let forbidden_address = forbidden.local_addr().unwrap();
    let server = Server::start(None, move |address, path| match path {
        "/good/.well-known/openid-configuration" => ok(&format!(
            r#"{{"issuer": "http://{address}/good/", "jwks_uri": "http://{address}/keys"}}"#
        )),
        "/bad/.well-known/openid-configuration" => ok(&format!(
            r#"{{"issuer": "http://{address}/good", "jwks_uri": "http://{address}/keys"}}"#
        )),
        "/none/.well-known/openid-configuration" => {
            ok(&format!(r#"{{"issuer": "http://{address}/none"}}"#))
        }
        "/unnamed/.well-known/openid-configuration" => {
            ok(&format!(r#"{{"jwks_uri": "http://{address}/keys"}}"#))
        }
        "/local/.well-known/openid-configuration" => ok(&format!(
            r#"{{"issuer": "http://{address}/local", "jwks_uri": "http://{forbidden_address}/"}}"#
        )),
        _ => ok(KEYS),
    })
    .await;
    let issuer = |path: &str| JwksSource {
        location: JwksLocation::Issuer(server.uri(path)),
        timeout: Duration::from_secs(60),
    };
    let fetcher = fetcher();
    assert_eq!(fetcher.fetch(&issuer("/good")).await.unwrap().keys, KEYS);
    for (path, expected) in [
        ("/bad", "is for another issuer"),
        ("/none", "has no jwks_uri"),
        ("/unnamed", "has no issuer"),
        ("/local", "127.0.0.9 is not the test server"),
    ] {
        let error = fetcher.fetch(&issuer(path)).await.unwrap_err();
        assert!(error.contains(expected), "{path}: {error}");
    }
}

#[tokio::test]
async fn a_failed_fetch_is_retried_until_it_succeeds() {
    let attempt = AtomicUsize::new(0);
    let server = Server::start(None, move |_, _| {
        match attempt.fetch_add(1, Ordering::Relaxed) {
            0 => "HTTP/1.1 503 Busy\r\ncontent-length: 0\r\n\r\n".into(),
            _ => ok(KEYS),
        }
    })
    .await;
    let source = JwksSource::uri(server.uri("/"), Duration::from_secs(60));
    let (wanted, wanted_rx) =
        tokio::sync::watch::channel([("shop".into(), [source.clone()].into())].into());
    let (sender, mut updates) = tokio::sync::mpsc::channel(1);
    let (_shutdown, drain) = ops::shutdown::channel();
    let task = tokio::spawn(super::super::run(
        wanted_rx,
        Default::default(),
        sender,
        fetcher(),
        drain,
    ));
    let first = updates.recv().await.unwrap();
    assert_eq!(
        first,
        (
            source.clone(),
            Err("127.0.0.1 returned 503 Service Unavailable".into())
        )
    );
    let second = timeout(Duration::from_secs(60), updates.recv()).await;
    assert_eq!(second.unwrap().unwrap(), (source, Ok(KEYS.into())));
    drop(wanted);
    let joined = timeout(Duration::from_secs(60), task).await;
    joined.unwrap().unwrap();
}

#[tokio::test]
async fn a_fetch_that_panics_is_retried() {
    static CHECKS: AtomicUsize = AtomicUsize::new(0);
    let panics_once = |address| {
        assert!(CHECKS.fetch_add(1, Ordering::Relaxed) > 0, "on purpose");
        only_localhost(address)
    };
    let fetcher = JwksFetcher::with_roots(RootCertStore::empty().into(), panics_once);
    let server = Server::start(None, |_, _| ok(KEYS)).await;
    let source = JwksSource::uri(server.uri("/"), Duration::from_secs(60));
    let (_wanted, wanted_rx) =
        tokio::sync::watch::channel([("shop".into(), [source.clone()].into())].into());
    let (sender, mut updates) = tokio::sync::mpsc::channel(1);
    let (_shutdown, drain) = ops::shutdown::channel();
    tokio::spawn(super::super::run(
        wanted_rx,
        Default::default(),
        sender,
        fetcher,
        drain,
    ));
    for expected in [Err("the fetch panicked".into()), Ok(KEYS.into())] {
        let update = timeout(Duration::from_secs(60), updates.recv()).await;
        assert_eq!(update.unwrap(), Some((source.clone(), expected)));
    }
}

#[tokio::test]
async fn a_namespace_whose_lookups_hang_takes_no_lookups_of_another() {
    let server = Server::start(None, |_, _| ok(KEYS)).await;
    let uri = format!("http://localhost:{}/", server.address.port());
    let mut limits = super::super::LookupLimits::default();
    let all = limits.of("many").available_permits() as u32;
    let _hanging = limits.of("many").try_acquire_many_owned(all).unwrap();

    let source = JwksSource::uri(&uri, Duration::from_millis(50));
    let blocked = fetcher().with_lookups(limits.of("many"));
    assert!(
        blocked
            .fetch(&source)
            .await
            .unwrap_err()
            .contains("timed out")
    );

    let other = JwksFetcher::with_roots(RootCertStore::empty().into(), address::forbidden);
    let error = fetch(&other.with_lookups(limits.of("shop")), &uri)
        .await
        .unwrap_err();
    assert!(
        error.contains("is a loopback address"),
        "it was looked up: {error}"
    );
}
