// SPDX-License-Identifier: Apache-2.0
//! `/debug/cluster_paths`: opens a TCP connection from this node to each linked cluster. Nothing is sent on it.
//!
//! The addresses come from the control plane, so a caller cannot choose where ztunnel connects to.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use admin_api::ztunnel::{ClusterPaths, PathAttempt};
use capture::contract::INBOUND_HBONE_PORT;
use futures_util::future::join_all;
use mesh::workload::{HealthStatus, TunnelProtocol};
use mesh::{GatewayDestination, Store, Workload};
use tokio::net::TcpStream;

/// All connections are tried at once, so the page takes no longer.
const TIMEOUT: Duration = Duration::from_secs(3);
const MAX_TARGETS_PER_CLUSTER: usize = 8;

/// Where connections enter a cluster, as `HOST:PORT`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Target {
    Gateway(String),
    Pod(String),
}

/// The targets of each cluster other than `own_cluster`.
pub(super) fn targets(
    store: &Store,
    own_cluster: &str,
    own_network: &str,
) -> BTreeMap<Arc<str>, BTreeSet<Target>> {
    let mut clusters = BTreeMap::<_, BTreeSet<_>>::new();
    for workload in store.workloads() {
        if workload.cluster_id.is_empty() || *workload.cluster_id == *own_cluster {
            continue;
        }
        let targets = clusters
            .entry(Arc::clone(&workload.cluster_id))
            .or_default();
        if targets.len() < MAX_TARGETS_PER_CLUSTER {
            targets.extend(target(workload, own_network));
        }
    }
    clusters
}

fn target(workload: &Workload, own_network: &str) -> Option<Target> {
    if *workload.network == *own_network {
        let is_reachable =
            workload.protocol == TunnelProtocol::Hbone && workload.status == HealthStatus::Healthy;
        let address = workload.addresses.first().filter(|_| is_reachable)?;
        return Some(Target::Pod(
            SocketAddr::new(*address, INBOUND_HBONE_PORT).to_string(),
        ));
    }
    let gateway = workload.network_gateway.as_ref()?;
    let port = gateway.hbone_mtls_port;
    Some(Target::Gateway(match &gateway.destination {
        GatewayDestination::Address(address) => SocketAddr::new(address.address, port).to_string(),
        GatewayDestination::Hostname(name) => format!("{}:{port}", name.hostname),
    }))
}

pub(super) async fn connect(clusters: BTreeMap<Arc<str>, BTreeSet<Target>>) -> ClusterPaths {
    let clusters = clusters.into_iter().map(|(cluster, targets)| async move {
        (
            cluster.to_string(),
            join_all(targets.into_iter().map(attempt)).await,
        )
    });
    ClusterPaths {
        clusters: join_all(clusters).await.into_iter().collect(),
    }
}

async fn attempt(target: Target) -> PathAttempt {
    let is_pod = matches!(target, Target::Pod(_));
    let (Target::Gateway(address) | Target::Pod(address)) = target;
    let error = match tokio::time::timeout(TIMEOUT, TcpStream::connect(&address)).await {
        Ok(Ok(_)) => None,
        // One pod's refusal shows that the path works.
        Ok(Err(error)) if is_pod && error.kind() == ErrorKind::ConnectionRefused => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some(format!("no response within {TIMEOUT:?}")),
    };
    PathAttempt { address, error }
}
