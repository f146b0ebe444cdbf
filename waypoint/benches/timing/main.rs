// SPDX-License-Identifier: Apache-2.0
//! Bounds on how long the waypoint takes beside a stalled endpoint. Run them one at a time on a quiet machine.
#![allow(
    clippy::unwrap_used,
    reason = "helpers of benchmarks fail by panicking"
)]

#[allow(dead_code, reason = "shared with the tests, which use all of it")]
#[path = "../../tests/http/harness.rs"]
mod harness;
#[path = "../../tests/http/rules.rs"]
mod rules;
#[path = "../../tests/http/stalled.rs"]
mod stalled;

use std::time::Duration;

#[tokio::test]
async fn a_stalled_mirror_delays_neither_the_response_nor_the_copy() {
    let (response, copy) = stalled::mirrored_request().await;
    println!("response after {response:?}, copy {copy:?} later");
    assert!(response < Duration::from_secs(10));
    assert!(copy < Duration::from_secs(5));
}

#[tokio::test]
async fn a_timeout_of_one_second_ends_a_request_within_five() {
    for timeouts in stalled::timeouts(Duration::from_secs(1)) {
        let elapsed = stalled::timed_out_request(timeouts).await;
        println!("504 after {elapsed:?}: {timeouts:?}");
        assert!(elapsed < Duration::from_secs(5));
    }
}
