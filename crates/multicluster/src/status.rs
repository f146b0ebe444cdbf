// SPDX-License-Identifier: Apache-2.0
//! The state of the remote clusters, as the admin API and the metrics show it.

use std::collections::BTreeMap;
use std::fmt;

use cluster::{Connection, Problem, Severity};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::secrets::Link;

/// The first three are Istio's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SyncStatus {
    Synced,
    /// The cluster has not been read in full yet.
    #[default]
    Syncing,
    /// The same, for longer than start-up waits.
    Timeout,
    /// The cluster was synced and can no longer be read. Its last endpoints stay in use.
    Disconnected,
    /// The Secret has no valid kubeconfig for the cluster.
    Refused,
}

impl fmt::Display for SyncStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Synced => "synced",
            Self::Syncing => "syncing",
            Self::Timeout => "timeout",
            Self::Disconnected => "disconnected",
            Self::Refused => "refused",
        })
    }
}

/// An entry of `/debug/clusterz`. The first three fields are Istio's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterStatus {
    pub id: String,
    /// As `namespace/name`. Empty for the control plane's own cluster.
    pub secret_name: String,
    pub sync_status: SyncStatus,
    pub server: String,
    pub network: String,
    pub gateways: Vec<GatewayStatus>,
    /// The services that the cluster shares.
    pub services: usize,
    /// The endpoints of those services.
    pub endpoints: usize,
    /// Why the Secret's last valid kubeconfig does not work. If the cluster is synced, an earlier one still does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// Why the Secret's current value is not used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// Problems with the cluster's objects.
    pub problems: Vec<String>,
    /// Of the own cluster only: whether remote Secrets are read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub multi_cluster: Option<bool>,
    /// Of the own cluster only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trust_domain: Option<String>,
}

/// An address of an east-west gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayStatus {
    pub network: String,
    pub address: String,
    pub port: u16,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    /// None until the Secrets are listed.
    pub(crate) links: Option<Vec<Link>>,
    /// Why the Secrets cannot be read.
    pub(crate) secrets_error: Option<String>,
    pub(crate) readers: BTreeMap<String, ReaderState>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ReaderState {
    pub(crate) sync: SyncStatus,
    pub(crate) error: Option<String>,
    pub(crate) problems: Vec<String>,
}

/// A view of the remote clusters' state. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Clusters(pub(crate) watch::Receiver<State>);

impl Clusters {
    /// One entry per key of a remote Secret, by name. What a cluster exports is in the index, and is left empty.
    pub fn statuses(&self) -> Vec<ClusterStatus> {
        let state = self.0.borrow();
        let status = |link: &Link| {
            let reader = link
                .kubeconfig
                .as_ref()
                .and(state.readers.get(&link.cluster));
            let reader = reader.cloned().unwrap_or(ReaderState {
                sync: SyncStatus::Refused,
                ..ReaderState::default()
            });
            ClusterStatus {
                id: link.cluster.clone(),
                secret_name: link.secret.clone(),
                sync_status: reader.sync,
                server: link
                    .kubeconfig
                    .as_ref()
                    .map(|config| config.server())
                    .unwrap_or_default(),
                last_error: reader.error,
                refused: link.refused.clone(),
                problems: reader.problems,
                ..ClusterStatus::default()
            }
        };
        let mut statuses: Vec<_> = state.links.iter().flatten().map(status).collect();
        statuses.sort_by(|a, b| a.id.cmp(&b.id));
        statuses
    }

    /// The connection to a cluster's API server. None for a directory.
    pub fn connection(&self, cluster: &str) -> Option<Connection> {
        let state = self.0.borrow();
        let mut named = state
            .links
            .iter()
            .flatten()
            .filter(|link| link.cluster == cluster);
        named.find_map(|link| link.kubeconfig.as_ref()?.connection())
    }

    /// Why the Secrets cannot be read, if so.
    pub fn secrets_error(&self) -> Option<String> {
        self.0.borrow().secrets_error.clone()
    }

    /// The refused Secrets, and the clusters that cannot be read.
    pub fn problems(&self) -> Vec<Problem> {
        let mut reasons = Vec::from_iter(self.secrets_error());
        for status in self.statuses() {
            let about = format!(
                "remote cluster {} (Secret {})",
                status.id, status.secret_name
            );
            reasons.extend(status.refused.map(|reason| match status.sync_status {
                SyncStatus::Refused => reason,
                _ => format!("{reason} (the last valid kubeconfig stays in use)"),
            }));
            let error = status.last_error.map(|error| format!(": {error}"));
            let effect = match (status.sync_status, &error) {
                (SyncStatus::Disconnected, _) => "is disconnected, and keeps its last endpoints",
                (SyncStatus::Synced, Some(_)) => "is still read with its previous kubeconfig",
                (SyncStatus::Timeout, _) | (_, Some(_)) => "is not synced",
                (_, None) => continue,
            };
            reasons.push(format!("{about} {effect}{}", error.unwrap_or_default()));
        }
        let problems = reasons
            .into_iter()
            .map(|reason| Problem::new(Severity::Error, "", reason));
        cluster::kinds::problem::sort_and_truncate(problems.collect())
    }

    /// Waits until the Secrets are listed, and each cluster is synced or has timed out.
    pub async fn settled(&mut self) {
        let is_settled = |state: &State| {
            state.links.is_some()
                && state
                    .readers
                    .values()
                    .all(|reader| reader.sync != SyncStatus::Syncing)
        };
        // An error means that the readers have stopped.
        _ = self.0.wait_for(is_settled).await;
    }
}
