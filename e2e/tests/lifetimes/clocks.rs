// SPDX-License-Identifier: Apache-2.0
//! Clocks are set: of a proxy, of the control plane, forward and back.

use std::time::{Duration, Instant};

use e2e::handle::proxy_of;
use e2e::load::{Line, now};
use e2e::topology::Node;

use super::ground::{Recovery, judge, turn, undisturbed, until_connections_work};

const HOUR: i64 = 3600;

/// Returns the time from a small step to new certificates, and the recovery from each large step.
pub(crate) fn set_a_proxys_clock() -> (Duration, Vec<Recovery>) {
    let turn = turn();
    let trial = turn.begin();
    // By no more than its peers' certificates have left at any time.
    let before = turn.leaves_of(Node::A);
    let started = Instant::now();
    turn.set_clock(Node::A.name(), 3);
    turn.until_renewed(&before);
    let renewal = started.elapsed();
    let log = trial.log(proxy_of(Node::A)).unwrap();
    assert!(log.contains("3 s forward"), "no step was noticed");
    let so_far = trial.load().so_far();
    let failures = so_far.failures();
    assert!(failures.is_empty(), "{failures:?}");

    // All that there is has expired by this clock, what the authority issues just now as well.
    let ahead = (HOUR, "do their clocks differ?");
    // By more than certificates are dated back. Only a handshake notices, so the step ahead retires the open tunnels first.
    let behind = (-HOUR, "not valid yet");
    let mut recoveries = Vec::new();
    for steps in [&[ahead][..], &[ahead, behind]] {
        for &(offset, reason) in steps {
            let wrong = now();
            turn.set_clock(Node::A.name(), offset);
            let entry = turn.until_refused(&trial, wrong, reason);
            println!("{offset} s: {}", entry.error().unwrap_or_default());
        }
        let right = now();
        turn.set_clock(Node::A.name(), 0);
        until_connections_work(&trial, right);
        recoveries.push((trial.load().so_far(), right));
    }
    undisturbed(&judge("a proxy's clock", trial));
    (renewal, recoveries)
}

/// Returns, for each step, the time from the clock being right again to new certificates.
pub(crate) fn set_the_control_planes_clock() -> Vec<Duration> {
    let turn = turn();
    let trial = turn.begin();
    let mut renewals = Vec::new();
    for (offset, reason) in [
        // What it issues is not valid before an hour from now.
        (HOUR, "is not valid before"),
        // By its clock tokens are not valid yet, so that it issues nothing.
        (-HOUR, "Unauthenticated"),
    ] {
        turn.renew_all();
        turn.set_clock("istiod", offset);
        let before = turn.leaves();
        turn.until_renewals_fail(reason, || turn.advance_only(&Node::ALL.map(Node::name), 2));
        assert_eq!(turn.leaves(), before, "{offset} s");
        let right = Instant::now();
        turn.set_clock("istiod", 0);
        turn.until_renewed(&before);
        renewals.push(right.elapsed());
    }
    let verdict = judge("the control plane's clock", trial);
    let failures = verdict.traffic.failed(Line::Visit);
    assert!(failures.is_empty(), "{failures:?}");
    undisturbed(&verdict);
    renewals
}
