// SPDX-License-Identifier: Apache-2.0
//! CA outages, shorter and longer than the certificate lifetime.

use e2e::harness::load::now;

use super::fixture::{
    CERT_LIFETIME_SECS, Recovery, assert_long_lived_survived, finish_run, lock_lab,
    wait_for_recovery,
};

/// Returns the recovery, measured from the CA's start after the longer outage.
pub(crate) fn stop_ca() -> Recovery {
    let fixture = lock_lab();
    let lab = fixture.lab;
    let run = fixture.start_run();
    fixture.renew_all();
    lab.keep_down("istiod-lite").unwrap();
    let before = fixture.leaves();
    let unreachable = "certificate authority gave no certificate";
    fixture.wait_for_renewal_failures(unreachable, || fixture.advance(CERT_LIFETIME_SECS * 6 / 10));
    assert_eq!(fixture.leaves(), before);
    wait_for_recovery(&run, now());
    lab.allow_start("istiod-lite").unwrap();
    fixture.wait_for_renewal(&before);
    let summary = run.load().snapshot();
    let failures = summary.failures();
    assert!(failures.is_empty(), "{failures:?}");

    let fault_at = now();
    lab.keep_down("istiod-lite").unwrap();
    fixture.advance(CERT_LIFETIME_SECS + 1);
    let entry = fixture.wait_for_failures(&run, fault_at, unreachable);
    println!("refused: {}", entry.error().unwrap_or_default());
    let restarted_at = now();
    lab.allow_start("istiod-lite").unwrap();
    wait_for_recovery(&run, restarted_at);
    let result = finish_run("CA outage", run);
    assert_long_lived_survived(&result);
    (result.traffic, restarted_at)
}
