// SPDX-License-Identifier: Apache-2.0
//! How soon clients detect the loss and the recovery of an east-west gateway.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/networks/fixture.rs"]
mod fixture;

use std::time::Duration;

const API_SERVERS: bool = false;

#[test]
fn gateway_restart() {
    let timings = fixture::gateway_restart();
    timings.assert_within("reset", Duration::from_secs(2));
    timings.assert_within("recovery", Duration::from_secs(10));
}
