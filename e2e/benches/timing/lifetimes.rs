// SPDX-License-Identifier: Apache-2.0
//! Recovery time after clock skew, root certificate expiry and a CA outage.

#[path = "../../tests/lifetimes/clock.rs"]
mod clock;
#[path = "../../tests/lifetimes/clocks.rs"]
mod clocks;
#[path = "../../tests/lifetimes/expiry.rs"]
mod expiry;
#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/lifetimes/fixture.rs"]
mod fixture;
#[path = "../../tests/lifetimes/outage.rs"]
mod outage;

use std::time::Duration;

use crate::bound::assert_at_most;

/// Returns the time until every new connection succeeds within 1 s.
fn recovery((traffic, since): fixture::Recovery) -> Duration {
    traffic.recovery(since, Duration::from_secs(1)).unwrap()
}

#[test]
fn after_proxy_clock_jump() {
    let (renewal, recoveries) = clocks::step_ztunnel_clock();
    assert_at_most("from clock jump to renewal", renewal, 8);
    for sample in recoveries {
        assert_at_most(
            "from clock correction to new connections",
            recovery(sample),
            8,
        );
    }
}

#[test]
fn after_control_plane_clock_jump() {
    for renewal in clocks::step_control_plane_clock() {
        assert_at_most("from control plane clock correction to renewal", renewal, 8);
    }
}

/// The CA polls its files every second and reloads them once they are stable. Proxies do the same with the published
/// roots.
#[test]
fn after_root_expiry() {
    let elapsed = recovery(expiry::expire_root());
    assert_at_most("from new root to new connections", elapsed, 15);
}

/// A proxy that is rejecting connections for lack of a certificate retries every 5 s.
#[test]
fn after_ca_outage() {
    let elapsed = recovery(outage::stop_ca());
    assert_at_most("from CA start to new connections", elapsed, 12);
}
