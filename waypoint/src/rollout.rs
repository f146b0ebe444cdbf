// SPDX-License-Identifier: Apache-2.0
//! What a replica does about the other replicas, so that rollouts, evictions and scaling fail no call.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use l7_proxy::proxy::Proxy;
use l7_proxy::state::own_workload;
use mesh::workload::HealthStatus;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::gateway::Gateway;
use crate::plugins::Plugins;

/// How long a change of a pod may take to reach all proxies.
const PROPAGATION_TIME: Duration = Duration::from_secs(2);

/// Waits until this replica lacks nothing, or no other replica is ready.
///
/// A rollout stops at a replica that is not ready, so one that lacks a plugin or a key does not replace one that has it.
/// Without another ready replica, a part of the traffic is better than none.
pub(crate) async fn wait_until_complete(
    proxy: &Proxy,
    plugins: &Plugins,
    gateway: Option<&Gateway>,
) {
    let mut changes = proxy.state.subscribe();
    let mut plugin_states = plugins.states();
    let mut logged = None;
    loop {
        let missing = plugins.missing().map(|name| name.to_string());
        let Some(missing) = missing.or_else(|| gateway?.missing_certificate()) else {
            return;
        };
        let Some(replica) = ready_replica(proxy) else {
            return warn!(
                missing,
                "serving without a plugin or a key, because no other replica is ready"
            );
        };
        if logged.as_ref() != Some(&missing) {
            warn!(
                missing,
                replica, "not ready: a plugin or a key is missing, and another replica is ready"
            );
            logged = Some(missing);
        }

        // Their senders live as long as this call.
        tokio::select! {
            _ = changes.changed() => {}
            _ = plugin_states.changed() => {}
        }
    }
}

/// Waits while clients have only this replica, although its pod is being deleted.
pub(crate) async fn wait_for_successor(proxy: &Proxy) {
    let mut changes = proxy.state.subscribe();
    let is_own = |test: fn(&mesh::Workload) -> bool| {
        own_workload(&proxy.state.read().mesh, &proxy.local).is_ok_and(|own| test(own))
    };
    // Without its Service, the Gateway is being deleted too, and no successor will come.
    let is_needed = || is_own(|own| !own.services.is_empty()) && other_endpoints(proxy).is_empty();

    // The signal can arrive before the news of the deletion. If none comes, the container is only being restarted.
    let deletion = async {
        while is_needed() && !is_own(|own| own.draining) && changes.changed().await.is_ok() {}
    };
    if timeout(PROPAGATION_TIME, deletion).await.is_err() || !is_needed() {
        return;
    }

    info!("serving until another replica is ready");
    while is_needed() && changes.changed().await.is_ok() {}
    sleep(PROPAGATION_TIME).await;
}

/// Lets the HTTP clients reconnect whenever another replica has become ready. Otherwise long-lived connections would give it no load.
pub(crate) async fn share_clients(proxy: Arc<Proxy>) {
    let mut changes = proxy.state.subscribe();
    let mut known = other_endpoints(&proxy);
    while changes.changed().await.is_ok() {
        let ready = other_endpoints(&proxy);
        sleep(PROPAGATION_TIME).await;
        if !ready.is_subset(&known) {
            proxy.retire_connections();
        }
        known = ready;
    }
}

/// The UIDs of the other ready pods behind this waypoint's Service.
fn other_endpoints(proxy: &Proxy) -> BTreeSet<Arc<str>> {
    let mesh = &proxy.state.read().mesh;
    let Ok(own) = own_workload(mesh, &proxy.local) else {
        return BTreeSet::new();
    };

    let names = own.services.iter().map(|membership| &membership.service);
    let services = names.filter_map(|name| mesh.service(&name.namespace, &name.hostname));
    let endpoints = services.flat_map(|service| mesh.endpoints(service));
    let others = endpoints.filter(|pod| pod.uid != own.uid && pod.status == HealthStatus::Healthy);
    others.map(|pod| pod.uid.clone()).collect()
}

/// Another pod of this proxy's Deployment that is ready.
fn ready_replica(proxy: &Proxy) -> Option<String> {
    let state = proxy.state.read();
    let local = &proxy.local;
    let mut in_namespace = state
        .mesh
        .workloads()
        .filter(|pod| *pod.namespace == *local.namespace && *pod.cluster_id == *local.cluster_id)
        .collect::<Vec<_>>();

    let own = in_namespace
        .iter()
        .position(|pod| *pod.name == *local.pod)?;
    let own = in_namespace.swap_remove(own);
    let replica = in_namespace.into_iter().find(|pod| {
        pod.status == HealthStatus::Healthy
            && pod.workload_name == own.workload_name
            && pod.identity == own.identity
    });
    replica.map(|pod| pod.name.to_string())
}
