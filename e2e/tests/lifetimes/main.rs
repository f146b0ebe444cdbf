// SPDX-License-Identifier: Apache-2.0
//! Whom the mesh believes, over time: roots that change, an authority that is gone or has expired, clocks that are set.
//! Time passes by setting the programs' clocks; the tests take turns in one lab, all with traffic under way. The scenarios
//! return how long recovery took, which `benches/timing` checks.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod clock;
mod ground;

mod clocks;
mod expiry;
mod outage;
mod renewal;
mod roots;

#[test]
fn a_proxy_whose_clock_is_set_renews_at_once_and_refuses_what_it_cannot_judge() {
    clocks::set_a_proxys_clock();
}

#[test]
fn a_control_plane_whose_clock_is_set_takes_no_good_certificate_away() {
    clocks::set_the_control_planes_clock();
}

#[test]
fn an_expired_root_closes_the_mesh_until_there_is_another_one() {
    expiry::let_the_root_expire();
}

#[test]
fn an_authority_may_be_gone_for_as_long_as_certificates_live() {
    outage::stop_the_authority();
}
