// SPDX-License-Identifier: Apache-2.0
//! Runs [`Operator`] for the modes `cluster-pool` and `multi-pool`: feeds it the watches and sends its patches.

use std::time::Duration;

use cluster::RequestError;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use ipam_core::cluster::{
    self as core, Failure, ObservedNode, ObservedPool, Operator, Report, Source, Subject, Target,
    Write,
};
use ipam_core::resource::{CiliumPodIPPool, Node, ServiceCidr};
use ipnet::IpNet;
use serde_json::json;
use tokio::time::{Instant, MissedTickBehavior};
use tracing::{info, warn};

use super::gauges::Gauges;
use super::settings::Settings;
use crate::api::{Api, CILIUM_NODES, Key, NODES, POD_IP_POOLS, SERVICE_CIDRS, Store, WatchSpec};
use crate::daemon::Context;

const METRICS_INTERVAL: Duration = Duration::from_secs(1);
const POOL_CREATION_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Further reports are only logged.
const MAX_PENDING_EVENTS: usize = 64;

/// Runs until it is dropped.
pub(super) async fn run(settings: Settings, api: &Api, context: &Context) -> anyhow::Result<()> {
    let ready = context.readiness.register("nodes and pools");
    let mut gauges = Gauges::new(context.metrics.clone(), context.common.mode);
    let mut cilium_nodes: Store<ObservedNode> = api.watch(WatchSpec::all(&CILIUM_NODES));
    let mut nodes: Store<Node> = api.watch(WatchSpec::all(&NODES));
    let mut service_cidrs: Store<ServiceCidr> =
        api.watch(WatchSpec::all(&SERVICE_CIDRS)).optional();
    let mut pools: Option<Store<ObservedPool>> = None;
    let mut creations = Box::pin(create_pools(settings.pools, api).fuse());
    if let Source::MultiPool { .. } = settings.source {
        // Briefly, so that nodes see no error for these pools, and a pool that is rejected does not block the others.
        _ = tokio::time::timeout(POOL_CREATION_RETRY_DELAY, &mut creations).await;
        pools
            .insert(api.watch(WatchSpec::all(&POD_IP_POOLS)))
            .listed()
            .await;
    }
    nodes.listed().await;
    service_cidrs.listed().await;
    cilium_nodes.listed().await;

    let config = core::Config {
        source: settings.source,
        families: context.common.families,
        instance: format!("{:016x}", rand::random::<u64>()),
    };
    let mut operator = Operator::new(config, cilium_nodes.objects().values());
    operator.set_service_ranges(service_ranges(&service_cidrs));
    for (key, node) in nodes.objects() {
        operator.set_node(&key.name, Some(node));
    }
    for (key, pool) in pools.iter().flat_map(Store::objects) {
        operator.set_pool(&key.name, Some(pool));
    }
    info!(
        nodes = cilium_nodes.objects().len(),
        "adopted the blocks of all CiliumNodes"
    );
    ready.ready();

    let start = Instant::now();
    let (mut writes, mut events) = (FuturesUnordered::new(), FuturesUnordered::new());
    let mut ticks = tokio::time::interval(METRICS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_measured = false;
    loop {
        while writes.len() < settings.workers
            && let Some(write) = operator.next_write(start.elapsed())
        {
            writes.push(send(api, write));
        }
        for report in operator.take_reports() {
            warn!(subject = ?report.subject, reason = report.refusal.reason.name(), error = report.refusal.message, "refused");
            if events.len() < MAX_PENDING_EVENTS {
                events.push(record_event(api, report));
            }
        }
        let retry = operator
            .next_retry()
            .filter(|_| writes.len() < settings.workers);
        tokio::select! {
            keys = cilium_nodes.changed() => {
                keys.iter().for_each(|key| operator.set_cilium_node(&key.name, cilium_nodes.get(key)));
            }
            keys = nodes.changed() => keys.iter().for_each(|key| operator.set_node(&key.name, nodes.get(key))),
            _ = service_cidrs.changed() => operator.set_service_ranges(service_ranges(&service_cidrs)),
            Some((keys, pools)) = async { let pools = pools.as_mut()?; Some((pools.changed().await, &*pools)) } => {
                keys.iter().for_each(|key| operator.set_pool(&key.name, pools.get(key)));
            }
            Some(result) = writes.next() => {
                if let Err((write, failure)) = result {
                    operator.write_failed(&write, failure, start.elapsed());
                }
            }
            Some(()) = events.next() => {}
            () = &mut creations => {}
            () = tokio::time::sleep_until(start + retry.unwrap_or_default()), if retry.is_some() => {}
            _ = ticks.tick(), if !is_measured => {
                gauges.set(operator.statistics());
                is_measured = true;
                continue;
            }
        }
        is_measured = false;
    }
}

fn service_ranges(objects: &Store<ServiceCidr>) -> Vec<IpNet> {
    let objects = objects.objects().values();
    objects
        .flat_map(|object| &object.spec.cidrs)
        .map(IpNet::trunc)
        .collect()
}

async fn send(api: &Api, write: Write) -> Result<(), (Write, Failure)> {
    let (node, patch) = (&*write.node, &write.patch);
    let key = Key::cluster(node);
    let mut result = match write.target {
        Target::Status => api.patch_status(&CILIUM_NODES, &key, patch).await,
        Target::Metadata | Target::Spec => api.patch(&CILIUM_NODES, &key, patch).await,
    };
    let version = &patch["metadata"]["resourceVersion"];
    if result
        .as_ref()
        .is_ok_and(|object| object["metadata"]["resourceVersion"] == *version)
    {
        result = Err(RequestError::Status {
            code: 422,
            reason: "Invalid".to_owned(),
            message: "the patch had no effect; the CRD may lack its fields".to_owned(),
        });
    }
    let (label, failure) = match result.as_ref().map_err(RequestError::code) {
        Ok(_) => ("success", None),
        Err(Some(404 | 409)) => ("conflict", None),
        Err(Some(400 | 403 | 413 | 422)) => ("failure", Some(Failure::Rejected)),
        Err(_) => ("failure", Some(Failure::Unknown)),
    };
    metrics::counter!("culvert_ipam_node_writes_total", "result" => label).increment(1);
    match (result, write.target) {
        (Err(error), _) if failure.is_some() => {
            warn!(node, %error, "failed to update the CiliumNode, retrying")
        }
        (Ok(_), Target::Spec) => {
            info!(node, blocks = %patch["spec"]["ipam"], "updated the blocks of a node")
        }
        (Ok(_), Target::Status) => {
            match patch["status"]["ipam"]["operator-status"]["error"].as_str() {
                Some(error) => warn!(node, error, "refused"),
                None => info!(node, "cleared the error of a node"),
            }
        }
        _ => {}
    }
    failure.map_or(Ok(()), |failure| Err((write, failure)))
}

async fn record_event(api: &Api, Report { subject, refusal }: Report) {
    let (resource, name, uid) = match subject {
        Subject::Settings => return,
        Subject::Pool { name, uid } => (&POD_IP_POOLS, name, uid),
        Subject::Node { name, uid } => (&CILIUM_NODES, name, uid),
    };
    api.warn(
        resource,
        &Key::cluster(name),
        &uid,
        &refusal.reason.name(),
        &refusal.message,
    )
    .await;
}

/// Creates each pool that does not exist, and retries until all do.
async fn create_pools(pools: Vec<CiliumPodIPPool>, api: &Api) {
    let creations = pools.iter().map(async |object| {
        let pool = &*object.metadata.name;
        loop {
            match api.create(&POD_IP_POOLS, "", json!(object)).await {
                Ok(_) => return info!(pool, "Created CiliumPodIPPool resource"),
                Err(error) if error.code() == Some(409) => {
                    return info!(
                        pool,
                        "Found existing CiliumPodIPPool resource. Skipping creation"
                    );
                }
                Err(error) => warn!(pool, %error, "failed to create the CiliumPodIPPool, retrying"),
            }
            tokio::time::sleep(POOL_CREATION_RETRY_DELAY).await;
        }
    });
    futures_util::future::join_all(creations).await;
}
