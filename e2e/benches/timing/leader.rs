// SPDX-License-Identifier: Apache-2.0
//! Leader election failover time after a graceful shutdown, with the default Lease timings.

#[allow(dead_code, reason = "shared with the test suite")]
#[path = "../../tests/kubernetes/fixture.rs"]
mod fixture;

use std::time::Instant;

use anyhow::Result;
use nix::sys::signal::Signal;

use self::fixture::{Replica, cluster_with, replica_with, wait_for_leader};
use crate::bound::assert_at_most;

/// After a crash, failover would take the full Lease duration of 15 s.
#[tokio::test]
async fn released_lease_is_acquired_before_expiry() -> Result<()> {
    let defaults = [
        "LEASE_DURATION",
        "LEASE_RENEW_DEADLINE",
        "LEASE_RETRY_PERIOD",
    ]
    .map(|name| (name, ""));
    let cluster = cluster_with(&[]).await?;
    let first = replica_with(&cluster, Replica::A, "a", &defaults).await?;
    let old_leader = wait_for_leader(&cluster, |holder| !holder.is_empty()).await?;
    let _second = replica_with(&cluster, Replica::B, "b", &defaults).await?;
    let started = Instant::now();
    first.signal(Signal::SIGTERM)?;
    wait_for_leader(&cluster, |current| {
        current != old_leader && !current.is_empty()
    })
    .await?;
    assert_at_most("from SIGTERM to new leader", started.elapsed(), 12);
    Ok(())
}
