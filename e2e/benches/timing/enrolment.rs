// SPDX-License-Identifier: Apache-2.0
//! How long it takes to delete a pod that is leaving the mesh.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/enrolment/scenarios.rs"]
mod scenarios;

use std::time::Duration;

/// Covers the container's 1 s grace period and CNI DEL.
#[test]
fn deletion_while_leaving() {
    scenarios::deletion_while_leaving().assert_within("deletion", Duration::from_secs(4));
}
