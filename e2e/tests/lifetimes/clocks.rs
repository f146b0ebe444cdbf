// SPDX-License-Identifier: Apache-2.0
//! Clock steps, forward and backward, on a ztunnel and on the control plane.

use std::time::{Duration, Instant};

use e2e::handle::proxy_of;
use e2e::harness::load::{TrafficKind, now};
use e2e::topology::Node;

use super::fixture::{
    Recovery, assert_long_lived_survived, finish_run, lock_lab, wait_for_recovery,
};

const HOUR: i64 = 3600;

/// Returns the time from a small step to new certificates, and the recovery from each large step.
pub(crate) fn step_ztunnel_clock() -> (Duration, Vec<Recovery>) {
    let fixture = lock_lab();
    let run = fixture.start_run();
    // A step smaller than the remaining validity of any peer's certificate.
    let before = fixture.leaves_of(Node::A);
    let started = Instant::now();
    fixture.set_clock(Node::A.name(), 3);
    fixture.wait_for_renewal(&before);
    let renewal = started.elapsed();
    let log = run.log(proxy_of(Node::A)).unwrap();
    assert!(
        log.contains("3 s forward"),
        "the clock step was not detected"
    );
    let summary = run.load().snapshot();
    let failures = summary.failures();
    assert!(failures.is_empty(), "{failures:?}");

    // By this clock every certificate has expired, including newly issued ones.
    let ahead = (HOUR, "do their clocks differ?");
    // Further back than certificates are backdated. Only a handshake detects it, so a forward step retires the open
    // tunnels first.
    let behind = (-HOUR, "not valid yet");
    let mut recoveries = Vec::new();
    for steps in [&[ahead][..], &[ahead, behind]] {
        for &(offset, reason) in steps {
            let skewed_at = now();
            fixture.set_clock(Node::A.name(), offset);
            let entry = fixture.wait_for_failures(&run, skewed_at, reason);
            println!("{offset} s: {}", entry.error().unwrap_or_default());
        }
        let corrected_at = now();
        fixture.set_clock(Node::A.name(), 0);
        wait_for_recovery(&run, corrected_at);
        recoveries.push((run.load().snapshot(), corrected_at));
    }
    assert_long_lived_survived(&finish_run("a proxy's clock", run));
    (renewal, recoveries)
}

/// Returns, for each step, the time from correcting the clock to new certificates.
pub(crate) fn step_control_plane_clock() -> Vec<Duration> {
    let fixture = lock_lab();
    let run = fixture.start_run();
    let mut renewals = Vec::new();
    for (offset, reason) in [
        // The certificates it issues become valid only an hour from now.
        (HOUR, "is not valid before"),
        // By its clock the tokens are not valid yet, so it issues nothing.
        (-HOUR, "Unauthenticated"),
    ] {
        fixture.renew_all();
        fixture.set_clock("istiod", offset);
        let before = fixture.leaves();
        fixture.wait_for_renewal_failures(reason, || {
            fixture.advance_only(&Node::ALL.map(Node::name), 2)
        });
        assert_eq!(fixture.leaves(), before, "{offset} s");
        let corrected_at = Instant::now();
        fixture.set_clock("istiod", 0);
        fixture.wait_for_renewal(&before);
        renewals.push(corrected_at.elapsed());
    }
    let result = finish_run("the control plane's clock", run);
    let failures = result.traffic.failed(TrafficKind::NewConnection);
    assert!(failures.is_empty(), "{failures:?}");
    assert_long_lived_survived(&result);
    renewals
}
