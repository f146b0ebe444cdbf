// SPDX-License-Identifier: Apache-2.0
//! Storage format version 3: the current CRDs accept the custom resources of that version.

use std::fs;

use anyhow::Result;
use e2e::kubernetes::Cluster;
use e2e::manifests::{deploy, documents};

use super::fixture::namespace;
use super::format_v2::{assert_stored_whole, files_in, install_crds};

#[tokio::test]
async fn the_crds_prune_nothing_of_stored_resources() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    install_crds(&cluster, &deploy::objects()?).await?;
    for file in files_in("deploy/ipam/crds")? {
        install_crds(&cluster, &documents(&fs::read_to_string(file)?)?).await?;
    }
    cluster.put(&namespace("shop")).await?;

    let mut files = files_in("crates/cluster/tests/fixtures/v3/custom-resources")?;
    files.extend(files_in("ipam/tests/fixtures/v3/custom-resources")?);
    files.extend(files_in(
        "crates/cluster/tests/fixtures/v3/workload-groups",
    )?);
    // The lab's client does not know BGP's kinds.
    files.retain(|file| !file.to_string_lossy().contains("/ciliumbgp"));
    assert_eq!(files.len(), 6);
    for file in files {
        assert_stored_whole(&cluster, &file).await?;
    }
    Ok(())
}
