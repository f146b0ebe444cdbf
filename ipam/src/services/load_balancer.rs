// SPDX-License-Identifier: Apache-2.0
//! The LB IPAM controller: watches pools, Services and nodes, and writes what the allocator plans.

use std::collections::BTreeSet;
use std::time::Instant;

use ipam_core::load_balancer::{
    Allocator, CiliumLoadBalancerIPPool, Config, INVALID_POOL, NODE_OVERLAP, NodeRanges,
    POOL_CONFLICT, Plan, PoolReport, REQUEST_SATISFIED,
};
use ipam_core::resource::{CiliumNode, Node};
use ipam_core::service::{Condition, Service, ServiceStatus};
use ops::metrics::Metrics;
use serde_json::json;
use tracing::{info, warn};

use crate::api::{Api, CILIUM_NODES, LOAD_BALANCER_IP_POOLS, NODES, SERVICES, Store, WatchSpec};
use crate::status::{MIN_PASS_INTERVAL, StatusWriter, now};

const CONFLICTING: &str = "cilium_operator_lbipam_conflicting_pools";
const AVAILABLE: &str = "cilium_operator_lbipam_ips_available";
const USED: &str = "cilium_operator_lbipam_ips_used";
const MATCHING: &str = "cilium_operator_lbipam_services_matching";
const UNSATISFIED: &str = "cilium_operator_lbipam_services_unsatisfied";
const PASS_TIME: &str = "cilium_operator_lbipam_event_processing_time_seconds";

pub(super) async fn run(config: Config, has_cilium_nodes: bool, api: &Api, metrics: &Metrics) {
    for (name, help) in [
        (
            CONFLICTING,
            "Pools that overlap themselves or an older pool.",
        ),
        (AVAILABLE, "Free addresses of a pool."),
        (USED, "Allocated and reserved addresses of a pool."),
        (MATCHING, "Services that LB IPAM manages."),
        (UNSATISFIED, "Services that lack an address."),
        (
            PASS_TIME,
            "Time to plan the addresses of all Services after a change.",
        ),
    ] {
        metrics.describe(name, help);
    }
    let mut pools: Store<CiliumLoadBalancerIPPool> =
        api.watch(WatchSpec::all(&LOAD_BALANCER_IP_POOLS));
    pools.listed().await;
    let mut services: Store<Service> = api.watch(WatchSpec::all(&SERVICES));
    services.listed().await;
    let mut allocator = Allocator::new(config);
    let mut writer = StatusWriter::new(api);
    let mut exported = BTreeSet::new();
    let mut nodes = None;
    loop {
        // Only from the first pool on, because nodes change often.
        if nodes.is_none() && !pools.objects().is_empty() {
            let listed = nodes.insert(Nodes::list(api, has_cilium_nodes).await);
            allocator.set_nodes(listed.ranges());
        }
        let started = Instant::now();
        let plan = allocator.plan(
            pools.objects().values(),
            services.objects().values(),
            &now(),
        );
        metrics::histogram!(PASS_TIME).record(started.elapsed());
        export(&plan, &mut exported);
        for (service, status) in &plan.writes {
            log_service(service, status);
            writer.push(&SERVICES, &service.metadata, json!(status));
        }
        for report in plan.pools.iter().filter(|it| it.status != it.pool.status) {
            log_pool(report);
            writer.push(
                &LOAD_BALANCER_IP_POOLS,
                &report.pool.metadata,
                json!(report.status),
            );
        }
        writer.flush().await;
        let nodes_changed = async {
            match &mut nodes {
                Some(nodes) => nodes.follow(&mut allocator).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = nodes_changed => {}
            _ = pools.changed() => {}
            _ = services.changed() => {}
            () = writer.retry() => {}
        }
    }
}

/// The objects that list the nodes' addresses and pod blocks.
struct Nodes {
    nodes: Store<Node>,
    cilium_nodes: Option<Store<CiliumNode>>,
}

impl Nodes {
    async fn list(api: &Api, has_cilium_nodes: bool) -> Self {
        let mut nodes = api.watch(WatchSpec::all(&NODES));
        let mut cilium_nodes = has_cilium_nodes.then(|| api.watch(WatchSpec::all(&CILIUM_NODES)));
        nodes.listed().await;
        if let Some(cilium_nodes) = &mut cilium_nodes {
            cilium_nodes.listed().await;
        }
        Self {
            nodes,
            cilium_nodes,
        }
    }

    fn ranges(&self) -> NodeRanges {
        let cilium_nodes = self
            .cilium_nodes
            .iter()
            .flat_map(|store| store.objects().values());
        NodeRanges::new(self.nodes.objects().values(), cilium_nodes)
    }

    /// Waits for a change of the ranges, and passes it to the allocator. Cancel-safe.
    async fn follow(&mut self, allocator: &mut Allocator) {
        loop {
            let cilium_nodes = self.cilium_nodes.as_mut();
            tokio::select! {
                _ = self.nodes.changed() => {}
                Some(_) = async { Some(cilium_nodes?.changed().await) } => {}
            }
            if allocator.set_nodes(self.ranges()) {
                return;
            }
            tokio::time::sleep(MIN_PASS_INTERVAL).await;
        }
    }
}

/// `exported` has the pools of the last pass. The gauges of a deleted pool become zero.
fn export(plan: &Plan<'_>, exported: &mut BTreeSet<String>) {
    let set = |pool: &str, available: u128, used: u128| {
        metrics::gauge!(AVAILABLE, "pool" => pool.to_owned()).set(available as f64);
        metrics::gauge!(USED, "pool" => pool.to_owned()).set(used as f64);
    };
    let mut deleted = std::mem::take(exported);
    for report in &plan.pools {
        let name = &report.pool.metadata.name;
        set(name, report.available, report.used);
        deleted.remove(name);
        exported.insert(name.clone());
    }
    deleted.iter().for_each(|name| set(name, 0, 0));
    let conflicting = plan.pools.iter().filter(|report| report.is_conflicting);
    metrics::gauge!(CONFLICTING).set(conflicting.count() as f64);
    metrics::gauge!(MATCHING).set(plan.matching as f64);
    metrics::gauge!(UNSATISFIED).set(plan.unsatisfied as f64);
}

fn log_service(service: &Service, status: &ServiceStatus) {
    let (namespace, name) = (&service.metadata.namespace, &service.metadata.name);
    let entries = status.load_balancer.ingress.iter();
    let addresses = Vec::from_iter(entries.map(|entry| &*entry.ip)).join(",");
    match Condition::find(&status.conditions, REQUEST_SATISFIED) {
        Some(Condition {
            status,
            reason,
            message,
            ..
        }) if status == "False" => {
            warn!(
                namespace,
                name,
                addresses,
                reason,
                error = message,
                "Service lacks an address"
            );
        }
        _ => info!(
            namespace,
            name, addresses, "setting the addresses of a Service"
        ),
    }
}

fn log_pool(report: &PoolReport<'_>) {
    for kind in [POOL_CONFLICT, INVALID_POOL, NODE_OVERLAP] {
        if let Some(condition) = Condition::find(&report.status.conditions, kind)
            && condition.status == "True"
            && !report.pool.status.conditions.contains(condition)
        {
            let (pool, error) = (&report.pool.metadata.name, &condition.message);
            match kind {
                NODE_OVERLAP => warn!(pool, error, "pool has addresses that are skipped"),
                _ => warn!(pool, error, "pool gives no new addresses"),
            }
        }
    }
}
