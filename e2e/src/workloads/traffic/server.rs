// SPDX-License-Identifier: Apache-2.0
//! The test server that runs in the lab's pods: one process, with one port per protocol.

use std::cell::RefCell;
use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::rc::Rc;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::topology::IpFamily;
use crate::workloads::member::listen;
use crate::workloads::traffic::payload::Receipt;
use crate::workloads::traffic::{admission, datagrams, http, proxy_protocol, tls, web};

/// The protocol served on a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ServerKind {
    /// HTTP/1.1. `/` describes the server and the client, `/healthz` is for probes, and `/receipt/ID` returns what
    /// `finish-first` received. `/asked/PATH` returns the request count of PATH, `/fail/N/…` returns 503 the first N
    /// times, `/slow/N/…` responds after N ms, and `/status/403/…` returns 403.
    Http,
    /// The same over TLS, with the certificate and key from `TLS_FILE`. `/` also returns the SNI.
    Https,
    /// An admission webhook, with the same certificate: see [`admission`].
    Admission,
    /// Echoes all bytes.
    Echo,
    /// Sends a greeting first, then echoes.
    Greet,
    /// Reads until the client half-closes, then sends a receipt.
    Sink,
    /// HTTP/1.1 after a PROXY protocol header. `/` returns the header's contents.
    Proxied,
    /// HTTP/1.1 with keep-alive and HTTP/2: see [`web`].
    Web,
    /// Sends an ID, half-closes and keeps reading. The receipt is fetched over HTTP.
    FinishFirst,
    /// Echoes datagrams: see [`datagrams`].
    UdpEcho,
}

impl ServerKind {
    pub(crate) const ALL: [(Self, &'static str, u16); 10] = [
        (Self::Http, "http", 8080),
        (Self::Web, "web", 8090),
        (Self::Https, "https", 8443),
        (Self::Admission, "admission", 9443),
        (Self::Echo, "echo", 9000),
        (Self::Greet, "greet", 9001),
        (Self::Sink, "sink", 9002),
        (Self::FinishFirst, "finish-first", 9003),
        (Self::UdpEcho, "udp-echo", 9004),
        (Self::Proxied, "proxied", 15088),
    ];
    /// The protocols that a pod serves by default.
    const DEFAULT: [Self; 6] = [
        Self::Http,
        Self::Web,
        Self::Echo,
        Self::Greet,
        Self::Sink,
        Self::FinishFirst,
    ];
}

/// A protocol and its port, written `echo=9000`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Service {
    pub kind: ServerKind,
    pub port: u16,
}

impl FromStr for Service {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, port) = text.split_once('=').unwrap_or((text, ""));
        let known = ServerKind::ALL.iter().find(|(_, known, _)| *known == name);
        let (kind, _, default_port) = known.ok_or_else(|| {
            let names: Vec<&str> = ServerKind::ALL.iter().map(|(_, name, _)| *name).collect();
            format!(
                "unknown service `{name}`; expected one of: {}",
                names.join(", ")
            )
        })?;
        let port = if port.is_empty() {
            Ok(*default_port)
        } else {
            port.parse()
        };
        Ok(Self {
            kind: *kind,
            port: port.map_err(|error| format!("port of `{text}`: {error}"))?,
        })
    }
}

struct ServerState {
    name: String,
    tls_file: Option<PathBuf>,
    receipts: RefCell<HashMap<String, Option<String>>>,
    /// Request count per path.
    request_counts: RefCell<HashMap<String, u32>>,
    closing: CancellationToken,
    tasks: TaskTracker,
}

/// Maximum number of paths with their own request count.
const MAX_TRACKED_PATHS: usize = 4096;

/// How long open connections may take to finish after SIGTERM.
const DEFAULT_DRAIN_TIMEOUT: Duration = Duration::from_millis(700);

/// How long TCP handshakes in flight at SIGTERM may take to complete.
const HANDSHAKE_GRACE_PERIOD: Duration = Duration::from_millis(20);

/// Serves until SIGTERM, then shuts down gracefully: established connections are served and new ones are refused.
/// `tls_file` has the chain and key for [`ServerKind::Https`].
pub(crate) async fn serve(
    name: String,
    tls_file: Option<PathBuf>,
    services: Vec<Service>,
) -> Result<()> {
    let services = if services.is_empty() {
        let defaults = ServerKind::ALL.iter();
        defaults
            .filter(|(kind, _, _)| ServerKind::DEFAULT.contains(kind))
            .map(|(kind, _, port)| Service {
                kind: *kind,
                port: *port,
            })
            .collect()
    } else {
        services
    };
    let state = Rc::new(ServerState {
        name,
        tls_file,
        receipts: RefCell::default(),
        request_counts: RefCell::default(),
        closing: CancellationToken::new(),
        tasks: TaskTracker::new(),
    });
    for service in services {
        if service.kind == ServerKind::UdpEcho {
            let socket = UdpSocket::bind((IpFamily::of_kernel().unspecified(), service.port))
                .await
                .with_context(|| format!("cannot bind UDP port {}", service.port))?;
            let state = state.clone();
            tokio::task::spawn_local(async move { datagrams::serve(socket, &state.name).await });
            continue;
        }
        let listener = listen(service.port)?;
        println!("serving {:?} on port {}", service.kind, service.port);
        let accepting = accept(listener, service.kind, state.clone());
        state.tasks.spawn_local(accepting);
    }
    let mut terminate = signal(SignalKind::terminate()).context("cannot handle SIGTERM")?;
    terminate.recv().await;
    state.closing.cancel();
    state.tasks.close();
    let _timed_out = timeout(drain_timeout(), state.tasks.wait()).await;
    Ok(())
}

/// [`DEFAULT_DRAIN_TIMEOUT`], unless the container sets `DRAIN_SECONDS`.
fn drain_timeout() -> Duration {
    let variable = std::env::vars().find(|(name, _)| name == "DRAIN_SECONDS");
    let seconds = variable.and_then(|(_, value)| value.parse().ok());
    seconds.map_or(DEFAULT_DRAIN_TIMEOUT, Duration::from_secs)
}

async fn accept(listener: TcpListener, kind: ServerKind, state: Rc<ServerState>) {
    let spawn_handler = |(stream, peer): (TcpStream, SocketAddr)| {
        let _nagle_stays = stream.set_nodelay(true);
        let tasks = state.tasks.clone();
        let state = state.clone();
        tasks.spawn_local(async move {
            if let Err(error) = handle_connection(stream, peer, kind, &state).await {
                println!("{kind:?} with {peer}: {error}");
            }
        });
    };
    while let Some(accepted) = state.closing.run_until_cancelled(listener.accept()).await {
        match accepted {
            Ok(client) => spawn_handler(client),
            // Usually out of file descriptors: wait for other connections to close.
            Err(error) => {
                println!("cannot accept: {error}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    match close(listener).await {
        Ok(queued) => queued.into_iter().for_each(spawn_handler),
        Err(error) => println!("cannot accept the last clients: {error}"),
    }
}

/// Refuses new connections and returns those in the accept queue. Closing the listener would reset them after their
/// `connect` has succeeded.
async fn close(listener: TcpListener) -> io::Result<Vec<(TcpStream, SocketAddr)>> {
    let listener = listener.into_std()?;
    // Bound to a nonexistent interface, the listener matches no SYN but keeps its queue.
    let no_interface = NonZeroU32::new(i32::MAX.unsigned_abs());
    SockRef::from(&listener).bind_device_by_index_v6(no_interface)?;
    tokio::time::sleep(HANDSHAKE_GRACE_PERIOD).await;
    std::iter::from_fn(|| listener.accept().ok())
        .map(|(stream, peer)| {
            stream.set_nonblocking(true)?;
            Ok((TcpStream::from_std(stream)?, peer))
        })
        .collect()
}

fn handle_connection<'a>(
    stream: TcpStream,
    peer: SocketAddr,
    kind: ServerKind,
    state: &'a ServerState,
) -> std::pin::Pin<Box<dyn Future<Output = io::Result<()>> + 'a>> {
    Box::pin(async move {
        match kind {
            ServerKind::Http => {
                let local = stream.local_addr()?;
                serve_http(stream, Addresses { peer, local }, None, state).await
            }
            ServerKind::Https => {
                let local = stream.local_addr()?;
                let (stream, sni) = tls::accept(stream, state.tls_file.as_deref()).await?;
                serve_http(stream, Addresses { peer, local }, sni.as_deref(), state).await
            }
            ServerKind::Admission => {
                let (stream, _sni) = tls::accept(stream, state.tls_file.as_deref()).await?;
                admission::serve(stream, &state.name).await
            }
            ServerKind::Web => web::serve(stream, &state.name, &state.closing, &state.tasks).await,
            ServerKind::Proxied => proxy_protocol::serve(stream, peer, &state.name).await,
            ServerKind::Echo => echo(stream).await,
            ServerKind::Greet => greet(stream, state).await,
            ServerKind::Sink => sink(stream).await,
            ServerKind::FinishFirst => finish_first(stream, state).await,
            ServerKind::UdpEcho => Err(io::ErrorKind::Unsupported.into()),
        }
    })
}

/// The addresses of a connection.
struct Addresses {
    peer: SocketAddr,
    local: SocketAddr,
}

/// Serves one HTTP request.
async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    Addresses { peer, local }: Addresses,
    sni: Option<&str>,
    state: &ServerState,
) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let (path, headers) = http::read_request(&mut stream).await?;
    if let Some(id) = path.strip_prefix("/receipt/") {
        let receipt = state.receipts.borrow().get(id).cloned().flatten();
        return match receipt {
            Some(text) => http::respond(&mut stream, 200, "text/plain", &text).await,
            None => http::respond(&mut stream, 404, "text/plain", "no such receipt yet").await,
        };
    }
    if let Some(path) = path.strip_prefix("/asked") {
        let count = state
            .request_counts
            .borrow()
            .get(path)
            .copied()
            .unwrap_or(0);
        return http::respond(&mut stream, 200, "text/plain", &count.to_string()).await;
    }
    let count = state.count_request(&path);
    let number = |name: &str| {
        let rest = path.strip_prefix(name)?.split('/').next()?;
        rest.parse::<u32>().ok()
    };
    if number("/fail/").is_some_and(|failures| count <= failures) {
        return http::respond(&mut stream, 503, "text/plain", "not yet").await;
    }
    if number("/status/") == Some(403) {
        return http::respond(&mut stream, 403, "text/plain", "not for you").await;
    }
    if let Some(wait) = number("/slow/") {
        tokio::time::sleep(Duration::from_millis(wait.into())).await;
    }
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    let local = SocketAddr::new(local.ip().to_canonical(), local.port());
    let body = serde_json::json!({
        "pod": state.name, "client": peer, "server": local, "path": path, "headers": headers,
        "sni": sni,
    });
    let body = body.to_string() + "\n";
    http::respond(&mut stream, 200, "application/json", &body).await
}

impl ServerState {
    /// Counts a request and returns the count for its path. Beyond the limit, new paths share one counter.
    fn count_request(&self, path: &str) -> u32 {
        let mut counts = self.request_counts.borrow_mut();
        let known = counts.len() < MAX_TRACKED_PATHS || counts.contains_key(path);
        let count = counts
            .entry(if known { path } else { "" }.to_owned())
            .or_default();
        *count += 1;
        *count
    }
}

async fn echo(mut stream: TcpStream) -> io::Result<()> {
    let mut buffer = vec![0; 256 << 10];
    loop {
        let count = stream.read(&mut buffer).await?;
        if count == 0 {
            return stream.shutdown().await;
        }
        stream.write_all(&buffer[..count]).await?;
    }
}

async fn greet(mut stream: TcpStream, state: &ServerState) -> io::Result<()> {
    stream
        .write_all(format!("welcome to {}\n", state.name).as_bytes())
        .await?;
    echo(stream).await
}

async fn sink(mut stream: TcpStream) -> io::Result<()> {
    let receipt = drain(&mut stream).await?;
    stream
        .write_all(format!("{}\n", receipt.text()).as_bytes())
        .await?;
    stream.shutdown().await
}

async fn finish_first(mut stream: TcpStream, state: &ServerState) -> io::Result<()> {
    let id = format!("{:016x}", rand::random::<u64>());
    state.receipts.borrow_mut().insert(id.clone(), None);
    stream.write_all(format!("{id}\n").as_bytes()).await?;
    stream.shutdown().await?;
    let receipt = drain(&mut stream).await?;
    state.receipts.borrow_mut().insert(id, Some(receipt.text()));
    Ok(())
}

async fn drain(stream: &mut TcpStream) -> io::Result<Receipt> {
    let mut receipt = Receipt::default();
    let mut buffer = vec![0; 256 << 10];
    loop {
        let count = stream.read(&mut buffer).await?;
        if count == 0 {
            return Ok(receipt);
        }
        receipt.add(&buffer[..count]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn close_serves_queued_connections_and_refuses_new_ones() {
        let listener = listen(0).unwrap();
        let address = ("127.0.0.1", listener.local_addr().unwrap().port());
        let mut early = TcpStream::connect(address).await.unwrap();
        let (queued, late) = tokio::join!(biased; close(listener), TcpStream::connect(address));
        assert_eq!(late.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        let [(mut served, _)] = queued.unwrap().try_into().unwrap();
        served.write_u8(7).await.unwrap();
        assert_eq!(early.read_u8().await.unwrap(), 7);
    }

    #[test]
    fn services_are_written_with_or_without_port() {
        assert_eq!(
            "echo".parse(),
            Ok(Service {
                kind: ServerKind::Echo,
                port: 9000
            })
        );
        assert_eq!(
            "http=80".parse(),
            Ok(Service {
                kind: ServerKind::Http,
                port: 80
            })
        );
        assert!(
            "gopher"
                .parse::<Service>()
                .unwrap_err()
                .contains("finish-first")
        );
        assert!("http=x".parse::<Service>().is_err());
    }
}
