// SPDX-License-Identifier: Apache-2.0
//! The longest stall that clients see while their connections move to a new ztunnel.
//!
//! Probes are sent at a fixed rate, whether or not earlier ones have returned. Each carries its time and is echoed. A
//! tunnel's connections move together, so consecutive probes take different tunnels.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::harness::HANG_TIMEOUT;
use crate::two_nodes::TwoNodes;

const UPGRADES: usize = 10;
const PROBES_PER_MILLISECOND: usize = 4;
/// One more than the streams of a tunnel, and a prime, so that every connection gets its turn.
const STRIDE: usize = 101;

struct Probes {
    start: Instant,
    sent: AtomicU64,
    returned: AtomicU64,
    longest_micros: AtomicU64,
}

impl Probes {
    fn now(&self) -> u64 {
        self.start.elapsed().as_micros() as u64
    }

    async fn send(self: Arc<Self>, mut clients: Vec<OwnedWriteHalf>) {
        let (mut ticks, mut next) = (interval(Duration::from_millis(1)), 0);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            ticks.tick().await;
            for _ in 0..PROBES_PER_MILLISECOND {
                next = (next + STRIDE) % clients.len();
                clients[next].write_u64(self.now()).await.unwrap();
                self.sent.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    async fn receive(self: Arc<Self>, mut client: OwnedReadHalf) {
        while let Ok(sent_at) = client.read_u64().await {
            (self.longest_micros).fetch_max(self.now() - sent_at, Ordering::Relaxed);
            self.returned.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The longest round trip since the last call. Waits until as many probes have returned as were sent so far.
    async fn take_longest(&self) -> Duration {
        let sent = self.sent.load(Ordering::Relaxed);
        let returning = async {
            while self.returned.load(Ordering::Relaxed) < sent {
                sleep(Duration::from_millis(1)).await;
            }
        };
        timeout(HANG_TIMEOUT, returning).await.unwrap();
        Duration::from_micros(self.longest_micros.swap(0, Ordering::Relaxed))
    }
}

async fn echo(mut server: TcpStream) -> std::io::Result<()> {
    loop {
        let probe = server.read_u64().await?;
        server.write_u64(probe).await?;
    }
}

/// Upgrades the client's and the server's ztunnel in turn. Returns the longest round trip.
async fn longest_stall(connections: usize) -> Duration {
    let mut nodes = TwoNodes::start().await;
    let probes = Arc::new(Probes {
        start: Instant::now(),
        sent: AtomicU64::new(0),
        returned: AtomicU64::new(0),
        longest_micros: AtomicU64::new(0),
    });
    let (mut clients, mut tasks) = (Vec::new(), tokio::task::JoinSet::new());
    for _ in 0..connections {
        let [client, server] = nodes.connect().map(|socket| {
            socket.set_nonblocking(true).unwrap();
            TcpStream::from_std(socket).unwrap()
        });
        let (read, write) = client.into_split();
        tasks.spawn(Arc::clone(&probes).receive(read));
        tasks.spawn(async { drop(echo(server).await) });
        clients.push(write);
    }
    tasks.spawn(Arc::clone(&probes).send(clients));
    sleep(Duration::from_secs(3)).await;
    let without_upgrade = probes.take_longest().await;
    let mut stalls = Vec::new();
    for round in 0..UPGRADES {
        match round % 2 {
            0 => nodes.client.upgrade().await,
            _ => nodes.server.upgrade().await,
        }
        stalls.push(probes.take_longest().await);
    }
    assert!(tasks.try_join_next().is_none(), "a connection has ended");
    tasks.shutdown().await;
    println!("{connections} connections: {stalls:.1?}; without an upgrade: {without_upgrade:.1?}");
    stalls.into_iter().max().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_upgrade_stalls_1000_connections_for_under_50_ms() {
    assert!(longest_stall(1000).await < Duration::from_millis(50));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_upgrade_stalls_8000_connections_for_under_500_ms() {
    assert!(longest_stall(8000).await < Duration::from_millis(500));
}
