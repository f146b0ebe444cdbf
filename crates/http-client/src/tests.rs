// SPDX-License-Identifier: Apache-2.0
//! Tests of forward proxies, against servers on loopback. No name is looked up in DNS. The tests of the Wasm and JWKS
//! fetchers cover direct requests, redirects and limits.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ops::env_vars::Reader;
use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::pki_types::PrivatePkcs8KeyDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::exchange::Stream;
use crate::{Client, Connector, Error, Get, Proxies, url};

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// Addresses for documentation (RFC 5737). Only the test's proxy is asked for them, and it connects to nothing.
const PUBLIC: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const GUARDED: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 66));
const USER_INFO: &str = "user:hu%24h@";
const CREDENTIALS: &str = "proxy-authorization: Basic dXNlcjpodSRo\r\n";

/// A server that is also a proxy, and the origin at the end of each of its tunnels.
struct Server {
    address: SocketAddr,
    roots: Arc<RootCertStore>,
    /// The head of each request, including those inside tunnels.
    heads: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn start() -> Self {
        let names = vec!["a.test".to_owned(), "127.0.0.1".to_owned()];
        let identity = rcgen::generate_simple_self_signed(names).unwrap();
        let key = PrivatePkcs8KeyDer::from(identity.signing_key.serialize_der());
        let mut roots = RootCertStore::empty();
        roots.add(identity.cert.der().clone()).unwrap();

        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![identity.cert.der().clone()], key.into());
        let tls = TlsAcceptor::from(Arc::new(config.unwrap()));

        let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let server = Self {
            address: listener.local_addr().unwrap(),
            roots: Arc::new(roots),
            heads: Arc::default(),
        };
        let heads = Arc::clone(&server.heads);
        tokio::spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                // A client that does not trust the certificate closes the connection.
                _ = Box::pin(serve(socket, &tls, &heads)).await;
            }
        });
        server
    }

    /// A client with this server as its proxy.
    fn client(&self, scheme: &str) -> Client {
        let proxy = format!("{scheme}://{USER_INFO}{}", self.address);
        let connector = Connector {
            guard: Box::new(|ip| (ip == GUARDED).then(|| "guarded".to_owned())),
            proxies: proxies(&[("HTTP_PROXY", &proxy), ("https_proxy", &proxy)]),
            roots: Some(Arc::clone(&self.roots)),
            hosts: vec![
                ("mixed.test", PUBLIC),
                ("mixed.test", GUARDED),
                ("local.test", LOCALHOST),
            ],
            ..Connector::direct(Duration::from_secs(60))
        };
        Client {
            connector,
            max_redirects: 1,
        }
    }

    fn request_lines(&self) -> Vec<String> {
        let heads = self.heads.lock();
        let lines = heads.iter().filter_map(|head| head.split(" HTTP/").next());
        lines.map(str::to_owned).collect()
    }

    fn which_have_credentials(&self) -> Vec<bool> {
        let heads = self.heads.lock();
        heads
            .iter()
            .map(|head| head.contains(CREDENTIALS))
            .collect()
    }
}

async fn serve(
    socket: tokio::net::TcpStream,
    tls: &TlsAcceptor,
    heads: &Mutex<Vec<String>>,
) -> std::io::Result<()> {
    const TLS_HANDSHAKE: u8 = 22;
    let mut first = [0];
    socket.peek(&mut first).await?;
    let mut stream: Box<dyn Stream> = Box::new(socket);
    if first == [TLS_HANDSHAKE] {
        stream = Box::new(tls.accept(stream).await?);
    }

    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await?.into());
        }
        heads.lock().push(head.clone());

        let target = head.split(' ').nth(1).unwrap();
        let status = if target.starts_with("denied.test") {
            "407 Proxy Authentication Required".to_owned()
        } else if head.starts_with("CONNECT") {
            stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            stream = Box::new(tls.accept(stream).await?);
            continue;
        } else if let Some((_, location)) = target.split_once("?to=") {
            format!("302 Found\r\nlocation: {location}")
        } else {
            "200 OK".to_owned()
        };

        let response = format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nok");
        stream.write_all(response.as_bytes()).await?;
        return stream.shutdown().await;
    }
}

fn environment(variables: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(name, value): &(&str, &str)| (name.to_string(), value.to_string());
    variables.iter().map(owned).collect()
}

fn proxies(variables: &[(&str, &str)]) -> Proxies {
    Proxies::read(&mut Reader::new(&[], &environment(variables)))
}

async fn get(client: &Client, url: &str) -> Result<bytes::Bytes, Error> {
    let get = Get {
        url: &url::parse(url).unwrap(),
        accept: "*/*",
        authorization: None,
        limit: 100,
    };
    Ok(client.get(get).await?.body)
}

fn is_proxied(no_proxy: &str, url: &str) -> bool {
    let proxies = proxies(&[("HTTP_PROXY", "proxy.test:3128"), ("no_proxy", no_proxy)]);
    proxies.for_url(&url::parse(url).unwrap()).is_some()
}

#[tokio::test]
async fn plain_http_is_forwarded_in_absolute_form() {
    let server = Server::start().await;
    let body = get(&server.client("http"), "http://me:pw@a.test:81?q").await;

    assert_eq!(body.unwrap(), "ok");
    assert_eq!(server.request_lines(), ["GET http://a.test:81/?q"]);
}

#[tokio::test]
async fn https_is_tunnelled_through_either_kind_of_proxy() {
    for scheme in ["http", "https"] {
        let server = Server::start().await;
        let body = get(&server.client(scheme), "https://a.test/m").await;

        assert_eq!(body.unwrap(), "ok");
        assert_eq!(server.request_lines(), ["CONNECT a.test:443", "GET /m"]);
    }
}

#[tokio::test]
async fn the_server_behind_a_tunnel_is_verified() {
    let server = Server::start().await;
    let result = get(&server.client("http"), "https://b.test/").await;

    assert!(matches!(result, Err(Error::Tls { .. })), "{result:?}");
}

#[tokio::test]
async fn an_untrusted_proxy_gets_no_request_even_if_all_hosts_are_insecure() {
    let server = Server::start().await;
    let mut client = server.client("https");
    client.connector.roots = Some(Arc::new(RootCertStore::empty()));
    client.connector.insecure_hosts = vec!["*".to_owned()];
    let result = get(&client, "https://a.test/").await;

    assert!(matches!(result, Err(Error::Connect { .. })), "{result:?}");
    assert_eq!(server.request_lines(), [""; 0]);
}

#[tokio::test]
async fn only_the_proxy_gets_its_credentials() {
    let server = Server::start().await;
    let client = server.client("http");
    let redirect_to_direct = format!("http://a.test/?to=http://{}/", server.address);
    get(&client, &redirect_to_direct).await.unwrap();
    get(&client, "https://a.test/").await.unwrap();

    // Forwarded, direct, CONNECT, and inside the tunnel.
    assert_eq!(server.which_have_credentials(), [true, false, true, false]);
}

#[tokio::test]
async fn a_refused_tunnel_names_the_proxy_without_its_credentials() {
    let server = Server::start().await;
    let result = get(&server.client("http"), "https://denied.test/").await;

    let expected = format!(
        "cannot connect to denied.test: proxy {}: CONNECT was answered with 407 Proxy Authentication Required",
        server.address
    );
    assert_eq!(result.unwrap_err().to_string(), expected);
}

#[tokio::test]
async fn a_guarded_address_is_never_requested_from_the_proxy() {
    let server = Server::start().await;
    let redirect = format!("http://a.test/?to=http://{GUARDED}/");
    for url in [
        &format!("https://{GUARDED}/"),
        "http://mixed.test/",
        &redirect,
    ] {
        let result = get(&server.client("http"), url).await;
        assert!(
            matches!(result, Err(Error::Forbidden { .. })),
            "{url}: {result:?}"
        );
    }

    assert_eq!(server.request_lines(), [format!("GET {redirect}")]);
}

#[tokio::test]
async fn a_name_with_only_exempt_addresses_is_reached_directly() {
    let server = Server::start().await;
    let url = format!("http://local.test:{}/m", server.address.port());
    get(&server.client("http"), &url).await.unwrap();

    assert_eq!(server.request_lines(), ["GET /m"]);
}

#[tokio::test]
async fn an_invalid_proxy_fails_the_request_without_being_quoted() {
    for value in [
        "socks5://user:hush@proxy.test",
        "http://user:1/hush@proxy.test",
        "a b",
    ] {
        let client = Client::new(Connector {
            proxies: proxies(&[("HTTPS_PROXY", value)]),
            ..Connector::direct(Duration::from_secs(60))
        });

        let result = get(&client, "https://a.test/").await;
        assert_eq!(result, Err(Error::InvalidProxy("HTTPS_PROXY")), "{value}");
    }
}

#[test]
fn dumps_of_the_settings_hide_the_credentials() {
    let variables = environment(&[("http_proxy", "user:hush@proxy.test:3128")]);
    let mut reader = Reader::new(&[], &variables);
    let proxies = Proxies::read(&mut reader);

    let dump = format!("{proxies:?} {:?}", reader.finish().unwrap());
    assert!(dump.contains("proxy.test:3128"), "{dump}");
    assert!(!dump.contains("hush") && !dump.contains("Basic"), "{dump}");
}

#[test]
fn the_upper_case_variable_wins_unless_it_is_empty() {
    for (upper, expected) in [("upper.test", "upper.test"), ("", "lower.test")] {
        let proxies = proxies(&[("HTTP_PROXY", upper), ("http_proxy", "lower.test")]);
        let proxy = proxies.for_url(&url::parse("http://a.test").unwrap());

        assert_eq!(proxy.unwrap().as_ref().unwrap().url.host(), Some(expected));
    }
}

#[test]
fn each_scheme_uses_only_its_own_proxy() {
    assert!(is_proxied("", "http://a.test"));
    assert!(!is_proxied("", "https://a.test"));
}

#[test]
fn hosts_of_the_cluster_or_the_link_are_never_proxied() {
    for host in [
        "keys",
        "keys.auth.svc",
        "keys.auth.svc.cluster.local.",
        "0.keys.auth.SVC.corp.example:8080",
        "10-0-0-1.auth.pod.cluster.local",
        "a.localhost",
        "127.0.0.1",
        "0x7f.1",
        "127.0.0.1.",
        "[::ffff:127.0.0.1]",
        "169.254.0.1",
        "[fe80::1]",
    ] {
        assert!(!is_proxied("", &format!("http://{host}/")), "{host}");
    }
}

#[test]
fn no_proxy_has_the_syntax_of_go() {
    for (no_proxy, exempt, proxied) in [
        ("a.test", "a.test", "ba.test"),
        ("x.test, A.test", "b.a.TEST.", "a.test.example"),
        (".a.test", "b.a.test", "a.test"),
        ("*.a.test", "b.a.test", "a.test"),
        ("a.test:81", "a.test:81", "a.test"),
        ("192.0.2.0/25", "192.0.2.1", "192.0.2.200"),
        ("192.0.2.1:80", "192.0.2.1", "192.0.2.1:81"),
        ("2001:db8::1", "[2001:db8::1]:81", "[2001:db8::2]"),
        ("[2001:db8::1]:81", "[2001:db8::1]:81", "[2001:db8::1]"),
        ("2001:db8::/64", "[2001:db8::1]", "[2001:db8:1::1]"),
    ] {
        assert!(
            !is_proxied(no_proxy, &format!("http://{exempt}/")),
            "{no_proxy}"
        );
        assert!(
            is_proxied(no_proxy, &format!("http://{proxied}/")),
            "{no_proxy}"
        );
    }
    assert!(!is_proxied("*", "http://a.test/"));
}
