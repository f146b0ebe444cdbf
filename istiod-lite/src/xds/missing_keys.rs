// SPDX-License-Identifier: Apache-2.0
//! The key pairs that gateway pods lack, over the streams of all replicas. A rollout does not wait for those.

use std::collections::{BTreeMap, BTreeSet};

use model::index::MissingKeys;
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct MissingKeyStates {
    /// By the UID of the pod.
    pods: Mutex<BTreeMap<String, PodReport>>,
    peers: Mutex<MissingKeys>,
    changed: Notify,
}

#[derive(Debug, PartialEq)]
struct PodReport {
    stream: u64,
    secrets: BTreeSet<String>,
}

impl MissingKeyStates {
    /// Replaces the report of a pod, unless a later stream has made it.
    pub(super) fn set(&self, stream: u64, pod: String, secrets: BTreeSet<String>) {
        let mut pods = self.pods.lock();
        let report = PodReport { stream, secrets };
        let is_change = match pods.get(&pod) {
            Some(known) => known.stream <= stream && *known != report,
            None => !report.secrets.is_empty(),
        };
        if is_change {
            pods.insert(pod, report);
            self.changed.notify_one();
        }
    }

    pub(super) fn close(&self, stream: u64) {
        let mut pods = self.pods.lock();
        if pods
            .extract_if(.., |_, report| report.stream == stream)
            .count()
            > 0
        {
            self.changed.notify_one();
        }
    }

    /// Replaces the reports of the other replicas.
    pub(crate) fn set_peers(&self, missing: MissingKeys) {
        let mut peers = self.peers.lock();
        if *peers != missing {
            *peers = missing;
            self.changed.notify_one();
        }
    }

    /// The reports of this replica's streams.
    pub(crate) fn local(&self) -> MissingKeys {
        let pods = self.pods.lock();
        let lacking = pods.iter().filter(|(_, report)| !report.secrets.is_empty());
        lacking
            .map(|(pod, report)| (pod.clone(), report.secrets.clone()))
            .collect()
    }

    /// Waits for a change, and returns the reports of all replicas. Cancel safe; for one caller only.
    pub(crate) async fn changed(&self) -> MissingKeys {
        self.changed.notified().await;
        let mut all = self.peers.lock().clone();
        all.extend(self.local());
        all
    }
}
