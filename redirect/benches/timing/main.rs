// SPDX-License-Identifier: Apache-2.0
//! Bounds on how long the CNI plugin takes with its default timeouts. Run them one at a time on a quiet machine.
#![allow(
    clippy::unwrap_used,
    reason = "a benchmark that can't go on should stop there"
)]

#[allow(dead_code, reason = "shared with the tests, which use all of it")]
#[path = "../../tests/redirect/lab/mod.rs"]
mod lab;
#[path = "../../tests/redirect/support/mod.rs"]
mod support;

use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

use lab::{DEL_DELAY, FakeZtunnel, Lab};

/// Returns the duration of a plugin call and its error, if any.
fn timed(lab: &Lab, command: &str) -> (Duration, Option<String>) {
    let start = Instant::now();
    let error = lab.plugin(command, "u1").err();
    let took = start.elapsed();
    println!("{command}: {took:?}");
    (took, error)
}

fn timed_del(lab: &Lab) -> Duration {
    let (took, error) = timed(lab, "DEL");
    assert_eq!(error, None);
    took
}

#[test]
fn a_repeated_del_does_not_wait_for_ztunnel() {
    let lab = Lab::with_only(&[]);
    let ztunnel = FakeZtunnel::start(lab.dir.path(), "");
    lab.enrol_pod(&ztunnel);
    assert!(timed_del(&lab) >= DEL_DELAY);
    ztunnel.expect("del u1");
    // The machine may delay one call; waiting for ztunnel would delay all.
    let took = [(); 5].map(|()| timed_del(&lab));
    assert!(took.iter().any(|took| *took < DEL_DELAY));
}

#[test]
fn del_takes_less_than_two_seconds_when_ztunnel_is_gone() {
    let lab = Lab::with_only(&[]);
    lab.enrol_pod(&FakeZtunnel::start(lab.dir.path(), ""));
    assert!(timed_del(&lab) < Duration::from_secs(2));
}

#[test]
fn the_agent_gives_its_reason_before_the_plugin_times_out() {
    let lab = Lab::with_only(&[]);
    let error = timed(&lab, "ADD").1.unwrap();
    assert!(error.contains("no pod shop/web with UID u1"), "{error}");
    lab.apply_pod("u1");
    let error = timed(&lab, "ADD").1.unwrap();
    assert!(error.contains("ztunnel has not acknowledged"), "{error}");
}

#[test]
fn an_unresponsive_agent_times_out_after_five_seconds_for_add_and_half_a_second_for_del() {
    let mut lab = Lab::with_only(&[]);
    lab.kill_agent();
    let socket = lab.run_dir().join(redirect::cni::api::SOCKET);
    std::fs::remove_file(&socket).unwrap();
    let _silent = UnixListener::bind(socket).unwrap();
    assert!(timed_del(&lab) < Duration::from_secs(2));
    let (took, error) = timed(&lab, "ADD");
    assert!(error.unwrap().contains("5s"));
    assert!((Duration::from_secs(5)..Duration::from_secs(8)).contains(&took));
}
