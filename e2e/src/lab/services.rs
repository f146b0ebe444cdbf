// SPDX-License-Identifier: Apache-2.0
//! Cluster DNS records, kube-proxy rules and a load balancer, which make Services work outside the mesh, with or without
//! an API server. The external host has the rules of the first cluster's load balancer. If `ipam` runs, it replaces the
//! load balancer, and the external host sends its packets to the node that announces the address.
//!
//! ```text
//!  Services, Pods, EndpointSlices ─► endpoints (pure) ─┬─► records, in a file that the DNS server reads
//!                                                      └─► routes ─► nat: a table on each node and on the external host
//!  Services ─► load_balancer (pure) ─► their status
//! ```

mod endpoints;
mod load_balancer;
pub mod nat;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use capture::Netns;
use cluster::{Batch, Event, Kind, Object, ObjectKey, StatusPatch};
use serde_json::json;
use tokio::task::JoinHandle;

use self::endpoints::{NodeRoutes, Routes, ServicePlan};
use self::load_balancer::Allocator;
use crate::lab::objects::ObjectStore;
use crate::lab::progress;
use crate::network::in_namespace;
use crate::state::{StateDir, write_json};
use crate::topology::{Cluster, IpamMode, Layout, Location, Node};
use crate::workloads::dns::cluster::{Records, records_file};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What was last written successfully.
#[derive(Default)]
struct Installed {
    records: Records,
    nodes: BTreeMap<Node, NodeRoutes>,
    external_routes: Routes,
}

/// Keeps the records and rules of a cluster's nodes up to date.
pub(super) fn start(
    state: StateDir,
    layout: Layout,
    ipam: Option<IpamMode>,
    store: Rc<ObjectStore>,
) -> Result<JoinHandle<()>> {
    let mut source = store.source()?;
    Ok(tokio::task::spawn_local(async move {
        let mut objects = BTreeMap::new();
        let mut installed = Installed::default();
        let mut allocator = Allocator::new(state.cluster());
        let mut last_error = None;
        loop {
            match tokio::time::timeout(RETRY_INTERVAL, source.next()).await {
                Ok(batch) => observe(&mut objects, batch),
                Err(_) if last_error.is_none() => continue,
                Err(_) => {}
            }
            let desired = ServicePlan::from_objects(objects.values());
            let mut outcome = install(&state, layout, ipam, &mut installed, desired).await;
            if ipam.is_none() {
                outcome = outcome.and(assign_addresses(&store, &mut allocator, &objects).await);
            }
            let error = outcome.err().map(|error| format!("{error:#}"));
            if let Some(error) = error.as_ref().filter(|_| error != last_error) {
                progress(format!(
                    "Services are out of date outside the mesh: {error}"
                ));
            }
            last_error = error;
        }
    }))
}

async fn assign_addresses(
    store: &ObjectStore,
    allocator: &mut Allocator,
    objects: &BTreeMap<ObjectKey, Object>,
) -> Result<()> {
    for (service, address) in allocator.allocate(objects.values()) {
        let ingress = Vec::from_iter(address.map(|ip| json!({"ip": ip})));
        let mut patch = StatusPatch::default();
        patch
            .status
            .insert("loadBalancer".to_owned(), json!({"ingress": ingress}));
        let key = service.key();
        let written = store.write_status(&key, service.uid(), &patch).await;
        written.with_context(|| key.to_string())?;
    }
    Ok(())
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
    layout: Layout,
    ipam: Option<IpamMode>,
    installed: &mut Installed,
    desired: ServicePlan,
) -> Result<()> {
    let cluster = state.cluster();
    let nodes = layout.nodes(cluster);
    if installed.records != desired.records {
        for node in nodes {
            write_json(&records_file(state.root(), *node), &desired.records)?;
        }
        installed.records = desired.records.clone();
    }
    for node in nodes.iter().copied() {
        let mut routes = match ipam {
            Some(_) => desired.for_announcing_node(node.name()),
            None => desired.with_host_ports(node),
        };
        desired.add_node_ports(node, &mut routes);
        let current = installed.nodes.entry(node).or_default();
        if *current == routes {
            continue;
        }
        let netns =
            Netns::open(state.netns(&Location::Node(node))).context("a node's namespace")?;
        let work =
            move || nat::install(layout, ipam.into(), cluster, node, &routes).map(|()| routes);
        *current = tokio::task::spawn_blocking(move || in_namespace(&netns, work))
            .await?
            .with_context(|| format!("the rules of {node}"))?;
    }
    let has_load_balancer = cluster == Cluster::First && ipam.is_none();
    if has_load_balancer && installed.external_routes != desired.external_routes {
        let netns = Netns::open(state.netns(&Location::External)).context("the external host")?;
        let routes = desired.external_routes.clone();
        let work = move || in_namespace(&netns, move || nat::install_load_balancer(&routes));
        tokio::task::spawn_blocking(work)
            .await?
            .context("the load balancer's rules")?;
        installed.external_routes = desired.external_routes;
    }
    Ok(())
}
