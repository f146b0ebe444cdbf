// SPDX-License-Identifier: Apache-2.0
//! Keeps a new replica that lacks a plugin or a key from replacing one that has it.
//!
//! A rollout stops at a replica that is not ready. Without another ready replica, a part of the traffic is better than
//! none, so the replica then serves.

use l7_proxy::proxy::Proxy;
use mesh::workload::HealthStatus;
use tracing::warn;

use crate::gateway::Gateway;
use crate::plugins::Plugins;

/// Waits until this replica lacks nothing, or no other replica is ready.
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
