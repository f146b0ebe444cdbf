// SPDX-License-Identifier: Apache-2.0
//! What a slow application makes a proxy hold, and what it does to its neighbours.

#![allow(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod common;

use std::sync::Arc;
use std::time::{Duration, Instant};

use common::{Mesh, echo, hear_again, listen, soon};
use futures_util::future::join_all;
use hbone::{Config, End};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;

/// What both proxies and the tunnel between them may hold of one stream together; so neither holds more.
const HELD: u64 = 512 * 1024;

/// Budget and descriptors are the process's: one test at a time, until its last task is gone.
fn alone(test: impl Future<Output = ()>) {
    static ALONE: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _alone = ALONE.lock();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(test);
}

/// Bytes between the sockets of all senders and all readers.
fn held(mesh: &Mesh) -> u64 {
    mesh.meter.sent() - mesh.server.meter.received()
}

/// The reading end of a connection whose client offers bytes without end.
async fn poured(mesh: &Mesh) -> TcpStream {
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

async fn read(server: &mut TcpStream, bytes: usize) {
    let mut buffer = vec![0; bytes.min(1 << 20)];
    for _ in 0..bytes / buffer.len() {
        soon(server.read_exact(&mut buffer)).await.unwrap();
    }
}

async fn until_nothing_moves(mesh: &Mesh) {
    let mut before = u64::MAX;
    while mesh.meter.sent() != before {
        before = mesh.meter.sent();
        sleep(Duration::from_millis(300)).await;
    }
}

#[test]
fn a_slow_reader_makes_both_proxies_hold_little() {
    alone(async {
        let mesh = Mesh::new().await;
        let (listener, address) = listen().await;
        let (mut client, _relay) = mesh.connect(address).await;
        let (mut server, _) = soon(listener.accept()).await.unwrap();
        tokio::spawn(async move { client.write_all(&vec![0; 500_000_000]).await });
        // 125 KB/s for 20 s.
        for tenth in 0..200 {
            sleep(Duration::from_millis(100)).await;
            read(&mut server, 12_500).await;
            assert!(held(&mesh) <= HELD, "{} after {tenth} tenths", held(&mesh));
        }
    });
}

#[test]
fn a_stream_that_stalls_after_its_window_grew_soon_holds_little() {
    alone(async {
        let mesh = Mesh::new().await;
        let mut server = poured(&mesh).await;
        // A reader that the machine keeps waiting has stalled as well, and its window begins anew.
        let mut stalled_with = Vec::new();
        while held(&mesh) <= HELD {
            assert!(
                stalled_with.len() < 10,
                "it does not grow: {stalled_with:?}"
            );
            read(&mut server, 32 << 20).await;
            until_nothing_moves(&mesh).await;
            stalled_with.push(held(&mesh));
        }
        // Reads again, at 2.5 MB/s for 5 s.
        let mut reads = 0;
        while held(&mesh) > HELD {
            reads += 1;
            assert!(reads <= 250, "{}", held(&mesh));
            read(&mut server, 50_000).await;
            sleep(Duration::from_millis(20)).await;
        }
    });
}

#[test]
fn neighbours_of_a_hundred_stalled_streams_are_served_as_if_alone() {
    alone(async {
        let crowded = Mesh::with(Config {
            pool_max_streams: 150,
            ..Config::default()
        })
        .await;
        let mut stalled = Vec::new();
        for _ in 0..100 {
            stalled.push(poured(&crowded).await);
        }
        until_nothing_moves(&crowded).await;
        assert!(held(&crowded) <= 100 * HELD, "{}", held(&crowded));
        let idle = Mesh::new().await;
        let mut clients = [
            idle.connect(echo().await).await.0,
            crowded.connect(echo().await).await.0,
        ];
        assert_eq!(crowded.dial.count(), 1, "all in one tunnel");
        // In turn and round by round, so that what else the machine does falls on both alike.
        let mut ratios = Vec::new();
        for _ in 0..61 {
            let mut times = [Vec::new(), Vec::new()];
            for one in [0, 1].repeat(500) {
                let asked = Instant::now();
                hear_again(&mut clients[one], 5).await;
                times[one].push(asked.elapsed());
            }
            let [alone, beside] = times.map(|mut times| *times.select_nth_unstable(494).1);
            ratios.push(beside.div_duration_f64(alone));
        }
        ratios.sort_by(f64::total_cmp);
        assert!(
            ratios[30] < 2.0,
            "p99 beside them over p99 alone: {ratios:?}"
        );
    });
}

#[test]
fn a_thousand_stalled_streams_stay_within_the_budget_of_the_process() {
    alone(async {
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
        // Far less than they would take.
        let config = Config {
            process_window_budget: 16 << 20,
            ..Config::default()
        };
        let firsts = 1000 * u64::from(config.first_window);
        let mesh = Mesh::with(config).await;
        let mut stalled = Vec::new();
        for number in 0..1000 {
            stalled.push(poured(&mesh).await);
            if number < 10 {
                read(&mut stalled[number], 16 << 20).await;
            }
        }
        until_nothing_moves(&mesh).await;
        assert!(
            (firsts / 2..=firsts + (16 << 20)).contains(&held(&mesh)),
            "{}",
            held(&mesh)
        );
        hear_again(mesh.connect(echo().await).await.0, 1_000_000).await;
    });
}

#[test]
fn twenty_thousand_opens_and_aborts_leave_nothing() {
    alone(async {
        let mut mesh = Mesh::new().await;
        let target = echo().await;
        let mut after_the_first = None;
        for _ in 0..400 {
            join_all((0..50).map(async |_| {
                let (mut client, relay) = mesh.connect(target).await;
                hear_again(&mut client, 1).await;
                client.set_zero_linger().unwrap();
                drop(client);
                soon(relay).await.unwrap()
            }))
            .await;
            for _ in 0..50 {
                let outcome = soon(mesh.server.outcomes.recv()).await.unwrap();
                assert!(matches!(outcome.end, End::Reset { .. }), "{outcome:?}");
            }
            after_the_first.get_or_insert_with(kept);
        }
        sleep(Duration::from_millis(100)).await;
        let (first, last) = (after_the_first.unwrap(), kept());
        assert!(
            last.0 <= first.0 && last.1 <= first.1,
            "{first:?}, then {last:?}"
        );
        assert_eq!((mesh.dial.count(), mesh.pool.streams()), (1, 0));
        assert_eq!((mesh.meter.sent(), mesh.meter.received()), (20_000, 20_000));
        // Each stream that was kept anywhere would hold on to one of these.
        assert_eq!(
            (
                Arc::strong_count(&mesh.meter),
                Arc::strong_count(&mesh.server.meter)
            ),
            (1, 2)
        );
    });
}

/// Tasks and descriptors.
fn kept() -> (usize, usize) {
    let tasks = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    (tasks, std::fs::read_dir("/proc/self/fd").unwrap().count())
}
