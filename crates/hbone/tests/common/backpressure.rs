// SPDX-License-Identifier: Apache-2.0
//! Backpressure scenarios: slow and stalled readers behind a tunnel. The tests and the timing benchmarks share them.

use std::sync::Arc;
use std::time::Duration;

use hbone::Config;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::{Mesh, config, listen, soon};

/// The most that both proxies and the tunnel together may buffer for one stream.
const MAX_BUFFERED: u64 = 512 * 1024;

/// Bytes that the client side has sent and the server side has not delivered yet.
pub fn buffered(mesh: &Mesh) -> u64 {
    mesh.meter.sent() - mesh.server.meter.received()
}

/// Opens a stream whose client writes endlessly, and returns the reading end.
pub async fn endless_stream(mesh: &Mesh) -> TcpStream {
    let (listener, address) = listen().await;
    // The kernel sizes buffers by MSS, which on loopback is so large that 1,000 connections would take gigabytes.
    socket2::SockRef::from(&listener).set_tcp_mss(1400).unwrap();
    let (mut stream, _) = soon(mesh.open(address)).await.unwrap();
    let meter = Arc::clone(&mesh.meter);
    tokio::spawn(async move {
        static BLOCK: [u8; 256 * 1024] = [0; _];
        while let Ok(count) = stream.write(&BLOCK).await {
            meter.add_forwarded(count, 0);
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

/// Waits until no more bytes are sent. Counts idle polls on the runtime that both ends share, so that a stalled process
/// does not look like a stalled stream.
pub async fn until_stalled(mesh: &Mesh) {
    let mut idle_polls = 0;
    while idle_polls < 30 {
        let before = mesh.meter.sent();
        sleep(Duration::from_millis(10)).await;
        idle_polls = match mesh.meter.sent() == before {
            true => idle_polls + 1,
            false => 0,
        };
    }
}

/// Reads 2.5 MB in `steps`, with a pause before each, and checks the bound after each. Returns the peak buffered bytes.
pub async fn slow_reader(steps: usize, pause: Duration) -> u64 {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, _relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    tokio::spawn(async move { client.write_all(&vec![0; 500_000_000]).await });
    let mut peak = 0;
    for step in 0..steps {
        sleep(pause).await;
        read(&mut server, 2_500_000 / steps).await;
        peak = peak.max(buffered(&mesh));
        assert!(peak <= MAX_BUFFERED, "{peak} after {step} steps");
    }
    peak
}

/// Grows a window, stalls its reader, and checks that the window shrinks. Returns the bursts that the growth took.
pub async fn stall_after_growth() -> usize {
    let mesh = Mesh::new().await;
    let mut server = endless_stream(&mesh).await;
    // On a loaded machine the reader can stall too, which resets its window.
    let mut bursts = 0;
    while buffered(&mesh) <= MAX_BUFFERED {
        bursts += 1;
        read(&mut server, 32 << 20).await;
        until_stalled(&mesh).await;
    }
    // Reads again: at most 12.5 MB, at no more than 2.5 MB/s.
    let mut reads = 0;
    while buffered(&mesh) > MAX_BUFFERED {
        reads += 1;
        assert!(reads <= 250, "{}", buffered(&mesh));
        read(&mut server, 50_000).await;
        sleep(Duration::from_millis(20)).await;
    }
    bursts
}

/// One tunnel with 100 stalled streams, and their unread sockets.
pub async fn hundred_stalled_streams() -> (Mesh, Vec<TcpStream>) {
    let mesh = Mesh::with(Config {
        pool_max_streams: 150,
        ..config()
    })
    .await;
    let mut stalled = Vec::new();
    for _ in 0..100 {
        stalled.push(endless_stream(&mesh).await);
    }
    until_stalled(&mesh).await;
    assert!(buffered(&mesh) <= 100 * MAX_BUFFERED, "{}", buffered(&mesh));
    (mesh, stalled)
}
