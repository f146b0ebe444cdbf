// SPDX-License-Identifier: Apache-2.0
//! How long a connection waits for a pod whose workload the control plane has not sent.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/pods/fixture.rs"]
mod fixture;

use std::time::Duration;

use e2e::handle::SharedLab;

static DEFAULT_TIMERS: SharedLab = SharedLab::new("pods", env!("CARGO_BIN_EXE_e2e"));

#[test]
fn connection_waits_only_while_pod_is_new() {
    fixture::replaced_pod(DEFAULT_TIMERS.lab()).assert_within("rejection", Duration::from_secs(20));
}
