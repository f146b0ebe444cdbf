// SPDX-License-Identifier: Apache-2.0
//! Deletes CiliumNodes whose Node has been missing for a whole interval, which releases their blocks.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::RequestError;
use ipam_core::resource::{IGNORE_ANNOTATION, Metadata};
use serde::Deserialize;
use serde_json::json;
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use crate::api::{Api, CILIUM_NODES, Key, NODES, Store, WatchSpec};

/// Cilium's annotation for a CiliumNode that has no Node.
const KEEP_ANNOTATION: &str = "cilium.io/do-not-gc";

#[derive(Deserialize)]
struct Object {
    metadata: Metadata,
}

/// Runs until it is dropped.
pub(super) async fn run(interval: Duration, api: &Api) -> anyhow::Result<()> {
    let mut nodes: Store<Object> = api.watch(WatchSpec::metadata(&NODES));
    let mut cilium_nodes: Store<Object> = api.watch(WatchSpec::metadata(&CILIUM_NODES)).optional();
    nodes.listed().await;
    cilium_nodes.listed().await;
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The UIDs of the CiliumNodes that had no Node at the last tick.
    let mut candidates = BTreeSet::new();
    loop {
        tokio::select! {
            _ = nodes.changed() => continue,
            _ = cilium_nodes.changed() => continue,
            _ = ticks.tick() => {}
        }
        let earlier = std::mem::take(&mut candidates);
        for (key, Object { metadata }) in cilium_nodes.objects() {
            if nodes.get(key).is_some() || is_kept(metadata) {
                continue;
            }
            candidates.insert(metadata.uid.clone());
            if earlier.contains(&metadata.uid)
                && let Err(error) = delete(api, key, metadata).await
            {
                warn!(node = key.name, %error, "failed to delete the CiliumNode of a missing Node");
            }
        }
    }
}

fn is_kept(metadata: &Metadata) -> bool {
    let is_set = |key| {
        metadata
            .annotation(key)
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
    };
    let has_other_owner = metadata
        .owner_references
        .iter()
        .any(|owner| owner.kind != NODES.kind);
    is_set(IGNORE_ANNOTATION) || is_set(KEEP_ANNOTATION) || has_other_owner
}

async fn delete(api: &Api, key: &Key, metadata: &Metadata) -> Result<(), RequestError> {
    // Both watches may be stale.
    if api.get(&NODES, key).await?.is_none() {
        let preconditions =
            json!({"uid": metadata.uid, "resourceVersion": metadata.resource_version});
        api.delete(&CILIUM_NODES, key, &preconditions).await?;
        info!(node = key.name, "deleted the CiliumNode of a missing Node");
    }
    Ok(())
}
