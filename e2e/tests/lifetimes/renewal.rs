// SPDX-License-Identifier: Apache-2.0
//! Short-lived certificates are renewed by ztunnel's own timers. No clock is offset, so this test has its own lab.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, SharedLab, eventually};
use e2e::topology::Node;

use crate::lifetimes::fixture::mesh_with;

static SHARED: SharedLab = SharedLab::with_manifest("renewal", env!("CARGO_BIN_EXE_e2e"), || {
    mesh_with("    - {name: SECRET_TTL, value: 4s}\n")
});

#[test]
fn certificates_renew_on_a_timer_and_a_connection_outlives_its_certificate() -> Result<()> {
    let lab = SHARED.lab();
    let target = lab.v4("shop/web-b", 9000)?;
    // On a stalled machine such a certificate may expire, so new connections are retried.
    let connect = || {
        eventually("a connection opens", HANG_TIMEOUT, || {
            lab.hold("shop/client", target)
        })
    };
    let long_lived = connect()?;
    let mut serials = BTreeSet::new();
    // Renewal is at half the lifetime, so the first certificate has expired when the fourth arrives.
    lab.wait_for_config(Node::A, "three renewals", |dump| {
        let all = dump["certificates"].as_array().into_iter().flatten();
        let own = all.filter(|certificate| {
            certificate["identity"] == "spiffe://cluster.local/ns/shop/sa/client"
        });
        serials.extend(own.filter_map(|certificate| {
            Some(
                certificate["certChain"][0]["serialNumber"]
                    .as_str()?
                    .to_owned(),
            )
        }));
        ensure!(serials.len() >= 4, "seen so far: {serials:?}");
        Ok(())
    })?;
    for connection in [long_lived, connect()?] {
        let report = connection.close()?;
        ensure!(report.is_done(), "{report:?}");
    }
    Ok(())
}
