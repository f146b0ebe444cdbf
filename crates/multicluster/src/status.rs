// SPDX-License-Identifier: Apache-2.0
//! The state of the remote clusters, as the admin API and the metrics show it.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::istiod::clusters::{ClusterStatus, SyncStatus};
use cluster::{Connection, Diagnostic, Severity};
use tokio::sync::watch;

use crate::secrets::Link;

#[derive(Debug, Default)]
pub(crate) struct State {
    /// None until the Secrets are listed.
    pub(crate) links: Option<Vec<Link>>,
    /// Why the Secrets cannot be read.
    pub(crate) secrets_error: Option<String>,
    pub(crate) readers: BTreeMap<String, ReaderState>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ReaderState {
    pub(crate) sync: SyncStatus,
    pub(crate) error: Option<String>,
    pub(crate) problems: Vec<String>,
}

impl Default for ReaderState {
    fn default() -> Self {
        Self {
            sync: SyncStatus::Syncing,
            error: None,
            problems: Vec::new(),
        }
    }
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

    /// The clusters that a Secret names, even with a refused kubeconfig. None while the Secrets cannot be listed.
    pub fn linked(&self) -> Option<BTreeSet<String>> {
        let state = self.0.borrow();
        let names = state
            .links
            .as_ref()?
            .iter()
            .map(|link| link.cluster.clone());
        state.secrets_error.is_none().then(|| names.collect())
    }

    /// Why the Secrets cannot be read, if so.
    pub fn secrets_error(&self) -> Option<String> {
        self.0.borrow().secrets_error.clone()
    }

    /// The refused Secrets, and the clusters that cannot be read.
    pub fn problems(&self) -> Vec<Diagnostic> {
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
            .map(|reason| Diagnostic::new(Severity::Error, "", reason));
        cluster::kinds::diagnostic::sort_and_truncate(problems.collect())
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
