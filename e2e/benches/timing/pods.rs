// SPDX-License-Identifier: Apache-2.0
//! How long a connection is held for a pod that the control plane does not describe.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/pods/fixture.rs"]
mod fixture;

use std::time::Duration;

use e2e::handle::Shared;

static DEFAULT_TIMERS: Shared = Shared::new("pods", env!("CARGO_BIN_EXE_e2e"));

#[test]
fn a_connection_is_held_only_while_its_pod_is_new() {
    fixture::replaced_pod(DEFAULT_TIMERS.lab()).assert_within("refusal", Duration::from_secs(20));
}
