// SPDX-License-Identifier: Apache-2.0
//! Backpressure: how much a proxy buffers for a slow application, and the effect on other streams.

#![allow(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod common;

use std::sync::Arc;
use std::time::Duration;

use common::backpressure::{
    buffered, endless_stream, hundred_stalled_streams, read, slow_reader, stall_after_growth,
    until_stalled,
};
use common::{Mesh, assert_echo, config, echo, soon, until};
use futures_util::future::join_all;
use hbone::{Config, RelayEnd};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The engine under test.
const ENGINE: hbone::Engine = hbone::Engine::Native;

/// The window budget and descriptors are process-wide, so run one test at a time, until its last task has ended.
fn run_exclusive(test: impl Future<Output = ()>) {
    static TEST_LOCK: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _guard = TEST_LOCK.lock();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(test);
}

#[test]
fn buffering_stays_bounded_with_a_slow_reader() {
    // Each pause is longer than the 250 ms after which a reader counts as stalled.
    run_exclusive(async {
        slow_reader(20, Duration::from_millis(300)).await;
    });
}

#[test]
fn a_grown_window_shrinks_after_its_stream_stalls() {
    run_exclusive(async {
        soon(stall_after_growth()).await;
    });
}

#[test]
fn a_hundred_stalled_streams_do_not_block_other_streams() {
    run_exclusive(async {
        let (loaded, _stalled) = hundred_stalled_streams().await;
        let (mut client, _relay) = loaded.connect(echo().await).await;
        assert_eq!(loaded.dial.count(), 1, "all in one tunnel");
        for _ in 0..500 {
            assert_echo(&mut client, 5).await;
        }
    });
}

#[test]
fn a_thousand_stalled_streams_stay_within_the_budget_of_the_process() {
    run_exclusive(async {
        let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();
        // Far less than the streams would use without a budget.
        let config = Config {
            process_window_budget: 16 << 20,
            ..config()
        };
        let initial_windows = 1000 * u64::from(config.initial_window);
        let mesh = Mesh::with(config).await;
        let mut stalled = Vec::new();
        for number in 0..1000 {
            stalled.push(endless_stream(&mesh).await);
            if number < 10 {
                read(&mut stalled[number], 16 << 20).await;
            }
        }
        until_stalled(&mesh).await;
        assert!(
            (initial_windows / 2..=initial_windows + (16 << 20)).contains(&buffered(&mesh)),
            "{}",
            buffered(&mesh)
        );
        assert_echo(mesh.connect(echo().await).await.0, 1_000_000).await;
    });
}

#[test]
fn twenty_thousand_opens_and_aborts_leak_nothing() {
    run_exclusive(async {
        let mut mesh = Mesh::new().await;
        let target = echo().await;
        let mut baseline = None;
        for _ in 0..400 {
            join_all((0..50).map(async |_| {
                let (mut client, relay) = mesh.connect(target).await;
                assert_echo(&mut client, 1).await;
                client.set_zero_linger().unwrap();
                drop(client);
                soon(relay).await.unwrap()
            }))
            .await;
            for _ in 0..50 {
                let outcome = soon(mesh.server.outcomes.recv()).await.unwrap();
                assert!(matches!(outcome.end, RelayEnd::Reset { .. }), "{outcome:?}");
            }
            baseline.get_or_insert_with(resource_usage);
        }
        let (tasks, descriptors) = baseline.unwrap();
        until(|| resource_usage().0 <= tasks && resource_usage().1 <= descriptors).await;
        assert_eq!((mesh.dial.count(), mesh.pool.streams()), (1, 0));
        assert_eq!((mesh.meter.sent(), mesh.meter.received()), (20_000, 20_000));
        // A leaked stream would keep a reference to one of these meters.
        assert_eq!(
            (
                Arc::strong_count(&mesh.meter),
                Arc::strong_count(&mesh.server.meter)
            ),
            (1, 2)
        );
    });
}

/// The numbers of live tasks and open descriptors.
fn resource_usage() -> (usize, usize) {
    let tasks = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    (tasks, std::fs::read_dir("/proc/self/fd").unwrap().count())
}
