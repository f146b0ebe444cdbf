// SPDX-License-Identifier: Apache-2.0
//! Certificates that live for seconds are renewed by the proxies' own timers. No clock is set, so this has its own lab.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Shared, eventually};
use e2e::topology::Node;

use crate::ground::mesh_with;

static SHARED: Shared = Shared::changed("renewal", env!("CARGO_BIN_EXE_e2e"), || {
    mesh_with("    - {name: SECRET_TTL, value: 4s}\n")
});

#[test]
fn certificates_are_renewed_on_a_timer_and_a_connection_outlives_its_own() -> Result<()> {
    let lab = SHARED.lab();
    let target = lab.v4("shop/web-b", 9000)?;
    // A stalled machine may let such a certificate run out, so new connections are retried.
    let connect = || {
        eventually("a connection opens", HANG_TIMEOUT, || {
            lab.hold("shop/client", target)
        })
    };
    let held = connect()?;
    let mut serials = BTreeSet::new();
    // Renewed at half its life, the first has expired when the fourth arrives.
    lab.wait_for_config(Node::A, "three renewals", |dump| {
        let all = dump["certificates"].as_array().into_iter().flatten();
        let own = all.filter(|one| one["identity"] == "spiffe://cluster.local/ns/shop/sa/client");
        serials.extend(
            own.filter_map(|one| Some(one["certChain"][0]["serialNumber"].as_str()?.to_owned())),
        );
        ensure!(serials.len() >= 4, "seen so far: {serials:?}");
        Ok(())
    })?;
    for connection in [held, connect()?] {
        let report = connection.release()?;
        ensure!(report.is_done(), "{report:?}");
    }
    Ok(())
}
