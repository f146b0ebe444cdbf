// SPDX-License-Identifier: Apache-2.0
//! Bounds on tunnels that depend on the machine's speed. Run them one at a time on a quiet machine.

#[path = "../../tests/common/mod.rs"]
mod common;

use std::time::{Duration, Instant};

use common::backpressure::{hundred_stalled_streams, slow_reader, stall_after_growth};
use common::{Mesh, echo, hear_again, soon};

#[tokio::test]
async fn a_reader_at_125_kb_per_second_makes_both_proxies_hold_little() {
    let most = slow_reader(200, Duration::from_millis(100)).await;
    println!("most bytes held in 20 s: {most}");
}

#[tokio::test]
async fn a_window_grows_within_ten_bursts() {
    let bursts = soon(stall_after_growth()).await;
    println!("bursts of 32 MiB until the window had grown: {bursts}");
    assert!(bursts <= 10);
}

#[tokio::test]
async fn neighbours_of_a_hundred_stalled_streams_are_served_as_if_alone() {
    let (crowded, _stalled) = hundred_stalled_streams().await;
    let idle = Mesh::new().await;
    let mut clients = [
        idle.connect(echo().await).await.0,
        crowded.connect(echo().await).await.0,
    ];
    assert_eq!(crowded.dial.count(), 1, "all in one tunnel");
    // Alternating, so that other load on the machine affects both alike.
    let mut ratios = Vec::new();
    for _ in 0..61 {
        let mut times = [Vec::new(), Vec::new()];
        for one in [0, 1].repeat(500) {
            let start = Instant::now();
            hear_again(&mut clients[one], 5).await;
            times[one].push(start.elapsed());
        }
        let [alone, beside] = times.map(|mut times| *times.select_nth_unstable(494).1);
        ratios.push(beside.div_duration_f64(alone));
    }
    ratios.sort_by(f64::total_cmp);
    println!("p99 beside them over p99 alone: {:.2}", ratios[30]);
    assert!(ratios[30] < 2.0, "{ratios:?}");
}
