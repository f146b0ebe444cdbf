// SPDX-License-Identifier: Apache-2.0
//! Continuous load generator that streams an event for everything that happens.
//!
//! ```text
//!  --transfers   long-lived connections with a steady byte stream, echoed and verified
//!  --talks       keep-alive connections with repeated short requests
//!  --visits      new connections: one request, one response, close
//! ```
//! Prints one [`Event`] per line and stops gracefully when stdin closes. A broken connection is reported and reopened.
//! [`crate::harness::load`] evaluates the events.

use std::cell::Cell;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use clap::Args;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::host::stdin_watch::stdin_closed;
use crate::workloads::traffic::payload::Payload;
use crate::workloads::traffic::{Outcome, Report, source_port};

/// Arguments of `e2e traffic load`.
#[derive(Debug, Clone, Args)]
pub(crate) struct TrafficLoadArgs {
    /// Echo servers, used round robin
    #[arg(required = true)]
    pub targets: Vec<SocketAddr>,
    /// Number of connections that stream bytes continuously
    #[arg(long, default_value_t = 2)]
    pub transfers: u32,
    /// Bytes per second of each transfer, in each direction
    #[arg(long, default_value_t = 1 << 20)]
    pub rate: u64,
    /// Number of keep-alive connections that send requests
    #[arg(long, default_value_t = 2)]
    pub talks: u32,
    /// Requests per second on each keep-alive connection
    #[arg(long, default_value_t = 20)]
    pub requests: u32,
    /// New connections per second
    #[arg(long, default_value_t = 20)]
    pub visits: u32,
    /// Text embedded in all payloads, so that it can be found in a packet capture
    #[arg(long, default_value = "load")]
    pub marker: String,
    /// Seconds without data after which an active connection fails
    #[arg(long, default_value_t = 20)]
    pub stall: u64,
    /// Run until killed, even if stdin closes
    #[arg(long)]
    pub forever: bool,
}

/// One event of the load generator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Microseconds since the Unix epoch.
    pub at: u64,
    #[serde(rename = "line")]
    pub traffic: TrafficKind,
    #[serde(rename = "what")]
    pub kind: LoadEventKind,
    /// The local address of the long-lived connection that made progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connection: Option<SocketAddr>,
    /// The remote address of that connection. Connections to different servers may have the same local address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<SocketAddr>,
}

/// The kind of traffic that an event belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficKind {
    Transfer,
    #[serde(rename = "talk")]
    KeepAlive,
    #[serde(rename = "visit")]
    NewConnection,
}

/// The type and details of an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "kind")]
pub enum LoadEventKind {
    /// A transfer has received and verified `bytes` bytes so far.
    #[serde(rename = "moved")]
    Progress { bytes: u64 },
    /// A request or a new connection succeeded after `micros` microseconds.
    #[serde(rename = "answered")]
    Succeeded { micros: u64 },
    /// A connect or a short-lived connection failed after `micros` microseconds.
    #[serde(rename = "refused")]
    Failed {
        outcome: Outcome,
        micros: u64,
        local: Option<SocketAddr>,
    },
    /// A connection that had worked has ended.
    Ended {
        outcome: Outcome,
        local: Option<SocketAddr>,
        sent: u64,
        received: u64,
    },
}

/// Returns the current time as an event timestamp.
pub fn now() -> u64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before reopening a broken connection.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Limit on concurrent new connections. More would hide a stall.
const MAX_CONCURRENT_CONNECTS: usize = 256;
const CHUNK_SIZE: usize = 16 << 10;
/// Maximum unechoed bytes per transfer, so that a slow path slows the sender instead of building a backlog.
const MAX_IN_FLIGHT: u64 = 256 << 10;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// State shared by all traffic tasks.
#[derive(Clone)]
struct Generator {
    args: Rc<TrafficLoadArgs>,
    stop: CancellationToken,
    next_target: Rc<Cell<usize>>,
    counts: Rc<Cell<Counts>>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    connections: u64,
    sent: u64,
    received: u64,
    corrupted: u64,
}

/// Generates traffic until stdin closes, then returns a summary.
pub(crate) async fn generate(args: &TrafficLoadArgs) -> Report {
    let generator = Generator {
        args: Rc::new(args.clone()),
        stop: CancellationToken::new(),
        next_target: Rc::default(),
        counts: Rc::default(),
    };
    let mut tasks = JoinSet::new();
    for _ in 0..args.transfers {
        tasks.spawn_local(transfer_loop(generator.clone()));
    }
    for _ in 0..args.talks {
        tasks.spawn_local(keepalive_loop(generator.clone()));
    }
    tasks.spawn_local(new_connection_loop(generator.clone()));
    if args.forever {
        std::future::pending::<()>().await;
    }
    stdin_closed().await;
    generator.stop.cancel();
    while tasks.join_next().await.is_some() {}
    let counts = generator.counts.get();
    let mut report = Report::new(match counts.corrupted {
        0 => Outcome::Done,
        corrupted => Outcome::Corrupted(format!("{corrupted} connections")),
    });
    report.connections = counts.connections;
    report.sent = counts.sent;
    report.received = counts.received;
    report
}

impl Generator {
    fn emit(&self, traffic: TrafficKind, kind: LoadEventKind) {
        self.emit_for(None, traffic, kind);
    }

    fn emit_for(&self, stream: Option<&TcpStream>, traffic: TrafficKind, kind: LoadEventKind) {
        let mut counts = self.counts.get();
        if let LoadEventKind::Ended {
            outcome,
            sent,
            received,
            ..
        } = &kind
        {
            counts.sent += sent;
            counts.received += received;
            counts.corrupted += u64::from(matches!(outcome, Outcome::Corrupted(_)));
        }
        self.counts.set(counts);
        let event = Event {
            at: now(),
            traffic,
            kind,
            connection: stream.and_then(|stream| stream.local_addr().ok()),
            target: stream.and_then(|stream| stream.peer_addr().ok()),
        };
        // Serializing plain data cannot fail.
        if let Ok(text) = serde_json::to_string(&event) {
            println!("{text}");
        }
    }

    fn target(&self) -> SocketAddr {
        let next = self.next_target.get();
        self.next_target.set(next.wrapping_add(1));
        self.args.targets[next % self.args.targets.len()]
    }

    async fn connect(&self) -> Result<TcpStream, Outcome> {
        let connected = timeout(CONNECT_TIMEOUT, source_port::connect(self.target())).await;
        let stream = connected.map_err(|_| Outcome::TimedOut)??;
        stream.set_nodelay(true)?;
        let mut counts = self.counts.get();
        counts.connections += 1;
        self.counts.set(counts);
        Ok(stream)
    }

    /// Connects and makes one exchange. Through a proxy, only that proves that the connection works.
    async fn open(&self, traffic: TrafficKind) -> Option<TcpStream> {
        let started = Instant::now();
        let mut local = None;
        let opened = async {
            let mut stream = self.connect().await?;
            local = stream.local_addr().ok();
            exchange(self, &mut stream, &self.request(0)).await?;
            Ok(stream)
        };
        match opened.await {
            Ok(stream) => Some(stream),
            Err(outcome) => {
                let micros = micros(started);
                self.emit(
                    traffic,
                    LoadEventKind::Failed {
                        outcome,
                        micros,
                        local,
                    },
                );
                self.backoff().await;
                None
            }
        }
    }

    fn request(&self, number: u64) -> Vec<u8> {
        let mut request = self.args.marker.clone().into_bytes();
        request.extend(number.to_be_bytes());
        request.extend(rand::random::<[u8; 8]>());
        request
    }

    async fn with_timeout<T>(
        &self,
        step: impl Future<Output = std::io::Result<T>>,
    ) -> Result<T, Outcome> {
        Ok(timeout(Duration::from_secs(self.args.stall), step)
            .await
            .map_err(|_| Outcome::TimedOut)??)
    }

    async fn backoff(&self) {
        tokio::select! {
            () = sleep(RECONNECT_DELAY) => {}
            () = self.stop.cancelled() => {}
        }
    }
}

async fn transfer_loop(generator: Generator) {
    while !generator.stop.is_cancelled() {
        let Some(stream) = generator.open(TrafficKind::Transfer).await else {
            continue;
        };
        let local = stream.local_addr().ok();
        let (sent, received) = (Cell::new(0), Cell::new(0));
        let outcome = transfer(&generator, stream, &sent, &received).await;
        generator.emit(
            TrafficKind::Transfer,
            LoadEventKind::Ended {
                outcome: outcome.err().unwrap_or(Outcome::Done),
                local,
                sent: sent.get(),
                received: received.get(),
            },
        );
        generator.backoff().await;
    }
}

/// Streams until stopped, then waits for the last byte of the echo.
async fn transfer(
    generator: &Generator,
    stream: TcpStream,
    sent: &Cell<u64>,
    received: &Cell<u64>,
) -> Result<(), Outcome> {
    let (reading, writing) = stream.into_split();
    let seed = format!("{}{:016x}", generator.args.marker, rand::random::<u64>());
    let mut send = std::pin::pin!(send(
        generator,
        writing,
        Payload::numbered(&seed),
        sent,
        received
    ));
    let mut receive = std::pin::pin!(receive(
        generator,
        reading,
        Payload::numbered(&seed),
        sent,
        received
    ));
    tokio::select! {
        biased;
        outcome = &mut receive => outcome,
        outcome = &mut send => match outcome {
            Ok(()) => receive.await,
            // Prefer the reader's error, which describes the failure better.
            Err(outcome) => match timeout(Duration::from_secs(1), receive).await {
                // The kernel reports a reset once. If the write got it, the read sees only the end of the stream.
                Ok(Err(Outcome::Closed)) if outcome == Outcome::Reset => Err(outcome),
                Ok(Err(read_error)) => Err(read_error),
                _ => Err(outcome),
            },
        },
    }
}

async fn send(
    generator: &Generator,
    mut writing: OwnedWriteHalf,
    mut payload: Payload,
    sent: &Cell<u64>,
    received: &Cell<u64>,
) -> Result<(), Outcome> {
    let pace = Duration::from_secs_f64(CHUNK_SIZE as f64 / generator.args.rate.max(1) as f64);
    let mut pace = interval(pace);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut chunk = vec![0; CHUNK_SIZE];
    loop {
        tokio::select! {
            _ = pace.tick() => {}
            () = generator.stop.cancelled() => {
                writing.shutdown().await?;
                return Ok(());
            }
        }
        if sent.get() >= received.get() + MAX_IN_FLIGHT {
            continue;
        }
        payload.fill(&mut chunk);
        // Count before writing, because the echo may arrive before the write returns.
        sent.set(sent.get() + CHUNK_SIZE as u64);
        let write = async {
            match writing.write_all(&chunk).await {
                // EPIPE, unlike ECONNRESET, means that the peer sent a FIN before it reset the connection.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                    Err(ErrorKind::UnexpectedEof.into())
                }
                written => written,
            }
        };
        generator.with_timeout(write).await?;
    }
}

async fn receive(
    generator: &Generator,
    mut reading: OwnedReadHalf,
    mut expected: Payload,
    sent: &Cell<u64>,
    received: &Cell<u64>,
) -> Result<(), Outcome> {
    let mut actual = vec![0; 64 << 10];
    let mut expected_bytes = vec![0; 64 << 10];
    let mut last_progress = Instant::now();
    loop {
        let count = generator.with_timeout(reading.read(&mut actual)).await?;
        if count == 0 {
            return match generator.stop.is_cancelled() && sent.get() == received.get() {
                true => Ok(()),
                false => Err(Outcome::Closed),
            };
        }
        expected.fill(&mut expected_bytes[..count]);
        if actual[..count] != expected_bytes[..count] {
            let offset = (0..count)
                .find(|at| actual[*at] != expected_bytes[*at])
                .unwrap_or_default();
            return Err(Outcome::Corrupted(format!(
                "byte {} is not the one sent",
                received.get() + offset as u64
            )));
        }
        received.set(received.get() + count as u64);
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            last_progress = Instant::now();
            generator.emit_for(
                Some(reading.as_ref()),
                TrafficKind::Transfer,
                LoadEventKind::Progress {
                    bytes: received.get(),
                },
            );
        }
    }
}

async fn keepalive_loop(generator: Generator) {
    while !generator.stop.is_cancelled() {
        let Some(mut stream) = generator.open(TrafficKind::KeepAlive).await else {
            continue;
        };
        let local = stream.local_addr().ok();
        let mut bytes = 0;
        let outcome = send_requests(&generator, &mut stream, &mut bytes).await;
        generator.emit(
            TrafficKind::KeepAlive,
            LoadEventKind::Ended {
                outcome: outcome.err().unwrap_or(Outcome::Done),
                local,
                sent: bytes,
                received: bytes,
            },
        );
        generator.backoff().await;
    }
}

async fn send_requests(
    generator: &Generator,
    stream: &mut TcpStream,
    bytes: &mut u64,
) -> Result<(), Outcome> {
    let mut pace = interval(Duration::from_secs(1) / generator.args.requests.max(1));
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in 1.. {
        tokio::select! {
            _ = pace.tick() => {}
            () = generator.stop.cancelled() => break,
        }
        let started = Instant::now();
        let request = generator.request(number);
        exchange(generator, stream, &request).await?;
        *bytes += request.len() as u64;
        let micros = micros(started);
        generator.emit_for(
            Some(stream),
            TrafficKind::KeepAlive,
            LoadEventKind::Succeeded { micros },
        );
    }
    finish(generator, stream).await
}

async fn new_connection_loop(generator: Generator) {
    if generator.args.visits == 0 {
        return;
    }
    let mut pace = interval(Duration::from_secs(1) / generator.args.visits);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut open = JoinSet::new();
    loop {
        tokio::select! {
            _ = pace.tick() => {}
            () = generator.stop.cancelled() => break,
        }
        while open.try_join_next().is_some() {}
        if open.len() < MAX_CONCURRENT_CONNECTS {
            let generator = generator.clone();
            open.spawn_local(async move { connect_once(&generator).await });
        }
    }
    while open.join_next().await.is_some() {}
}

async fn connect_once(generator: &Generator) {
    let started = Instant::now();
    let mut local = None;
    let attempt = async {
        let mut stream = generator.connect().await?;
        local = stream.local_addr().ok();
        exchange(generator, &mut stream, &generator.request(0)).await?;
        finish(generator, &mut stream).await
    };
    let kind = match attempt.await {
        Ok(()) => LoadEventKind::Succeeded {
            micros: micros(started),
        },
        Err(outcome) => LoadEventKind::Failed {
            outcome,
            micros: micros(started),
            local,
        },
    };
    generator.emit(TrafficKind::NewConnection, kind);
}

async fn exchange(
    generator: &Generator,
    stream: &mut TcpStream,
    request: &[u8],
) -> Result<(), Outcome> {
    generator.with_timeout(stream.write_all(request)).await?;
    let mut response = vec![0; request.len()];
    generator
        .with_timeout(stream.read_exact(&mut response))
        .await?;
    if response == request {
        Ok(())
    } else {
        Err(Outcome::Corrupted(
            "the echo differs from the request".into(),
        ))
    }
}

/// Half-closes the connection and waits for EOF.
async fn finish(generator: &Generator, stream: &mut TcpStream) -> Result<(), Outcome> {
    stream.shutdown().await?;
    match generator.with_timeout(stream.read(&mut [0; 1])).await? {
        0 => Ok(()),
        _ => Err(Outcome::Corrupted("unexpected bytes after the echo".into())),
    }
}

fn micros(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_round_trip_through_json() {
        let event = Event {
            at: 7,
            connection: None,
            target: None,
            traffic: TrafficKind::NewConnection,
            kind: LoadEventKind::Failed {
                outcome: Outcome::Corrupted("x".into()),
                micros: 3,
                local: None,
            },
        };
        let text = serde_json::to_string(&event).unwrap();
        assert_eq!(serde_json::from_str::<Event>(&text).unwrap(), event);
    }
}
