// SPDX-License-Identifier: Apache-2.0
//! How soon the mesh recovers from a wrong clock, an expired root and an outage of the CA.

#[path = "../../tests/lifetimes/clock.rs"]
mod clock;
#[path = "../../tests/lifetimes/clocks.rs"]
mod clocks;
#[path = "../../tests/lifetimes/expiry.rs"]
mod expiry;
#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/lifetimes/ground.rs"]
mod ground;
#[path = "../../tests/lifetimes/outage.rs"]
mod outage;

use std::time::Duration;

use crate::bound::at_most;

/// The time until new connections succeed within a second each.
fn recovery((traffic, since): ground::Recovery) -> Duration {
    traffic.recovery(since, Duration::from_secs(1)).unwrap()
}

#[test]
fn after_a_proxys_clock_was_set() {
    let (renewal, recoveries) = clocks::set_a_proxys_clock();
    at_most("from a clock set to other certificates", renewal, 8);
    for one in recoveries {
        at_most(
            "from a clock set right to new connections",
            recovery(one),
            8,
        );
    }
}

#[test]
fn after_the_control_planes_clock_was_set() {
    for renewal in clocks::set_the_control_planes_clock() {
        at_most(
            "from the control plane's clock set right to other certificates",
            renewal,
            8,
        );
    }
}

/// The CA polls its files each second and takes what has settled; so do the proxies with the roots that it publishes.
#[test]
fn after_an_expired_root() {
    let took = recovery(expiry::let_the_root_expire());
    at_most("from another root to new connections", took, 15);
}

/// A proxy that has to refuse connections retries every five seconds.
#[test]
fn after_an_outage_of_the_authority() {
    let took = recovery(outage::stop_the_authority());
    at_most("from the authority's start to new connections", took, 12);
}
