// SPDX-License-Identifier: Apache-2.0
//! Remote clusters in the control plane: applies their changes to the index, and reports their state.

use std::sync::atomic::Ordering;

use admin_api::istiod::clusters::{ClusterStatus, GatewayStatus, SyncStatus};
use cluster::{Diagnostic, Severity};
use model::index::remote::{Summary, Update};
use model::index::{Changes, Index};
use multicluster::{Clusters, RemoteChange, RemoteClusters};

use super::SharedState;
use crate::config::Config;
use crate::inputs::{Input, InputKind, StoredInput};
use crate::xds::cache::UnknownClusters;

/// What the settings say about the control plane's own cluster.
#[derive(Debug)]
pub struct OwnCluster {
    id: String,
    trust_domain: String,
    remote_trust_domains: spiffe::RemoteTrustDomains,
    namespace: String,
    network: Option<String>,
}

impl OwnCluster {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            id: config.mesh.cluster_id.clone(),
            trust_domain: config.mesh.trust_domain.to_string(),
            remote_trust_domains: config.installation.remote_trust_domains.clone(),
            namespace: config.installation.namespace.clone(),
            network: config.network.clone(),
        }
    }

    /// ztunnels take their network from a setting, and control planes from a label. If the two differ, ztunnels know
    /// none of their cluster's pods.
    fn check_network(&self, index: &Index) -> Option<String> {
        let (expected, labelled) = (self.network.as_ref()?, index.local_summary().network);
        let (namespace, label) = (&self.namespace, "topology.istio.io/network");
        (*expected != labelled).then(|| {
            format!("Namespace {namespace}: label {label}: is {labelled:?}, but the mesh is installed with NETWORK={expected}")
        })
    }
}

/// Waits for a change, and returns it with the queued ones. Never completes without remote clusters. Cancel safe.
pub(super) async fn next(remotes: &mut Option<RemoteClusters>) -> Vec<RemoteChange> {
    if let Some(remotes) = remotes
        && let Some(first) = remotes.next().await
    {
        return [first].into_iter().chain(remotes.queued()).collect();
    }
    std::future::pending().await
}

pub(super) fn apply(state: &SharedState, remote_changes: Vec<RemoteChange>) -> Changes {
    let apply = |change| match change {
        RemoteChange::Updated(cluster, update) => {
            let mut index = state.index.write();
            let input = Input::new(InputKind::RemoteCluster, &cluster);
            state.unknown_inputs.clear(&input);
            index.apply_remote(&cluster, *update)
        }
        RemoteChange::Removed(cluster) => {
            // Only the list of Secrets confirms a removal.
            if state.remotes.as_ref().and_then(Clusters::linked).is_some() {
                let input = Input::new(InputKind::RemoteCluster, &cluster);
                state.dropped_inputs.write().insert(&input);
            }
            state.index.write().remove_remote(&cluster)
        }
    };
    let changes = remote_changes
        .into_iter()
        .map(apply)
        .fold(Changes::default(), Changes::merge);
    state.remotes_version.fetch_add(1, Ordering::Relaxed);
    changes
}

/// Takes another replica's exports of a cluster that may be linked, if this one has older ones or none.
pub(super) fn adopt(state: &SharedState, stored: &StoredInput) -> Option<Changes> {
    if stored.input.kind != InputKind::RemoteCluster {
        return None;
    }
    let cluster = &stored.input.name;
    let remotes = state.remotes.as_ref()?;
    // A reader sends only changes to what it has sent before.
    if is_synced(&remotes.statuses(), cluster) {
        return None;
    }
    let was_unlinked = state
        .dropped_inputs
        .read()
        .was_dropped_since(&stored.input, stored.read_at);
    let may_be_linked = remotes
        .linked()
        .map_or(!was_unlinked, |linked| linked.contains(cluster));
    // Its Secret may have been deleted while no replica ran.
    if !may_be_linked && !was_unlinked {
        state.dropped_inputs.write().insert(&stored.input);
    }

    let is_newer =
        !state.index.read().has_remote(cluster) || state.unknown_inputs.is_older_than(stored);
    if !is_newer || !may_be_linked {
        return None;
    }

    let update = Update::from_stored(cluster, &stored.value).inspect_err(|error| {
        tracing::warn!(input = %stored.input, %error, "stored exports are invalid, continuing without them");
    });
    let update = update.ok()?;
    let mut index = state.index.write();
    state.unknown_inputs.restore(stored);
    state.remotes_version.fetch_add(1, Ordering::Relaxed);
    Some(index.apply_remote(cluster, update))
}

/// Removes the exports of the clusters that no Secret names or, while the Secrets are unknown, that another replica has
/// seen unlinked. `None` if there are none.
pub(super) fn remove_unlinked(state: &SharedState) -> Option<Changes> {
    let linked = state.remotes.as_ref()?.linked();
    let index = state.index.read();
    let unlinked = index.remotes().filter(|cluster| match &linked {
        Some(linked) => !linked.contains(*cluster),
        None => state.has_dropped_value(&Input::new(InputKind::RemoteCluster, cluster)),
    });
    let removals: Vec<_> = unlinked
        .inspect(|cluster| tracing::info!(cluster, "remote cluster removed"))
        .map(|cluster| RemoteChange::Removed(cluster.to_owned()))
        .collect();
    drop(index);
    (!removals.is_empty()).then(|| apply(state, removals))
}

/// The clusters that are not being read. Their exports here may be older than what the proxies have.
pub(super) fn unknown_clusters(state: &SharedState) -> UnknownClusters {
    let Some(remotes) = &state.remotes else {
        return UnknownClusters::default();
    };
    if remotes.linked().is_none() {
        return UnknownClusters::AllExcept(state.own_cluster.id.clone());
    }

    let statuses = remotes.statuses();
    let index = state.index.read();
    let unknown = statuses.iter().filter(|status| {
        let is_read = is_synced(&statuses, &status.id) && index.has_remote(&status.id);
        !is_read && status.id != state.own_cluster.id
    });
    UnknownClusters::Named(unknown.map(|status| status.id.clone()).collect())
}

/// Lists the remote clusters whose exports are in use although they are not being read.
pub(super) fn track_unknown(state: &SharedState) {
    let Some(remotes) = &state.remotes else {
        return;
    };
    let (index, unknown) = (state.index.read(), &state.unknown_inputs);
    unknown.retain(InputKind::RemoteCluster, |cluster| {
        index.has_remote(cluster)
    });

    let statuses = remotes.statuses();
    for status in &statuses {
        let input = Input::new(InputKind::RemoteCluster, &status.id);
        if is_synced(&statuses, &status.id) {
            unknown.clear(&input);
        } else if index.has_remote(&status.id) {
            let error = status.last_error.as_deref().or(status.refused.as_deref());
            unknown.fail(input, &error.unwrap_or("it is not read yet"));
        }
    }
}

/// A second Secret that names a cluster has a status of its own, which is a refusal.
fn is_synced(statuses: &[ClusterStatus], cluster: &str) -> bool {
    statuses
        .iter()
        .any(|status| status.id == cluster && status.sync_status == SyncStatus::Synced)
}

/// The entries of `/debug/clusterz`: the own cluster, then the remote ones by name.
pub(crate) fn statuses(state: &SharedState) -> Vec<ClusterStatus> {
    let (own, remotes) = (&state.own_cluster, state.remotes.as_ref());
    let mut others = remotes
        .map(|remotes| remotes.statuses())
        .unwrap_or_default();
    let mut first = ClusterStatus {
        id: own.id.clone(),
        sync_status: SyncStatus::Synced,
        last_error: remotes.and_then(|remotes| remotes.secrets_error()),
        multi_cluster: Some(remotes.is_some()),
        trust_domain: Some(own.trust_domain.clone()),
        ..ClusterStatus::default()
    };
    let index = state.index.read();
    first.problems.extend(own.check_network(&index));
    add_summary(&mut first, index.local_summary());
    for status in others
        .iter_mut()
        .filter(|status| status.sync_status != SyncStatus::Refused)
    {
        status.trust_domain = own
            .remote_trust_domains
            .of(&status.id)
            .map(ToString::to_string);
        if let Some(summary) = index.remote_summary(&status.id) {
            add_summary(status, summary);
        }
    }
    [first].into_iter().chain(others).collect()
}

fn add_summary(status: &mut ClusterStatus, summary: Summary) {
    let gateways = summary.gateways.into_iter().map(|gateway| GatewayStatus {
        network: gateway.network,
        address: gateway.address,
        port: gateway.port,
    });
    status.gateways = gateways.collect();
    status.network = summary.network;
    (status.services, status.endpoints) = (summary.services, summary.endpoints);
    status.problems.extend(summary.problems);
}

/// Refused Secrets, clusters that cannot be read, and a network label that contradicts the settings.
pub(crate) fn problems(state: &SharedState) -> Vec<Diagnostic> {
    let network = state.own_cluster.check_network(&state.index.read());
    let network = network.map(|reason| Diagnostic::new(Severity::Error, "", reason));
    let remotes = state.remotes.iter().flat_map(|remotes| remotes.problems());
    network.into_iter().chain(remotes).collect()
}
