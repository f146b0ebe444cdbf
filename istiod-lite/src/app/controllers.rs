// SPDX-License-Identifier: Apache-2.0
//! Starts the controllers that write to the API server. With the directory source there are none.

use std::sync::Arc;

use model::deployment::{ExternalSigner, Reconciler, WaypointSettings};
use model::installation::Installation;
use ops::task;
use tokio::task::JoinHandle;

use super::Components;
use crate::certificates::replica_sync;
use crate::controllers::istiod_detector::IstiodDetector;
use crate::controllers::plugin_sync::PluginSync;
use crate::controllers::root_configmaps::{REVOCATION_LISTS, ROOTS};
use crate::controllers::{gateways, root_configmaps};

/// The tasks through which replicas share their state. Each writes once more when it stops.
pub(super) fn start_replica_state(components: &Components) -> Vec<JoinHandle<()>> {
    let Components {
        config,
        cluster,
        state,
        ca,
        drain,
        ..
    } = components;
    let Some(client) = cluster.client() else {
        return Vec::new();
    };
    let namespace = config.installation.namespace.clone();
    let interval = config.poll_interval;

    let plugins = PluginSync::new(client.clone(), &namespace, &config.replica);
    let plugins = plugins.run(
        Arc::clone(&state.index),
        Arc::clone(&state.connections),
        interval,
        drain.clone(),
    );

    let mut tasks = vec![task::spawn("plugin states", plugins)];

    if let Some(ca) = ca.own().cloned() {
        ca.ca.expect_replicas();
        let replica = config.replica.clone();
        let drain = drain.clone();
        tasks.push(task::spawn("replica state", async move {
            replica_sync::run(client, &namespace, &replica, ca, interval, drain).await
        }));
    }
    tasks
}

/// Publishes the root certificates and the revocation lists in every namespace.
pub(super) fn start_root_configmaps(
    components: &Components,
    istiod: &IstiodDetector,
) -> anyhow::Result<()> {
    let maps: &[_] = match components.config.external_signer() {
        None if components.config.ca.reads_crl => &[ROOTS, REVOCATION_LISTS],
        None | Some(ExternalSigner::Spire { .. }) => &[ROOTS],
        // istio-csr writes the roots itself.
        Some(ExternalSigner::Ca { .. }) => &[],
    };
    for &map in maps {
        let Some((source, client)) = components.cluster.watch(root_configmaps::watches(map))?
        else {
            break;
        };
        let controller = root_configmaps::run(
            map,
            source,
            client,
            components.ca.clone(),
            (components.leadership.clone(), istiod.clone()),
            Arc::clone(&components.state.index),
            components.drain.clone(),
        );
        task::spawn(map.name, controller);
    }
    Ok(())
}

/// Deploys the proxies of Gateways. They connect to the Service that `deployed` names.
pub(super) fn start_gateways(
    components: &Components,
    istiod: IstiodDetector,
    deployed: &Installation,
) -> anyhow::Result<()> {
    let Components {
        config,
        cluster,
        state,
        leadership,
        drain,
        ..
    } = components;
    let namespace = &config.installation.namespace;
    let Some((source, client)) = cluster.watch(gateways::watch_specs(namespace))? else {
        return Ok(());
    };

    let mut reconciler = Reconciler::new(WaypointSettings {
        pods: config.waypoint_pods.clone(),
        cluster_id: config.mesh.cluster_id.clone(),
        cluster_domain: config.mesh.cluster_domain.clone(),
        trust_domain: config.mesh.trust_domain.to_string(),
        control_plane: format!("{}:15012", deployed.hosts()[0]),
        revisions: config.revisions.clone(),
        root_namespace: namespace.clone(),
        linkerd: config.installation.linkerd.is_some(),
    });
    if config.ingress {
        reconciler = reconciler.with_ingress();
    }
    if config.multi_cluster {
        reconciler = reconciler.with_east_west();
    }

    let index = (
        Arc::clone(&state.index),
        Arc::clone(&state.gateways_changed),
    );
    let writers = (leadership.clone(), istiod, Arc::clone(&state.status_queue));
    task::spawn(
        "gateway deployments",
        gateways::run(source, client, reconciler, writers, index, drain.clone()),
    );
    Ok(())
}
