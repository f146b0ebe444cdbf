// SPDX-License-Identifier: Apache-2.0
//! Latency and rate of new connections while endpoints hang or are replaced.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/resilience/scenarios.rs"]
mod scenarios;

use std::time::Duration;

#[test]
fn hung_proxy() {
    scenarios::hung_proxy().assert_within("median", Duration::from_secs(1));
}

/// At least half of the offered connections are made.
#[test]
fn rolling_update() {
    scenarios::rolling_update().assert_within(
        "time per connection",
        Duration::from_secs(2) / scenarios::CONNECTION_RATE,
    );
}
