// SPDX-License-Identifier: Apache-2.0
//! CRDs are installed and removed while the control plane runs.

use anyhow::Result;
use cluster::Kind;
use e2e::kubernetes::permissive_crd;

use super::fixture::{Fixture, deny, pod, policy, workload};

#[tokio::test]
async fn a_kind_is_watched_while_its_crd_exists() -> Result<()> {
    let fixture = Fixture::with(&[pod("web", "10.1.0.1")]).await?;
    fixture.wait_served(&workload("web"), true).await?;
    let kind = Kind::AuthorizationPolicy;
    for _round in 0..2 {
        fixture.cluster.install_crd_for(kind).await?;
        fixture.cluster.put(&policy("deny", &deny(&["80"]))).await?;
        fixture.wait_served("shop/deny", true).await?;
        fixture.cluster.delete(&permissive_crd(kind)).await?;
        fixture.wait_served("shop/deny", false).await?;
    }
    // Other kinds are still watched.
    fixture.cluster.put(&pod("api", "10.1.0.2")).await?;
    fixture.wait_served(&workload("api"), true).await
}
