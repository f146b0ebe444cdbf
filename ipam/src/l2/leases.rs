// SPDX-License-Identifier: Apache-2.0
//! The elections in which this node takes part, and garbage collection of their Leases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cluster::lease::{Election, Leadership, LeaseSpec, LeaseTimes};
use serde_json::json;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;

use super::plan::LEASE_PREFIX;
use crate::api::{Api, Key, LEASES, MANAGER};

/// The interval of garbage collection, in lease durations.
const COLLECTION_INTERVAL: u32 = 4;

pub(super) struct Elections {
    api: Api,
    /// Without a name.
    spec: LeaseSpec,
    running: BTreeMap<String, Candidacy>,
    /// Elections that may still be releasing their Lease.
    ending: BTreeMap<String, JoinHandle<()>>,
    changed: Arc<Notify>,
}

struct Candidacy {
    leadership: Leadership,
    /// Dropping it ends the election.
    _stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Elections {
    pub(super) fn new(api: &Api, namespace: &str, node_name: &str, times: LeaseTimes) -> Self {
        Self {
            api: api.clone(),
            spec: LeaseSpec {
                namespace: namespace.to_owned(),
                name: String::new(),
                identity: node_name.to_owned(),
                manager: MANAGER,
                times,
            },
            running: BTreeMap::new(),
            ending: BTreeMap::new(),
            changed: Arc::default(),
        }
    }

    /// Completes after a Lease was acquired or lost. Cancel-safe.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Leaves all other elections, and releases their Leases.
    pub(super) fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.ending.retain(|_, task| !task.is_finished());
        let left = self.running.extract_if(.., |name, _| !keep(name));
        self.ending
            .extend(left.map(|(name, candidacy)| (name, candidacy.task)));
    }

    /// Takes part in the election for a Lease, unless this node already does.
    pub(super) fn join(&mut self, name: &str) -> &Leadership {
        let candidacy = self.running.entry(name.to_owned()).or_insert_with(|| {
            let spec = LeaseSpec {
                name: name.to_owned(),
                ..self.spec.clone()
            };
            let (election, leadership) = Election::new(self.api.client().clone(), spec);
            let (stop, stopped) = oneshot::channel();
            let previous = self.ending.remove(name);
            let changes = notify_changes(leadership.clone(), self.changed.clone());
            let task = ops::task::spawn("L2 election", async move {
                // Otherwise it could release the Lease after this election has renewed it.
                if let Some(previous) = previous {
                    _ = previous.await;
                }
                tokio::select! {
                    () = election.run(async { _ = stopped.await }, |_| {}) => {}
                    () = changes => {}
                }
            });
            Candidacy {
                leadership,
                _stop: stop,
                task,
            }
        });
        &candidacy.leadership
    }
}

async fn notify_changes(leadership: Leadership, changed: Arc<Notify>) {
    loop {
        leadership.acquired().await;
        changed.notify_one();
        leadership.lost().await;
        changed.notify_one();
    }
}

/// Deletes the Leases that no Service needs and that no node has renewed for a whole interval.
pub(super) async fn collect(
    api: Api,
    namespace: String,
    times: LeaseTimes,
    in_use: watch::Receiver<Option<BTreeSet<String>>>,
) {
    let mut unused = BTreeSet::new();
    loop {
        tokio::time::sleep(times.duration.saturating_mul(COLLECTION_INTERVAL)).await;
        let earlier = std::mem::take(&mut unused);
        let leases = api.list(&LEASES, &namespace).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to list Leases");
            Vec::new()
        });
        for lease in leases {
            let field = |name| {
                lease["metadata"][name]
                    .as_str()
                    .unwrap_or_default()
                    .to_owned()
            };
            let (name, version) = (field("name"), field("resourceVersion"));
            let is_in_use = in_use
                .borrow()
                .as_ref()
                .is_none_or(|names| names.contains(&name));
            if is_in_use || !name.starts_with(LEASE_PREFIX) {
                continue;
            }
            let (key, precondition) = (
                Key::new(&namespace, &name),
                json!({"resourceVersion": version}),
            );
            let seen = (name, version);
            if earlier.contains(&seen)
                && let Err(error) = api.delete(&LEASES, &key, &precondition).await
            {
                tracing::warn!(lease = %key, %error, "failed to delete an unused Lease");
            }
            unused.insert(seen);
        }
    }
}
