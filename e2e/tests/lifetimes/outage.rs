// SPDX-License-Identifier: Apache-2.0
//! The authority is gone, for less and for more time than certificates live.

use e2e::load::now;

use super::ground::{LIFETIME, Recovery, judge, turn, undisturbed, until_connections_work};

/// Returns the recovery from the authority's start after the longer outage.
pub(crate) fn stop_the_authority() -> Recovery {
    let turn = turn();
    let lab = turn.lab;
    let trial = turn.begin();
    turn.renew_all();
    lab.hold_down("istiod-lite").unwrap();
    let before = turn.leaves();
    let unreachable = "certificate authority gave no certificate";
    turn.until_renewals_fail(unreachable, || turn.advance(LIFETIME * 6 / 10));
    assert_eq!(turn.leaves(), before);
    until_connections_work(&trial, now());
    lab.let_start("istiod-lite").unwrap();
    turn.until_renewed(&before);
    let so_far = trial.load().so_far();
    let failures = so_far.failures();
    assert!(failures.is_empty(), "{failures:?}");

    let fault = now();
    lab.hold_down("istiod-lite").unwrap();
    turn.advance(LIFETIME + 1);
    let entry = turn.until_refused(&trial, fault, unreachable);
    println!("refused: {}", entry.error().unwrap_or_default());
    let back = now();
    lab.let_start("istiod-lite").unwrap();
    until_connections_work(&trial, back);
    let verdict = judge("no authority", trial);
    undisturbed(&verdict);
    (verdict.traffic, back)
}
