// SPDX-License-Identifier: Apache-2.0
//! Certificate lifetimes: root rotation, CA outage and expiry, and clock steps. Time is advanced by offsetting the
//! daemons' clocks. The tests run one at a time in one lab, with background traffic. The scenarios return the recovery
//! times, which `benches/timing` checks.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

pub(crate) mod clock;
mod fixture;

mod clocks;
mod expiry;
mod outage;
mod renewal;
mod roots;

#[test]
fn a_ztunnel_clock_step_triggers_renewal_and_large_skew_fails_new_connections() {
    clocks::step_ztunnel_clock();
}

#[test]
fn control_plane_clock_skew_does_not_replace_valid_certificates() {
    clocks::step_control_plane_clock();
}

#[test]
fn an_expired_root_fails_new_connections_until_it_is_replaced() {
    expiry::expire_root();
}

#[test]
fn a_ca_outage_is_harmless_until_certificates_expire() {
    outage::stop_ca();
}
