// SPDX-License-Identifier: Apache-2.0
//! What a slow application makes a proxy hold, and what it does to its neighbours.

#![allow(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod common;

use std::sync::Arc;
use std::time::Duration;

use common::backpressure::{
    held, hundred_stalled_streams, poured, read, slow_reader, stall_after_growth,
    until_nothing_moves,
};
use common::{Mesh, config, echo, hear_again, soon, until};
use futures_util::future::join_all;
use hbone::{Config, End};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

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

#[test]
fn a_slow_reader_makes_both_proxies_hold_little() {
    // Each pause is longer than the 250 ms after which a reader counts as stalled.
    alone(async {
        slow_reader(20, Duration::from_millis(300)).await;
    });
}

#[test]
fn a_stream_that_stalls_after_its_window_grew_soon_holds_little() {
    alone(async {
        soon(stall_after_growth()).await;
    });
}

#[test]
fn neighbours_of_a_hundred_stalled_streams_are_served() {
    alone(async {
        let (crowded, _stalled) = hundred_stalled_streams().await;
        let (mut client, _relay) = crowded.connect(echo().await).await;
        assert_eq!(crowded.dial.count(), 1, "all in one tunnel");
        for _ in 0..500 {
            hear_again(&mut client, 5).await;
        }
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
            ..config()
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
        let (tasks, descriptors) = after_the_first.unwrap();
        until(|| kept().0 <= tasks && kept().1 <= descriptors).await;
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
