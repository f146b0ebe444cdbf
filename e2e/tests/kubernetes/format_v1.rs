// SPDX-License-Identifier: Apache-2.0
//! Storage format version 1: the current CRDs accept the custom resources that the first release stored.

use anyhow::Result;
use e2e::kubernetes::Cluster;
use e2e::manifests::deploy;
use e2e::state::read_json;
use serde_json::{Value, json};

use super::fixture::namespace;

const FIXTURES: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../crates/cluster/tests/fixtures/v1/custom-resources"
);

#[tokio::test]
async fn crds_accept_stored_custom_resources_and_prune_nothing() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    for object in deploy::objects()? {
        if object["kind"] == "CustomResourceDefinition" {
            cluster.install_crd(&object).await?;
        }
    }
    cluster.put(&namespace("books")).await?;
    let files: Vec<_> = std::fs::read_dir(FIXTURES)?.collect::<Result<_, _>>()?;
    assert_eq!(files.len(), 19);
    for file in files {
        let mut stored: Value = read_json(&file.path())?;
        // The server assigns the rest of the metadata.
        stored["metadata"] = json!({"namespace": "books", "name": stored["metadata"]["name"]});
        cluster.put(&stored).await?;
        let read = cluster.get(&stored).await?;
        for part in ["apiVersion", "spec", "status"] {
            assert_eq!(read[part], stored[part], "{:?}: {part}", file.file_name());
        }
    }
    Ok(())
}
