// SPDX-License-Identifier: Apache-2.0
//! Backpressure scenarios: slow and stalled readers behind a tunnel. The tests and the timing benchmarks share them.

use std::sync::Arc;
use std::time::Duration;

use hbone::Config;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::{Mesh, config, listen, soon};

/// What both proxies and the tunnel between them may hold of one stream together; so neither holds more.
const HELD: u64 = 512 * 1024;

/// Bytes between the sockets of all senders and all readers.
pub fn held(mesh: &Mesh) -> u64 {
    mesh.meter.sent() - mesh.server.meter.received()
}

/// The reading end of a connection whose client offers bytes without end.
pub async fn poured(mesh: &Mesh) -> TcpStream {
    let (listener, address) = listen().await;
    // The kernel sizes buffers by segments, which on loopback are so large that a thousand would take gigabytes.
    socket2::SockRef::from(&listener).set_tcp_mss(1400).unwrap();
    let (mut stream, _) = soon(mesh.open(address)).await.unwrap();
    let meter = Arc::clone(&mesh.meter);
    tokio::spawn(async move {
        static BLOCK: [u8; 256 * 1024] = [0; _];
        while let Ok(count) = stream.write(&BLOCK).await {
            meter.moved_before(count, 0);
        }
    });
    soon(listener.accept()).await.unwrap().0
}

pub async fn read(server: &mut TcpStream, bytes: usize) {
    let mut buffer = vec![0; bytes.min(1 << 20)];
    for _ in 0..bytes / buffer.len() {
        soon(server.read_exact(&mut buffer)).await.unwrap();
    }
}

/// Counts idle turns of the runtime, which both ends share: a stalled process is not mistaken for a stalled stream.
pub async fn until_nothing_moves(mesh: &Mesh) {
    let mut idle_turns = 0;
    while idle_turns < 30 {
        let before = mesh.meter.sent();
        sleep(Duration::from_millis(10)).await;
        idle_turns = match mesh.meter.sent() == before {
            true => idle_turns + 1,
            false => 0,
        };
    }
}

/// Reads 2.5 MB in `steps`, with a pause before each, and checks the bound after each. Returns the most that was held.
pub async fn slow_reader(steps: usize, pause: Duration) -> u64 {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, _relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    tokio::spawn(async move { client.write_all(&vec![0; 500_000_000]).await });
    let mut most = 0;
    for step in 0..steps {
        sleep(pause).await;
        read(&mut server, 2_500_000 / steps).await;
        most = most.max(held(&mesh));
        assert!(most <= HELD, "{most} after {step} steps");
    }
    most
}

/// Grows a window, stalls its reader, and checks that the window shrinks. Returns the bursts that the growth took.
pub async fn stall_after_growth() -> usize {
    let mesh = Mesh::new().await;
    let mut server = poured(&mesh).await;
    // A reader that the machine keeps waiting has stalled as well, and its window starts small again.
    let mut bursts = 0;
    while held(&mesh) <= HELD {
        bursts += 1;
        read(&mut server, 32 << 20).await;
        until_nothing_moves(&mesh).await;
    }
    // Reads again: at most 12.5 MB, at no more than 2.5 MB/s.
    let mut reads = 0;
    while held(&mesh) > HELD {
        reads += 1;
        assert!(reads <= 250, "{}", held(&mesh));
        read(&mut server, 50_000).await;
        sleep(Duration::from_millis(20)).await;
    }
    bursts
}

/// One tunnel with 100 full streams, and the sockets that nobody reads.
pub async fn hundred_stalled_streams() -> (Mesh, Vec<TcpStream>) {
    let mesh = Mesh::with(Config {
        pool_max_streams: 150,
        ..config()
    })
    .await;
    let mut stalled = Vec::new();
    for _ in 0..100 {
        stalled.push(poured(&mesh).await);
    }
    until_nothing_moves(&mesh).await;
    assert!(held(&mesh) <= 100 * HELD, "{}", held(&mesh));
    (mesh, stalled)
}
