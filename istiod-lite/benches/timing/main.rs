// SPDX-License-Identifier: Apache-2.0
//! Bounds on how long the control plane takes to serve a client. Run them on a quiet machine.

#[allow(
    dead_code,
    unreachable_pub,
    reason = "shared with the tests, which use all of it"
)]
#[path = "../../tests/support/mod.rs"]
mod support;

mod scaling;

use std::time::{Duration, Instant};

use support::{Lab, pod};
use tokio::io::AsyncReadExt as _;

#[tokio::test(flavor = "multi_thread")]
async fn silent_clients_make_room_long_before_their_handshake_times_out() {
    const LIMIT: Duration = Duration::from_secs(5);
    let ztunnel = pod(
        "istio-system",
        "ztunnel-a",
        "ztunnel",
        "a",
        "z-a",
        "10.77.1.1",
    );
    let lab = Lab::start(&[("ztunnel.json", ztunnel)]).await;
    let mut silent = lab.silent_clients().await;
    let start = Instant::now();
    let connected = tokio::time::timeout(LIMIT, lab.discover()).await;
    assert!(connected.is_ok(), "kept out by the silent clients");
    println!("connected after {:?}", start.elapsed());
    let closed = tokio::time::timeout(LIMIT, silent[0].read(&mut [0])).await;
    assert!(!matches!(closed, Err(_) | Ok(Ok(1..))), "{closed:?}");
    println!("the oldest was closed after {:?}", start.elapsed());
}
