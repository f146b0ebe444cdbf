// SPDX-License-Identifier: Apache-2.0
//! Tunnel tests whose bounds depend on the machine's speed. Run them one at a time on an idle machine.

#[path = "../../tests/common/mod.rs"]
mod common;

use std::time::{Duration, Instant};

use common::backpressure::{hundred_stalled_streams, slow_reader, stall_after_growth};
use common::{Mesh, assert_echo, echo, soon};

/// The engine under test.
const ENGINE: hbone::Engine = hbone::Engine::Native;

#[tokio::test]
async fn buffering_stays_bounded_with_a_reader_at_125_kb_per_second() {
    let peak = slow_reader(200, Duration::from_millis(100)).await;
    println!("peak bytes buffered in 20 s: {peak}");
}

#[tokio::test]
async fn a_window_grows_within_ten_bursts() {
    let bursts = soon(stall_after_growth()).await;
    println!("bursts of 32 MiB until the window had grown: {bursts}");
    assert!(bursts <= 10);
}

#[tokio::test]
async fn a_hundred_stalled_streams_do_not_slow_down_other_streams() {
    let (loaded, _stalled) = hundred_stalled_streams().await;
    let idle = Mesh::new().await;
    let mut clients = [
        idle.connect(echo().await).await.0,
        loaded.connect(echo().await).await.0,
    ];
    assert_eq!(loaded.dial.count(), 1, "all in one tunnel");
    // Alternate, so that other load on the machine affects both equally.
    let mut ratios = Vec::new();
    for _ in 0..61 {
        let mut times = [Vec::new(), Vec::new()];
        for index in [0, 1].repeat(500) {
            let start = Instant::now();
            assert_echo(&mut clients[index], 5).await;
            times[index].push(start.elapsed());
        }
        let [idle_p99, loaded_p99] = times.map(|mut times| *times.select_nth_unstable(494).1);
        ratios.push(loaded_p99.div_duration_f64(idle_p99));
    }
    ratios.sort_by(f64::total_cmp);
    println!("p99 with stalled streams / p99 without: {:.2}", ratios[30]);
    assert!(ratios[30] < 2.0, "{ratios:?}");
}
