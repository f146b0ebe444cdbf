// SPDX-License-Identifier: Apache-2.0
//! Load generator of the data path benchmark: a server, and a client that runs one kind of load for a given time and
//! prints the result as a JSON object. Both run inside pods and are unaware of proxies.
//!
//! Requests and responses have fixed lengths, so that parsing at the ends does not distort the measurement.

pub(crate) mod grpc;
pub(crate) mod requests;
mod server;
pub(crate) mod transfers;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{timeout, timeout_at};

use self::requests::{Connection, RequestArgs, Requester};
pub(crate) use self::server::serve;
use e2e::host::stdin_watch::stdin_closed;

/// Server ports for bulk transfers, fixed-length HTTP, byte echo, and HTTP that proxies may rewrite.
pub(crate) const BULK_PORT: u16 = 7501;
pub(crate) const HTTP_PORT: u16 = 7502;
pub(crate) const ECHO_PORT: u16 = 7503;
pub(crate) const REQUESTS_PORT: u16 = 7504;

const UP: u8 = b'u';
const DOWN: u8 = b'd';
/// Read and write size typical of a file transfer.
pub(super) const CHUNK_SIZE: usize = 256 << 10;
const REQUEST: &[u8] = b"GET /sixty-four HTTP/1.1\r\nHost: bench.example\r\nAccept: */*\r\n\r\n";
/// Failed connects after which opening many connections is aborted.
const MAX_ERRORS: u64 = 1000;
/// Timeout of a single connect or request.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(20);
/// How long connections stay idle after their request before memory is measured, so that a proxy can release the
/// buffers of active connections.
pub(crate) const IDLE_SETTLE_DELAY: Duration = Duration::from_secs(8);
/// How long clients may take to finish after the run ends. Some have to reconnect first.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before retrying a failed connect.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// An HTTP response with a body of 64 bytes.
fn response() -> Vec<u8> {
    response_with(64)
}

fn response_with(body_len: usize) -> Vec<u8> {
    let head = format!(
        "HTTP/1.1 200 OK\r\ncontent-type: text/plain\r\ncontent-length: {body_len}\r\n\r\n"
    );
    let mut text = head.into_bytes();
    text.resize(text.len() + body_len, b'.');
    text
}

/// A kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LoadKind {
    /// The client sends as fast as it can
    BulkUp,
    /// The server sends as fast as it can
    BulkDown,
    /// Requests and responses on keep-alive connections
    Http,
    /// Connect, echo one byte, close
    Connect,
    /// Echo one byte repeatedly
    Ping,
    /// Echo one byte on each connection, then keep them open until stdin closes
    Idle,
    /// Like `http`, through proxies that parse HTTP
    Requests,
    /// Like `idle`, with an HTTP request
    IdleRequests,
}

impl LoadKind {
    pub(crate) fn port(self) -> u16 {
        match self {
            Self::BulkUp | Self::BulkDown => BULK_PORT,
            Self::Http => HTTP_PORT,
            Self::Connect | Self::Ping | Self::Idle => ECHO_PORT,
            Self::Requests | Self::IdleRequests => REQUESTS_PORT,
        }
    }
}

/// Arguments of `e2e bench-load`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    pub kind: LoadKind,
    pub target: SocketAddr,
    #[arg(long, default_value_t = 1)]
    pub connections: usize,
    #[arg(long, default_value_t = 2.0)]
    pub seconds: f64,
    #[command(flatten)]
    pub request: RequestArgs,
}

/// The result of one load run.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoadResult {
    /// Bytes received, or the number of requests, connections or round trips.
    pub units: u64,
    pub seconds: f64,
    pub p50_us: Option<f64>,
    pub p99_us: Option<f64>,
    pub errors: u64,
}

/// Selects a congestion control without pacing and enables TIME_WAIT reuse, in this network namespace only. Pacing
/// would otherwise dominate the measurement.
pub(super) fn set_sysctls() -> Result<()> {
    for (name, value) in [("tcp_congestion_control", "reno"), ("tcp_tw_reuse", "1")] {
        let path = format!("/proc/sys/net/ipv4/{name}");
        std::fs::write(&path, value).with_context(|| format!("cannot set {path} to {value}"))?;
    }
    Ok(())
}

/// Runs the load and prints the result. Idle loads print it as soon as their connections are open.
pub(crate) async fn run(load: &LoadArgs) -> Result<()> {
    set_sysctls()?;
    ensure!(load.connections > 0, "--connections must be greater than 0");
    if matches!(load.kind, LoadKind::Idle | LoadKind::IdleRequests) {
        return idle(load).await;
    }
    print_result(&measure(load).await?)
}

fn print_result(result: &LoadResult) -> Result<()> {
    println!("{}", serde_json::to_string(result)?);
    Ok(())
}

async fn measure(load: &LoadArgs) -> Result<LoadResult> {
    let (ready, errors) = match load.kind {
        // Connecting is part of the measurement.
        LoadKind::Connect => (
            (0..load.connections).map(|_| Client::Unconnected).collect(),
            0,
        ),
        _ => {
            let (open, errors) = open_all(load, || connect(load.target)).await?;
            let mut clients = Vec::new();
            for socket in open {
                clients.push(Client::new(load, socket).await?);
            }
            (clients, errors)
        }
    };
    let started = Instant::now();
    let end = started + Duration::from_secs_f64(load.seconds);
    let mut running = JoinSet::new();
    for client in ready {
        let load = load.clone();
        running.spawn_local(async move { run_client(&load, client, end).await });
    }
    let mut total = ClientStats {
        errors,
        ..ClientStats::default()
    };
    let deadline = end + FINISH_TIMEOUT;
    loop {
        let stats = timeout_at(deadline.into(), running.join_next());
        let stats = stats.await.with_context(|| {
            format!("no response from {} within {FINISH_TIMEOUT:?}", load.target)
        })?;
        let Some(stats) = stats else { break };
        total.add(stats.context("a client panicked")??);
    }
    let seconds = started.elapsed().as_secs_f64();
    ensure!(total.units > 0, "no progress in {seconds:.1} s");
    total.latencies.sort_unstable();
    let percentile = |quantile: f64| {
        let last = total.latencies.len().checked_sub(1)?;
        let index = (last as f64 * quantile).round() as usize;
        Some(f64::from(total.latencies[index]) / 10.0)
    };
    Ok(LoadResult {
        units: total.units,
        seconds,
        p50_us: percentile(0.5),
        p99_us: percentile(0.99),
        errors: total.errors,
    })
}

/// What a client task has when the timed period starts.
enum Client {
    Unconnected,
    Socket(TcpStream),
    Requests(Requester, Connection),
}

impl Client {
    async fn new(load: &LoadArgs, socket: TcpStream) -> Result<Self> {
        if load.kind != LoadKind::Requests {
            return Ok(Self::Socket(socket));
        }
        let requester = Requester::new(&load.request)?;
        let connection = requester.handshake(socket).await.context("TLS handshake")?;
        Ok(Self::Requests(requester, connection))
    }
}

/// Counters of one client task.
#[derive(Default)]
struct ClientStats {
    units: u64,
    /// Latencies in units of 0.1 µs.
    latencies: Vec<u32>,
    errors: u64,
}

impl ClientStats {
    fn add(&mut self, other: Self) {
        self.units += other.units;
        self.errors += other.errors;
        self.latencies.extend(other.latencies);
    }

    fn record(&mut self, since: Instant) {
        self.units += 1;
        let tenths = since.elapsed().as_nanos() / 100;
        self.latencies
            .push(u32::try_from(tenths).unwrap_or(u32::MAX));
    }
}

pub(crate) async fn connect(target: SocketAddr) -> Result<TcpStream> {
    let socket = timeout(IO_TIMEOUT, TcpStream::connect(target))
        .await
        .with_context(|| format!("timed out connecting to {target}"))?
        .with_context(|| format!("cannot connect to {target}"))?;
    socket.set_nodelay(true)?;
    Ok(socket)
}

async fn run_client(load: &LoadArgs, client: Client, end: Instant) -> Result<ClientStats> {
    let mut stats = ClientStats::default();
    match (load.kind, client) {
        (LoadKind::BulkUp, Client::Socket(mut socket)) => {
            let block = vec![0; CHUNK_SIZE];
            socket.write_u8(UP).await?;
            while Instant::now() < end {
                socket.write_all(&block).await?;
            }
            socket.shutdown().await?;
            // Count what the server received, not what is still in buffers.
            stats.units = socket.read_u64().await?;
        }
        (LoadKind::BulkDown, Client::Socket(mut socket)) => {
            let mut block = vec![0; CHUNK_SIZE];
            socket.write_u8(DOWN).await?;
            while Instant::now() < end {
                match socket.read(&mut block).await? {
                    0 => bail!("the server closed the stream"),
                    count => stats.units += count as u64,
                }
            }
            // Count what is still in buffers too, because the proxies have spent CPU time on it.
            socket.shutdown().await?;
            while let count @ 1.. = socket.read(&mut block).await? {
                stats.units += count as u64;
            }
        }
        (LoadKind::Http, Client::Socket(mut socket)) => {
            let mut buffer = response();
            while Instant::now() < end {
                let started = Instant::now();
                socket.write_all(REQUEST).await?;
                socket.read_exact(&mut buffer).await?;
                stats.record(started);
            }
        }
        (_, Client::Requests(mut requester, mut socket)) => {
            while Instant::now() < end {
                let started = Instant::now();
                match timeout(IO_TIMEOUT, requester.round_trip(&mut socket)).await {
                    Ok(Ok(())) => stats.record(started),
                    // Count the failure or timeout and continue on a new connection.
                    _ => {
                        stats.errors += 1;
                        match connect(load.target).await {
                            Ok(reconnected) => socket = requester.handshake(reconnected).await?,
                            Err(_) => tokio::time::sleep(RETRY_DELAY).await,
                        }
                    }
                }
            }
        }
        (LoadKind::Ping, Client::Socket(mut socket)) => {
            while Instant::now() < end {
                let started = Instant::now();
                ping(&mut socket).await?;
                stats.record(started);
            }
        }
        (LoadKind::Connect, _) => {
            while Instant::now() < end {
                let started = Instant::now();
                match connect_and_ping(load.target).await {
                    Ok(()) => stats.record(started),
                    Err(_) => stats.errors += 1,
                }
            }
        }
        (kind, _) => bail!("{kind:?} is not a timed load"),
    }
    Ok(stats)
}

async fn ping(socket: &mut TcpStream) -> std::io::Result<()> {
    socket.write_u8(1).await?;
    socket.read_u8().await.map(drop)
}

async fn connect_and_ping(target: SocketAddr) -> Result<()> {
    let mut socket = connect(target).await?;
    timeout(IO_TIMEOUT, ping(&mut socket))
        .await
        .with_context(|| format!("timed out waiting for the echo from {target}"))??;
    Ok(())
}

/// Opens the connections sequentially. Failures are counted and retried, because proxies may still be closing the
/// connections of an earlier run.
async fn open_all<O: Future<Output = Result<TcpStream>>>(
    load: &LoadArgs,
    open: impl Fn() -> O,
) -> Result<(Vec<TcpStream>, u64)> {
    let mut sockets = Vec::with_capacity(load.connections);
    let mut errors = 0;
    while sockets.len() < load.connections {
        match timeout(IO_TIMEOUT, open()).await? {
            Ok(socket) => sockets.push(socket),
            Err(error) => {
                errors += 1;
                ensure!(
                    errors < MAX_ERRORS,
                    "{errors} connections failed: {error:#}"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    Ok((sockets, errors))
}

/// Opens the connections, prints the result and keeps them open until stdin closes.
async fn idle(load: &LoadArgs) -> Result<()> {
    let started = Instant::now();
    let (sockets, errors) = open_all(load, || open(load)).await?;
    let seconds = started.elapsed().as_secs_f64();
    if load.kind == LoadKind::IdleRequests {
        tokio::time::sleep(IDLE_SETTLE_DELAY).await;
    }
    print_result(&LoadResult {
        units: sockets.len() as u64,
        seconds,
        p50_us: None,
        p99_us: None,
        errors,
    })?;
    stdin_closed().await;
    Ok(())
}

/// Opens a connection and uses it once.
async fn open(load: &LoadArgs) -> Result<TcpStream> {
    let mut socket = connect(load.target).await?;
    match load.kind {
        LoadKind::IdleRequests => {
            Requester::new(&load.request)?
                .round_trip(&mut socket)
                .await?
        }
        _ => ping(&mut socket).await?,
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::server::{bulk, echo, serve_http};
    use super::*;

    async fn run_locally(kind: LoadKind, connections: usize) -> LoadResult {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = listener.local_addr().unwrap();
        tokio::task::spawn_local(async move {
            let response = response();
            loop {
                let (socket, _) = listener.accept().await.unwrap();
                let response = response.clone();
                tokio::task::spawn_local(async move {
                    let _ = match kind {
                        LoadKind::BulkUp | LoadKind::BulkDown => bulk(socket).await,
                        LoadKind::Http => serve_http(socket, &response).await,
                        LoadKind::Requests => requests::serve(socket, &response).await,
                        _ => echo(socket).await,
                    };
                });
            }
        });
        let mut load = LoadArgs {
            kind,
            target,
            connections,
            seconds: 0.1,
            request: RequestArgs::default(),
        };
        loop {
            match measure(&load).await {
                // A stalled process can miss a short period altogether.
                Err(error) if error.to_string().contains("no progress") && load.seconds < 30.0 => {
                    load.seconds *= 2.0;
                }
                result => return result.unwrap(),
            }
        }
    }

    #[tokio::test]
    async fn every_load_kind_runs_and_is_counted() {
        let test = async {
            for kind in [
                LoadKind::BulkUp,
                LoadKind::BulkDown,
                LoadKind::Http,
                LoadKind::Connect,
                LoadKind::Ping,
                LoadKind::Requests,
            ] {
                let result = run_locally(kind, 3).await;
                assert!(
                    result.units > 0 && result.errors == 0,
                    "{kind:?}: {result:?}"
                );
                let bulk = matches!(kind, LoadKind::BulkUp | LoadKind::BulkDown);
                assert_eq!(result.p99_us.is_none(), bulk, "{kind:?}: {result:?}");
            }
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
    #[tokio::test(start_paused = true)]
    async fn unresponsive_server_fails_instead_of_hanging() {
        let test = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let target = listener.local_addr().unwrap();
            for kind in [
                LoadKind::Ping,
                LoadKind::Connect,
                LoadKind::BulkUp,
                LoadKind::BulkDown,
            ] {
                let load = LoadArgs {
                    kind,
                    target,
                    connections: 1,
                    seconds: 0.01,
                    request: RequestArgs::default(),
                };
                // The kernel accepts the connection, but nothing reads from it.
                let error = measure(&load).await.unwrap_err().to_string();
                let expected = ["no response", "no progress"];
                assert!(
                    expected.iter().any(|text| error.contains(text)),
                    "{kind:?}: {error}"
                );
            }
            drop(listener);
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
