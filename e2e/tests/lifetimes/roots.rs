// SPDX-License-Identifier: Apache-2.0
//! Root rotation in three steps. The CA takes each step only after the previous one has reached every proxy.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use e2e::handle::waypoints::Waypoint;
use e2e::harness::ca::Ca;
use e2e::topology::Node;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::lifetimes::clock;
use crate::lifetimes::fixture::{
    assert_long_lived_survived, clock_variables, finish_run, lock_lab,
};

/// A waypoint that the test suspends, so that it keeps a certificate with only the old root.
const STRAGGLER: Waypoint = Waypoint {
    namespace: "shop",
    name: "straggler",
    node: Node::B,
    waypoint_for: "service",
    vip_suffix: 60,
};

/// One root's entry in the CA's status.
fn root<'r>(report: &'r Value, name: &str) -> &'r Value {
    let subject = format!("CN={name}");
    let roots = report["roots"].as_array().into_iter().flatten();
    roots
        .into_iter()
        .find(|root| root["subject"] == *subject)
        .unwrap_or(&Value::Null)
}

/// Checks that every issued certificate was delivered with this root.
fn all_trust(report: &Value, name: &str) -> Result<()> {
    let (trusted, all) = (&root(report, name)["trustedBy"], &report["certificates"]);
    ensure!(trusted == all && *all != json!(0), "{trusted} of {all}");
    Ok(())
}

fn signed_under(report: &Value, name: &str) -> Option<u64> {
    root(report, name)["signedUnder"].as_u64()
}

#[test]
fn root_rotation_takes_three_steps_and_fails_no_traffic() {
    let mut fixture = lock_lab();
    let run = fixture.start_run();
    let mut leaves = BTreeSet::new();
    let next = Ca::new("next root").unwrap();
    let before = fixture.ca_status().unwrap();
    let old = before["roots"][0]["subject"].as_str().unwrap();
    let old = old.trim_start_matches("CN=").to_owned();
    let both = [fixture.ca.root.clone(), next.root.clone()];
    let both = both.each_ref().map(String::as_str);

    let variables = format!("    env:\n{}", clock_variables(&clock::build().unwrap()));
    fixture
        .lab
        .apply(&STRAGGLER.manifest().replace("    env:\n", &variables))
        .unwrap();
    fixture.lab.wait_ready(&STRAGGLER.pod()).unwrap();
    // The CA tracks a certificate only when it signs it, and may have restarted since.
    fixture.renew_all();
    let straggler = fixture.lab.process(&STRAGGLER.pod()).unwrap();
    straggler.signal(Signal::SIGSTOP).unwrap();
    leaves.extend(fixture.leaves());

    // (a) Both roots are trusted; the old one signs.
    fixture.install_ca(&fixture.ca, &both);
    fixture.wait_for_ca("distributes both roots", |report| {
        ensure!(signed_under(report, "next root") == Some(0));
        Ok(())
    });
    // (b) Signing with the new root is requested early, and starts once every proxy has both roots.
    fixture.install_ca(&next, &both);
    fixture.wait_for_roots();
    leaves.extend(fixture.leaves());
    fixture.wait_for_ca("defers signing with the next root", |report| {
        let waits = report["waits"][0].as_str().unwrap_or_default();
        ensure!(
            waits.starts_with("signing under \"CN=next root\"") && waits.contains("sa/straggler"),
            "{waits:?}"
        );
        ensure!(signed_under(report, "next root") == Some(0));
        Ok(())
    });
    fixture.lab.delete("pod", &STRAGGLER.pod()).unwrap();
    straggler.signal(Signal::SIGKILL).unwrap();
    fixture.wait_for_ca("signs with the next root", |report| {
        all_trust(report, "next root")?;
        ensure!(report["waits"] == json!([]));
        Ok(())
    });
    // (c) Removing the old root also waits, until no certificate signed under it remains.
    fixture.install_ca(&next, &[&next.root]);
    fixture.wait_for_ca("keeps the old root", |report| {
        let waits = report["waits"][0].as_str().unwrap_or_default();
        ensure!(waits.starts_with("dropping "), "{waits:?}");
        Ok(())
    });
    fixture.renew_all();
    leaves.extend(fixture.leaves());
    fixture.wait_for_ca("trusts only the next root", |report| {
        ensure!(*root(report, &old) == Value::Null && report["waits"] == json!([]));
        ensure!(signed_under(report, "next root") == report["certificates"].as_u64());
        Ok(())
    });
    fixture.wait_for_roots();
    leaves.extend(fixture.leaves());
    *fixture.ca = next;

    let result = finish_run("root rotation", run);
    let failures = result.traffic.failures();
    assert!(failures.is_empty(), "{failures:?}");
    assert_long_lived_survived(&result);
    // One certificate per identity at each of the four samples.
    let identities = Node::ALL.map(|node| fixture.certificates(node).unwrap().len());
    let per_identity = leaves.len() / identities.iter().sum::<usize>().max(1);
    assert!(per_identity >= 3, "{} certificates were seen", leaves.len());
}
