// SPDX-License-Identifier: Apache-2.0
//! The CA's own certificates expire, including the root, and are replaced.

use std::time::Duration;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::ca::Ca;
use e2e::harness::load::now;
use e2e::topology::Node;

use super::fixture::{
    CERT_LIFETIME_SECS, Recovery, assert_long_lived_survived, finish_run, lock_lab,
    wait_for_recovery,
};

/// Returns the recovery, measured from when the files of a valid CA are installed.
pub(crate) fn expire_root() -> Recovery {
    let mut fixture = lock_lab();
    let run = fixture.start_run();
    let old_expiry = fixture.ca_status().unwrap()["roots"][0]["notAfter"].clone();
    // The CA expires before workload certificates would.
    let remaining = CERT_LIFETIME_SECS / 2;
    let validity = Duration::from_secs((fixture.time_ahead() + remaining).unsigned_abs());
    let expiring = fixture.ca.with_lifetime(validity).unwrap();
    fixture.install_ca(&expiring, &[&expiring.root]);
    fixture.wait_for_ca("has the expiring root", |report| {
        ensure!(report["roots"][0]["notAfter"] != old_expiry && report["problem"].is_null());
        Ok(())
    });
    fixture.renew_all();
    let fault_at = now();
    // Also past the expiry of the certificates that the open tunnels use.
    fixture.advance(CERT_LIFETIME_SECS + 1);
    fixture.wait_for_ca("has expired", |report| {
        ensure!(report["signs"] == false);
        let problem = report["problem"].as_str().unwrap_or_default();
        ensure!(problem.contains("ca-cert.pem expired on "), "{problem:?}");
        Ok(())
    });
    let fragments = ["\terror\t", "ca-cert.pem expired on "];
    fixture.lab.wait_for_log("istiod-lite", &fragments).unwrap();
    // Only signing is affected: configuration changes are still pushed.
    fixture.lab
        .apply("{apiVersion: v1, kind: Service, metadata: {name: told, namespace: shop}, spec: {clusterIP: 10.97.9.9, ports: [{port: 80}]}}")
        .unwrap();
    fixture
        .lab
        .wait_for_config(Node::A, "the new service", |dump| {
            ensure!(
                dump.to_string().contains("told.shop.svc"),
                "the service is missing"
            );
            Ok(())
        })
        .unwrap();
    let entry = fixture.wait_for_failures(&run, fault_at, "the CA itself expired on ");
    println!("refused: {}", entry.error().unwrap_or_default());

    // Restarted with an expired CA, it reports that, keeps running and keeps polling the files.
    fixture.lab.kill("istiod-lite").unwrap();
    eventually("istiod-lite has restarted", HANG_TIMEOUT, || {
        fixture.ca_status()
    })
    .unwrap();
    let process = fixture.lab.process("istiod-lite").unwrap();
    let report = fixture.ca_status().unwrap();
    assert_eq!(report["signs"], false, "{report}");

    let next = Ca::new("root after expiry").unwrap();
    let fixed_at = now();
    fixture.install_ca(&next, &[&next.root]);
    *fixture.ca = next;
    wait_for_recovery(&run, fixed_at);
    assert_eq!(fixture.lab.process("istiod-lite").unwrap(), process);
    let result = finish_run("an expired root", run);
    assert_long_lived_survived(&result);
    fixture.lab.delete("service", "shop/told").unwrap();
    (result.traffic, fixed_at)
}
