// SPDX-License-Identifier: Apache-2.0
//! Latency and memory bounds of the control plane. Run them on an idle machine.

#[allow(
    dead_code,
    unreachable_pub,
    reason = "shared with the tests, which use all of it"
)]
#[path = "../../tests/istiod_lite/support/mod.rs"]
mod support;

#[allow(
    dead_code,
    unreachable_pub,
    reason = "shared with the tests, which use all of it"
)]
#[path = "../../tests/istiod_lite/control_plane/remote_cluster.rs"]
mod remote_cluster;

mod remote_clusters;
mod scaling;

use std::time::{Duration, Instant};

use support::{TestServer, pod};
use tokio::io::AsyncReadExt as _;

#[tokio::test(flavor = "multi_thread")]
async fn idle_clients_are_evicted_long_before_the_handshake_timeout() {
    const LIMIT: Duration = Duration::from_secs(5);
    let ztunnel = pod(
        "istio-system",
        "ztunnel-a",
        "ztunnel",
        "a",
        "z-a",
        "10.77.1.1",
    );
    let server = TestServer::start(&[("ztunnel.json", ztunnel)]).await;
    let mut idle = server.idle_clients().await;
    let start = Instant::now();
    let connected = tokio::time::timeout(LIMIT, server.discover()).await;
    assert!(connected.is_ok(), "blocked by the idle clients");
    println!("connected after {:?}", start.elapsed());
    let closed = tokio::time::timeout(LIMIT, idle[0].read(&mut [0])).await;
    assert!(!matches!(closed, Err(_) | Ok(Ok(1..))), "{closed:?}");
    println!("the oldest was closed after {:?}", start.elapsed());
}
