// SPDX-License-Identifier: Apache-2.0
//! What makes Services work without the mesh, in both kinds of lab: the cluster's DNS records and kube-proxy's rules.
//!
//! ```text
//!  Services, Pods, EndpointSlices ─► endpoints (pure) ─┬─► records, in a file that the DNS server reads
//!                                                      └─► routes ─► nat: a table on each node
//! ```

mod endpoints;
mod nat;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result};
use capture::Netns;
use cluster::{Batch, Event, Kind, Object, ObjectKey, Source};
use tokio::task::JoinHandle;

use self::endpoints::Plan;
use crate::dns::cluster::records_file;
use crate::lab::progress;
use crate::network::in_namespace;
use crate::state::{StateDir, write_json};
use crate::topology::{Node, Place};

const RETRY: Duration = Duration::from_secs(5);

/// Keeps the records and rules of these nodes up to date.
pub fn start(state: StateDir, nodes: &'static [Node], mut source: Source) -> JoinHandle<()> {
    tokio::task::spawn_local(async move {
        let mut objects = BTreeMap::new();
        let mut installed = Plan::default();
        let mut last_error = None;
        loop {
            match tokio::time::timeout(RETRY, source.next()).await {
                Ok(batch) => observe(&mut objects, batch),
                Err(_) if last_error.is_none() => continue,
                Err(_) => {}
            }
            let wanted = Plan::of(objects.values());
            let outcome = install(&state, nodes, &mut installed, wanted).await;
            let error = outcome.err().map(|error| format!("{error:#}"));
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                progress(format!(
                    "Services are out of date outside the mesh: {error}"
                ));
            }
            last_error = error;
        }
    })
}

fn observe(objects: &mut BTreeMap<ObjectKey, Object>, batch: Batch) {
    for event in batch.events {
        match event {
            Event::Applied(object) => {
                if matches!(
                    object.kind(),
                    Kind::Service | Kind::Pod | Kind::EndpointSlice
                ) {
                    objects.insert(object.key(), object);
                }
            }
            Event::Deleted(key) => drop(objects.remove(&key)),
        }
    }
}

async fn install(
    state: &StateDir,
    nodes: &[Node],
    installed: &mut Plan,
    wanted: Plan,
) -> Result<()> {
    if installed.records != wanted.records {
        for node in nodes {
            write_json(&records_file(state.root(), *node), &wanted.records)?;
        }
        installed.records = wanted.records;
    }
    if installed.routes != wanted.routes {
        for node in nodes.iter().copied() {
            let netns =
                Netns::open(state.netns(&Place::Node(node))).context("a node's namespace")?;
            let routes = wanted.routes.clone();
            let work = move || in_namespace(&netns, move || nat::install(node, &routes));
            tokio::task::spawn_blocking(work)
                .await?
                .with_context(|| format!("the rules of {node}"))?;
        }
        installed.routes = wanted.routes;
    }
    Ok(())
}
