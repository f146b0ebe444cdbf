// SPDX-License-Identifier: Apache-2.0
//! Clients for the lab's servers. Each verifies every byte and reports how the exchange ended.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};
use tokio::net::TcpStream;

use crate::host::stdin_watch::stdin_closed;
use crate::workloads::traffic::datagrams::{self, DatagramArgs};
use crate::workloads::traffic::payload::{Payload, Receipt};
use crate::workloads::traffic::requests::RequestsArgs;
use crate::workloads::traffic::{Outcome, Report, chain, http, load, requests, source_port, tls};

/// Subcommands of `e2e traffic`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ClientCommand {
    /// GET a page: `e2e traffic get web.shop:80 /`
    Get {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
        #[arg(default_value = "/")]
        path: String,
        /// A header to send, as `name: value`; may be repeated
        #[arg(long = "header")]
        headers: Vec<String>,
        /// Number of sequential requests, each on a new connection; the response bodies are concatenated
        #[arg(long, default_value_t = 1)]
        times: u32,
        /// Use TLS with this server name
        #[arg(long, value_name = "NAME", requires = "trusts")]
        tls: Option<String>,
        /// PEM file with the root certificates for that server
        #[arg(long, value_name = "FILE", requires = "tls")]
        trusts: Option<PathBuf>,
    },
    /// Send requests on keep-alive connections, as applications do: `e2e traffic requests grpc 10.96.0.10:80 --times
    /// 10`
    Requests(RequestsArgs),
    /// Send HTTP requests at a fixed rate until stdin closes; a server on port 8090 passes `/via/ADDRESS/PATH` on
    Paced(chain::PacedArgs),
    /// Resolve a name with the system resolver, without connecting
    Lookup {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
    },
    /// Send bytes to an echo server and verify the echo
    Echo {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
        #[command(flatten)]
        volume: PayloadArgs,
    },
    /// Wait for the server to send first
    Greet {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
    },
    /// Send, half-close, then read the server's receipt
    FinishAfterSending {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
        #[command(flatten)]
        volume: PayloadArgs,
    },
    /// Wait for the server to half-close, send, then fetch its receipt over HTTP
    FinishAfterServer {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
        /// HTTP address of the same server
        #[arg(long, value_parser = parse_endpoint)]
        receipts: SocketAddr,
        #[command(flatten)]
        volume: PayloadArgs,
    },
    /// Open many connections, use each, keep them all open, then use each again
    Parallel {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
        #[arg(long, default_value_t = 100)]
        connections: u32,
    },
    /// Send many writes of one byte each to an echo server
    Drip {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
        #[arg(long, default_value_t = 1000)]
        writes: u64,
    },
    /// Keep using one connection to an echo server until it ends or stdin closes
    Hold {
        #[arg(value_parser = parse_endpoint)]
        target: SocketAddr,
    },
    /// Send datagrams to a `udp-echo` server and verify the echoes
    Datagrams(DatagramArgs),
    /// Generate mixed traffic until stdin closes; prints one JSON line per event
    Load(load::TrafficLoadArgs),
}

/// Parses `address:port`, or resolves `name:port` with the C library's resolver as an application would.
pub(super) fn parse_endpoint(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let mut addresses = text
        .to_socket_addrs()
        .map_err(|error| format!("cannot resolve the name: {error}"))?;
    addresses
        .next()
        .ok_or_else(|| "the name has no address".into())
}

/// How much to send, and what.
#[derive(Debug, Clone, Args)]
pub(crate) struct PayloadArgs {
    #[arg(long, default_value_t = 1024)]
    pub bytes: u64,
    /// Send this text repeatedly, so that it can be found in a packet capture; the default is random bytes
    #[arg(long)]
    pub marker: Option<String>,
}

impl PayloadArgs {
    fn payload(&self) -> Payload {
        match &self.marker {
            Some(text) if !text.is_empty() => Payload::marker(text),
            _ => Payload::random(rand::random()),
        }
    }
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// An exchange fails after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the client and returns its report.
pub(crate) async fn run_client(command: &ClientCommand) -> Report {
    let started = Instant::now();
    let mut report = match command {
        ClientCommand::Get {
            target,
            path,
            headers,
            times,
            tls,
            trusts,
        } => {
            let tls = tls.as_deref().zip(trusts.as_deref());
            get(*target, path, headers, *times, tls).await
        }
        ClientCommand::Requests(args) => requests::run(args).await,
        ClientCommand::Paced(args) => chain::paced(args).await,
        ClientCommand::Lookup { target } => Progress::new(*target).finish(Ok(())),
        ClientCommand::Echo { target, volume } => echo(*target, volume).await,
        ClientCommand::Greet { target } => greet(*target).await,
        ClientCommand::FinishAfterSending { target, volume } => {
            finish_after_sending(*target, volume).await
        }
        ClientCommand::FinishAfterServer {
            target,
            receipts,
            volume,
        } => finish_after_server(*target, *receipts, volume).await,
        ClientCommand::Parallel {
            target,
            connections,
        } => parallel(*target, *connections).await,
        ClientCommand::Drip { target, writes } => drip(*target, *writes).await,
        ClientCommand::Hold { target } => hold(*target).await,
        ClientCommand::Datagrams(args) => datagrams::run(args).await,
        ClientCommand::Load(args) => load::generate(args).await,
    };
    report.milliseconds = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    report
}

/// Builds a report incrementally, so that a failure shows how far the client got.
struct Progress {
    report: Report,
}

impl Progress {
    fn new(target: SocketAddr) -> Self {
        let mut report = Report::new(Outcome::Done);
        report.target = Some(target);
        Self { report }
    }

    async fn connect(&mut self, target: SocketAddr) -> Result<TcpStream, Outcome> {
        let socket = source_port::socket(target)?;
        // A failed `connect` consumes the socket, and a proxy's reset can arrive before it returns.
        let duplicate = socket2::SockRef::from(&socket).try_clone()?;
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, socket.connect(target)).await;
        let local = duplicate.local_addr()?.as_socket();
        self.report.local = local.filter(|local| !local.ip().is_unspecified());
        let stream = connected.map_err(|_| Outcome::TimedOut)??;
        stream.set_nodelay(true)?;
        self.report.connections += 1;
        Ok(stream)
    }

    fn finish(mut self, outcome: Result<(), Outcome>) -> Report {
        self.report.outcome = outcome.err().unwrap_or(Outcome::Done);
        self.report
    }
}

/// `tls` is the server name and the file with its root certificates.
async fn get(
    target: SocketAddr,
    path: &str,
    headers: &[String],
    times: u32,
    tls: Option<(&str, &Path)>,
) -> Report {
    let mut progress = Progress::new(target);
    let outcome = async {
        for _request in 0..times {
            let stream = progress.connect(target).await?;
            let host = target.to_string();
            let response = match tls {
                None => with_timeout(http::get_with(stream, &host, path, headers)).await?,
                Some((name, roots)) => {
                    let stream = with_timeout(tls::connect(stream, name, roots)).await?;
                    with_timeout(http::get_with(stream, name, path, headers)).await?
                }
            };
            progress.report.received += response.body.len() as u64;
            progress.report.headers = response.headers;
            let bodies = progress.report.response.get_or_insert_default();
            bodies.push_str(&response.body);
            if response.status != 200 {
                return Err(Outcome::Failed(format!("status {}", response.status)));
            }
        }
        Ok(())
    }
    .await;
    progress.finish(outcome)
}

async fn echo(target: SocketAddr, args: &PayloadArgs) -> Report {
    let mut progress = Progress::new(target);
    let outcome = async {
        let stream = progress.connect(target).await?;
        let (mut reading, mut writing) = stream.into_split();
        let mut payload = args.payload();
        let expected = payload.clone();
        let Report { sent, received, .. } = &mut progress.report;
        let send = async {
            let mut buffer = vec![0; 128 << 10];
            while *sent < args.bytes {
                let len = usize::try_from(args.bytes - *sent)
                    .unwrap_or(usize::MAX)
                    .min(buffer.len());
                payload.fill(&mut buffer[..len]);
                with_timeout(writing.write_all(&buffer[..len])).await?;
                *sent += len as u64;
            }
            Ok::<_, Outcome>(writing.shutdown().await?)
        };
        let (sending, mismatch) = tokio::join!(send, compare_all(&mut reading, expected, received));
        sending?;
        match mismatch? {
            _ if *received < *sent => Err(Outcome::Closed),
            None if *received == *sent => Ok(()),
            mismatch => Err(Outcome::Corrupted(format!(
                "sent {sent} bytes, got back {received}, wrong from byte {}",
                mismatch.unwrap_or(*sent)
            ))),
        }
    }
    .await;
    progress.finish(outcome)
}

/// Reads and counts bytes until EOF. Returns the offset of the first unexpected byte.
async fn compare_all(
    reading: &mut (impl AsyncRead + Unpin),
    mut expected: Payload,
    received: &mut u64,
) -> Result<Option<u64>, Outcome> {
    let (mut actual, mut expected_bytes) = (vec![0; 256 << 10], vec![0; 256 << 10]);
    let mut mismatch = None;
    loop {
        let count = with_timeout(reading.read(&mut actual)).await?;
        if count == 0 {
            return Ok(mismatch);
        }
        expected.fill(&mut expected_bytes[..count]);
        if mismatch.is_none() && actual[..count] != expected_bytes[..count] {
            let offset = (0..count).find(|at| actual[*at] != expected_bytes[*at]);
            mismatch = offset.map(|offset| *received + offset as u64);
        }
        *received += count as u64;
    }
}

/// Reads until EOF.
async fn receive_all(reading: &mut (impl AsyncRead + Unpin)) -> Result<Receipt, Outcome> {
    let mut receipt = Receipt::default();
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = with_timeout(reading.read(&mut buffer)).await?;
        if count == 0 {
            return Ok(receipt);
        }
        receipt.add(&buffer[..count]);
    }
}

async fn greet(target: SocketAddr) -> Report {
    let mut progress = Progress::new(target);
    let outcome = async {
        let mut stream = BufReader::new(progress.connect(target).await?);
        let mut greeting = String::new();
        with_timeout(stream.read_line(&mut greeting)).await?;
        if greeting.is_empty() {
            return Err(Outcome::Closed);
        }
        progress.report.received = greeting.len() as u64;
        progress.report.response = Some(greeting.trim().to_owned());
        // Check that the echo still works after the greeting.
        with_timeout(stream.write_all(b"thanks\n")).await?;
        let mut echoed = String::new();
        with_timeout(stream.read_line(&mut echoed)).await?;
        if echoed == "thanks\n" {
            Ok(())
        } else {
            Err(Outcome::Corrupted(format!("{echoed:?} instead of thanks")))
        }
    }
    .await;
    progress.finish(outcome)
}

async fn finish_after_sending(target: SocketAddr, args: &PayloadArgs) -> Report {
    let mut progress = Progress::new(target);
    let outcome = async {
        let mut stream = progress.connect(target).await?;
        let sent = send_all(&mut stream, args).await?;
        stream.shutdown().await?;
        progress.report.sent = sent.bytes();
        let mut response = String::new();
        with_timeout(stream.read_to_string(&mut response)).await?;
        expect_receipt(&mut progress.report, &sent, response)
    }
    .await;
    progress.finish(outcome)
}

async fn finish_after_server(
    target: SocketAddr,
    receipts: SocketAddr,
    args: &PayloadArgs,
) -> Report {
    let mut progress = Progress::new(target);
    let outcome = async {
        let mut stream = progress.connect(target).await?;
        let mut id = String::new();
        // Read to EOF: the server half-closes before the client sends anything.
        with_timeout(stream.read_to_string(&mut id)).await?;
        if id.is_empty() {
            return Err(Outcome::Closed);
        }
        let sent = send_all(&mut stream, args).await?;
        stream.shutdown().await?;
        progress.report.sent = sent.bytes();
        let path = format!("/receipt/{}", id.trim());
        let deadline = Instant::now() + STALL_TIMEOUT;
        loop {
            let page = with_timeout(http::get(
                source_port::connect(receipts).await?,
                &receipts.to_string(),
                &path,
            ))
            .await?;
            if page.status == 200 {
                return expect_receipt(&mut progress.report, &sent, page.body);
            }
            if Instant::now() > deadline {
                return Err(Outcome::TimedOut);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    .await;
    progress.finish(outcome)
}

async fn parallel(target: SocketAddr, connections: u32) -> Report {
    let mut progress = Progress::new(target);
    let outcome = async {
        let mut open = Vec::new();
        let mut started = 0;
        // Connect in batches, because the server's listen backlog is bounded. All connections stay open.
        while started < connections {
            let batch = (connections - started).min(100);
            let tasks: Vec<_> = (0..batch)
                .map(|_| tokio::task::spawn_local(open_one(target)))
                .collect();
            for task in tasks {
                open.push(
                    task.await
                        .map_err(|error| Outcome::Failed(error.to_string()))??,
                );
                progress.report.connections += 1;
            }
            started += batch;
        }
        for (number, stream) in open.iter_mut().enumerate() {
            exchange(stream, number as u64).await?;
        }
        progress.report.sent = u64::from(connections) * 16;
        progress.report.received = progress.report.sent;
        Ok(())
    }
    .await;
    progress.finish(outcome)
}

async fn open_one(target: SocketAddr) -> Result<TcpStream, Outcome> {
    let connected = tokio::time::timeout(STALL_TIMEOUT, source_port::connect(target)).await;
    let mut stream = connected.map_err(|_| Outcome::TimedOut)??;
    exchange(&mut stream, u64::MAX).await?;
    Ok(stream)
}

async fn exchange(stream: &mut TcpStream, value: u64) -> Result<(), Outcome> {
    with_timeout(stream.write_all(&value.to_be_bytes())).await?;
    let mut echoed = [0; 8];
    with_timeout(stream.read_exact(&mut echoed)).await?;
    if echoed == value.to_be_bytes() {
        Ok(())
    } else {
        Err(Outcome::Corrupted(format!("{echoed:?} instead of {value}")))
    }
}

async fn drip(target: SocketAddr, writes: u64) -> Report {
    let mut progress = Progress::new(target);
    let outcome = async {
        let stream = progress.connect(target).await?;
        let (mut reading, mut writing) = stream.into_split();
        let send = async {
            let mut receipt = Receipt::default();
            for number in 0..writes {
                let byte = [u8::try_from(number % 251).unwrap_or_default()];
                with_timeout(writing.write_all(&byte)).await?;
                receipt.add(&byte);
            }
            writing.shutdown().await?;
            Ok::<_, Outcome>(receipt)
        };
        let receive = receive_all(&mut reading);
        let (sent, received) = tokio::join!(send, receive);
        progress.report.sent = sent.as_ref().map(Receipt::bytes).unwrap_or_default();
        progress.report.received = received.as_ref().map(Receipt::bytes).unwrap_or_default();
        compare_receipts(&sent?, &received?)
    }
    .await;
    progress.finish(outcome)
}

/// Prints `open` once the connection works, so that the caller can proceed.
async fn hold(target: SocketAddr) -> Report {
    let mut progress = Progress::new(target);
    let stop = stdin_closed();
    tokio::pin!(stop);
    let outcome = async {
        let mut stream = progress.connect(target).await?;
        exchange(&mut stream, 0).await?;
        println!("open");
        for value in 1.. {
            let last = tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(50)) => false,
                () = &mut stop => true,
            };
            // Exchange once more at the end, so that `done` means the connection still worked then.
            exchange(&mut stream, value).await?;
            progress.report.sent += 8;
            if last {
                break;
            }
        }
        Ok(())
    }
    .await;
    progress.finish(outcome)
}

async fn send_all(stream: &mut TcpStream, args: &PayloadArgs) -> Result<Receipt, Outcome> {
    let mut payload = args.payload();
    let mut receipt = Receipt::default();
    let mut buffer = vec![0; 64 << 10];
    while receipt.bytes() < args.bytes {
        let len = usize::try_from(args.bytes - receipt.bytes())
            .unwrap_or(usize::MAX)
            .min(buffer.len());
        payload.fill(&mut buffer[..len]);
        with_timeout(stream.write_all(&buffer[..len])).await?;
        receipt.add(&buffer[..len]);
    }
    Ok(receipt)
}

fn expect_receipt(report: &mut Report, sent: &Receipt, response: String) -> Result<(), Outcome> {
    let response = response.trim().to_owned();
    report.received = response.len() as u64;
    let matches = response == sent.text();
    report.response = Some(response.clone());
    match response.as_str() {
        _ if matches => Ok(()),
        "" => Err(Outcome::Closed),
        other => Err(Outcome::Corrupted(format!(
            "sent {}, the server got {other}",
            sent.text()
        ))),
    }
}

fn compare_receipts(sent: &Receipt, received: &Receipt) -> Result<(), Outcome> {
    if sent.text() == received.text() {
        Ok(())
    } else if received.bytes() < sent.bytes() {
        Err(Outcome::Closed)
    } else {
        Err(Outcome::Corrupted(format!(
            "sent {}, got back {}",
            sent.text(),
            received.text()
        )))
    }
}

async fn with_timeout<T>(step: impl Future<Output = std::io::Result<T>>) -> Result<T, Outcome> {
    Ok(tokio::time::timeout(STALL_TIMEOUT, step)
        .await
        .map_err(|_| Outcome::TimedOut)??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_is_reset_before_connect_returns_has_its_local_address() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let target = listener.local_addr().unwrap();
        let mut progress = Progress::new(target);
        // Blocks the thread, so the client is polled again only after the reset.
        let reset = async {
            let (stream, peer) = listener.accept().unwrap();
            let socket = socket2::Socket::from(stream);
            socket.set_linger(Some(Duration::ZERO)).unwrap();
            peer
        };
        let (connected, peer) = tokio::join!(biased; progress.connect(target), reset);
        let outcome = match connected {
            // The kernel may defer the delivery of the reset.
            Ok(mut stream) => stream.read(&mut [0]).await.unwrap_err().into(),
            Err(outcome) => outcome,
        };
        assert_eq!(
            (outcome, progress.report.local),
            (Outcome::Reset, Some(peer))
        );
    }
}
