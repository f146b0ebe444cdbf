// SPDX-License-Identifier: Apache-2.0
//! Connection flood: many connections that occupy the server's capacity without completing a handshake.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::host::stdin_watch::stdin_closed;

#[derive(Debug, Clone, clap::Args)]
pub struct ConnectionFloodArgs {
    /// The pod's address with port 15008
    pub target: SocketAddr,
    /// Number of concurrent connections
    #[arg(long, default_value_t = 1000)]
    pub count: u32,
    /// How each connection behaves
    #[arg(long, value_enum, default_value = "silent")]
    pub manner: ClientBehavior,
    /// Reconnect whenever the server closes a connection, until stdin closes
    #[arg(long)]
    pub again: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum ClientBehavior {
    /// Sends nothing
    Silent,
    /// Starts a TLS handshake, then sends one byte every 200 ms
    Dribbling,
    /// Sends bytes that are not TLS
    Garbage,
    /// Closes immediately after connecting
    Fleeting,
}

/// The result of a connection flood.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct ConnectionFloodReport {
    /// Connections that the server's kernel accepted.
    pub connected: u64,
    /// Connects that failed.
    pub refused: u64,
    /// Connections that the server closed.
    #[serde(rename = "sent_away")]
    pub closed_by_server: u64,
    /// The longest time that a connection stayed open.
    pub longest: Duration,
}

/// Header of a 512-byte TLS handshake record. Most of its bytes are never sent.
const HANDSHAKE_PREFIX: [u8; 9] = [22, 3, 1, 2, 0, 1, 0, 1, 252];
const DRIBBLE_INTERVAL: Duration = Duration::from_millis(200);
const MAX_CONCURRENT_CONNECTS: usize = 64;

/// How one connection ended.
enum ConnectionOutcome {
    /// The flood ended before the connect finished.
    Cancelled,
    NotConnected,
    ClosedByServer(Duration),
    /// Still open when the client stopped.
    KeptOpen(Duration),
}

pub async fn run(args: &ConnectionFloodArgs) -> Result<ConnectionFloodReport> {
    let stop = CancellationToken::new();
    let connects = std::sync::Arc::new(tokio::sync::Semaphore::new(MAX_CONCURRENT_CONNECTS));
    let mut clients = JoinSet::new();
    for _ in 0..args.count {
        let (args, stop, connects) = (args.clone(), stop.clone(), connects.clone());
        clients.spawn_local(async move {
            let mut outcomes = Vec::new();
            loop {
                let outcome = run_connection(&args, &stop, &connects).await;
                let refused = matches!(outcome, ConnectionOutcome::NotConnected);
                outcomes.push(outcome);
                if !args.again || stop.is_cancelled() {
                    return outcomes;
                }
                if refused {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        });
    }
    let mut report = ConnectionFloodReport::default();
    let mut count = |outcomes: Vec<ConnectionOutcome>| {
        for outcome in outcomes {
            let open_for = match outcome {
                ConnectionOutcome::Cancelled => continue,
                ConnectionOutcome::NotConnected => {
                    report.refused += 1;
                    continue;
                }
                ConnectionOutcome::ClosedByServer(after) => {
                    report.closed_by_server += 1;
                    after
                }
                ConnectionOutcome::KeptOpen(time) => time,
            };
            report.connected += 1;
            report.longest = report.longest.max(open_for);
        }
    };
    let mut end = std::pin::pin!(stdin_closed());
    loop {
        tokio::select! {
            () = &mut end, if !stop.is_cancelled() => stop.cancel(),
            outcomes = clients.join_next() => match outcomes {
                Some(outcomes) => count(outcomes?),
                None => break,
            },
        }
    }
    Ok(report)
}

async fn run_connection(
    args: &ConnectionFloodArgs,
    stop: &CancellationToken,
    connects: &tokio::sync::Semaphore,
) -> ConnectionOutcome {
    let connected = {
        let _permit = connects.acquire().await;
        tokio::select! {
            connected = TcpStream::connect(args.target) => connected,
            () = stop.cancelled() => return ConnectionOutcome::Cancelled,
        }
    };
    let Ok(mut stream) = connected else {
        return ConnectionOutcome::NotConnected;
    };
    let since = Instant::now();
    if args.manner == ClientBehavior::Fleeting {
        return ConnectionOutcome::KeptOpen(since.elapsed());
    }
    tokio::select! {
        biased;
        () = behave(args.manner, &mut stream) => ConnectionOutcome::ClosedByServer(since.elapsed()),
        () = stop.cancelled() => ConnectionOutcome::KeptOpen(since.elapsed()),
    }
}

/// Returns when the server closes the connection.
async fn behave(behavior: ClientBehavior, stream: &mut TcpStream) {
    let (mut reader, mut writer) = stream.split();
    let writing = async {
        match behavior {
            ClientBehavior::Silent | ClientBehavior::Fleeting => std::future::pending().await,
            ClientBehavior::Garbage => {
                let _ignored = writer.write_all(&[0xa5; 1024]).await;
                std::future::pending().await
            }
            ClientBehavior::Dribbling => {
                let mut written = writer.write_all(&HANDSHAKE_PREFIX).await;
                while written.is_ok() {
                    tokio::time::sleep(DRIBBLE_INTERVAL).await;
                    written = writer.write_all(&[0]).await;
                }
            }
        }
    };
    let reading = async {
        let mut buffer = [0; 256];
        while reader.read(&mut buffer).await.is_ok_and(|count| count > 0) {}
    };
    tokio::select! {
        () = writing => {}
        () = reading => {}
    }
}
