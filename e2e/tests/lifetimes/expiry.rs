// SPDX-License-Identifier: Apache-2.0
//! The authority's own certificates run out, root and all, and another one is put in its place.

use std::time::Duration;

use anyhow::ensure;
use e2e::authority::Ca;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::load::now;
use e2e::topology::Node;

use super::ground::{LIFETIME, Recovery, judge, turn, undisturbed, until_connections_work};

/// Returns the recovery from the moment that the files of a valid authority are in place.
pub(crate) fn let_the_root_expire() -> Recovery {
    let mut turn = turn();
    let trial = turn.begin();
    let end = turn.ca_report().unwrap()["roots"][0]["notAfter"].clone();
    // It ends before the certificates of workloads would.
    let remaining = LIFETIME / 2;
    let lives = Duration::from_secs((turn.time_ahead() + remaining).unsigned_abs());
    let ending = turn.ca.ending(lives).unwrap();
    turn.put_ca(&ending, &[&ending.root]);
    turn.until_ca("has the root that ends", |report| {
        ensure!(report["roots"][0]["notAfter"] != end && report["problem"].is_null());
        Ok(())
    });
    turn.renew_all();
    let fault = now();
    // Also past the end of the certificates that open tunnels were made with.
    turn.advance(LIFETIME + 1);
    turn.until_ca("has expired", |report| {
        ensure!(report["signs"] == false);
        let problem = report["problem"].as_str().unwrap_or_default();
        ensure!(problem.contains("ca-cert.pem expired on "), "{problem:?}");
        Ok(())
    });
    let words = ["\terror\t", "ca-cert.pem expired on "];
    turn.lab.logged("istiod-lite", &words).unwrap();
    // Nothing but certificates is missing: what changes in the cluster is still told.
    turn.lab
        .apply("{apiVersion: v1, kind: Service, metadata: {name: told, namespace: shop}, spec: {clusterIP: 10.97.9.9, ports: [{port: 80}]}}")
        .unwrap();
    turn.lab
        .wait_for_config(Node::A, "the new service", |dump| {
            ensure!(dump.to_string().contains("told.shop.svc"), "it is missing");
            Ok(())
        })
        .unwrap();
    let entry = turn.until_refused(&trial, fault, "the CA itself expired on ");
    println!("refused: {}", entry.error().unwrap_or_default());

    // Started like this it says so, stays, and looks on.
    turn.lab.kill("istiod-lite").unwrap();
    eventually("it has started", HANG_TIMEOUT, || turn.ca_report()).unwrap();
    let process = turn.lab.process("istiod-lite").unwrap();
    let report = turn.ca_report().unwrap();
    assert_eq!(report["signs"], false, "{report}");

    let next = Ca::new("root after expiry").unwrap();
    let fixed = now();
    turn.put_ca(&next, &[&next.root]);
    *turn.ca = next;
    until_connections_work(&trial, fixed);
    assert_eq!(turn.lab.process("istiod-lite").unwrap(), process);
    let verdict = judge("an expired root", trial);
    undisturbed(&verdict);
    turn.lab.delete("service", "shop/told").unwrap();
    (verdict.traffic, fixed)
}
