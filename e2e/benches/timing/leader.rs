// SPDX-License-Identifier: Apache-2.0
//! How soon another control plane leads after the leader has shut down, with the default Lease times.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/kubernetes/ground.rs"]
mod ground;

use std::time::Instant;

use anyhow::Result;
use nix::sys::signal::Signal;

use self::ground::{Replica, holder, populated, replica_with};
use crate::bound::at_most;

/// After a crash it would take the Lease's 15 seconds.
#[tokio::test]
async fn a_released_lease_is_taken_over_before_it_would_have_expired() -> Result<()> {
    let defaults = [
        "LEASE_DURATION",
        "LEASE_RENEW_DEADLINE",
        "LEASE_RETRY_PERIOD",
    ]
    .map(|name| (name, ""));
    let cluster = populated(&[]).await?;
    let first = replica_with(&cluster, Replica::A, "a", &defaults).await?;
    let before = holder(&cluster, |holder| !holder.is_empty()).await?;
    let _second = replica_with(&cluster, Replica::B, "b", &defaults).await?;
    let began = Instant::now();
    first.signal(Signal::SIGTERM)?;
    holder(&cluster, |now| now != before && !now.is_empty()).await?;
    at_most("from SIGTERM to another leader", began.elapsed(), 12);
    Ok(())
}
