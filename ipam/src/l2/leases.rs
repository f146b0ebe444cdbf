// SPDX-License-Identifier: Apache-2.0
//! The watch of the Services' Leases, the elections in which this node takes part, and garbage collection.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cluster::k8s_openapi::api::coordination::v1::Lease;
use cluster::lease::{LeaseRecord, LeaseSpec, LeaseTimes};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::JoinHandle;

use super::claim::Tenure;
use super::election::Election;
use super::plan::LEASE_PREFIX;
use crate::api::{Api, Key, LEASES, MANAGER, WatchSpec};

/// The interval of garbage collection, in lease durations.
const COLLECTION_INTERVAL: u32 = 4;

/// The last seen state of each Lease that exists or has an election. Clones share it.
#[derive(Clone, Default)]
pub(super) struct WatchedLeases(Arc<Mutex<BTreeMap<String, watch::Sender<Option<LeaseRecord>>>>>);

impl WatchedLeases {
    /// Watches all Leases of the namespace, because Cilium's have no label to select by. Never returns.
    pub(super) async fn follow(self, api: Api, namespace: String) {
        let mut store = api.watch::<Lease>(WatchSpec::all(&LEASES).in_namespace(namespace));
        loop {
            let mut keys = store.changed().await;
            let mut leases = self.0.lock();
            keys.retain(|key| key.name.starts_with(LEASE_PREFIX));
            for key in keys {
                let record = store.get(&key).map(LeaseRecord::from);
                leases
                    .entry(key.name)
                    .or_default()
                    .send_if_modified(|known| {
                        let is_new = *known != record;
                        *known = record;
                        is_new
                    });
            }
        }
    }

    fn subscribe(&self, name: &str) -> watch::Receiver<Option<LeaseRecord>> {
        self.0
            .lock()
            .entry(name.to_owned())
            .or_default()
            .subscribe()
    }

    /// Forgets the deleted Leases that have no election, and returns the name and version of each that exists.
    fn sweep(&self) -> Vec<(String, String)> {
        let mut leases = self.0.lock();
        leases.retain(|_, lease| lease.borrow().is_some() || !lease.is_closed());
        let versions = leases.iter().filter_map(|(name, lease)| {
            Some((name.clone(), lease.borrow().as_ref()?.version.clone()))
        });
        versions.collect()
    }
}

pub(super) struct Elections {
    api: Api,
    /// Without a name.
    spec: LeaseSpec,
    watched: WatchedLeases,
    running: BTreeMap<String, Candidacy>,
    /// Elections that may still be releasing their Lease.
    ending: BTreeMap<String, JoinHandle<()>>,
    changed: Arc<Notify>,
}

struct Candidacy {
    tenure: watch::Receiver<Tenure>,
    /// Dropping it ends the election.
    _stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Elections {
    pub(super) fn new(
        api: &Api,
        namespace: &str,
        node_name: &str,
        times: LeaseTimes,
        watched: WatchedLeases,
    ) -> Self {
        Self {
            api: api.clone(),
            spec: LeaseSpec {
                namespace: namespace.to_owned(),
                name: String::new(),
                identity: node_name.to_owned(),
                manager: MANAGER,
                times,
            },
            watched,
            running: BTreeMap::new(),
            ending: BTreeMap::new(),
            changed: Arc::default(),
        }
    }

    /// Completes after a Lease was acquired, confirmed again or lost. Cancel-safe.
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

    /// Takes part in the election for a Lease, unless this node already does. `initial` applies until it is read.
    pub(super) fn join(&mut self, name: &str, initial: Tenure) -> &watch::Receiver<Tenure> {
        let candidacy = self.running.entry(name.to_owned()).or_insert_with(|| {
            let spec = LeaseSpec {
                name: name.to_owned(),
                ..self.spec.clone()
            };
            let watched = self.watched.subscribe(name);
            // This node could not release it, as when a link went down while the API server was.
            let is_own = watched
                .borrow()
                .as_ref()
                .is_some_and(|lease| lease.holder == spec.identity);
            let (publish, tenure) =
                watch::channel(if is_own { Tenure::Unconfirmed } else { initial });
            let election = Election::new(self.api.client().clone(), spec, watched, publish);
            let (stop, stopped) = oneshot::channel();
            let previous = self.ending.remove(name);
            let changed = Arc::clone(&self.changed);
            let task = ops::task::spawn("L2 election", async move {
                // Otherwise it could release the Lease after this election has renewed it.
                if let Some(previous) = previous {
                    _ = previous.await;
                }
                election
                    .run(async { _ = stopped.await }, || changed.notify_one())
                    .await;
            });
            Candidacy {
                tenure,
                _stop: stop,
                task,
            }
        });
        &candidacy.tenure
    }
}

/// Deletes the Leases that no Service needs and that no node has renewed for a whole interval.
pub(super) async fn collect(
    api: Api,
    namespace: String,
    times: LeaseTimes,
    watched: WatchedLeases,
    in_use: watch::Receiver<Option<BTreeSet<String>>>,
) {
    let mut unused = BTreeSet::new();
    loop {
        tokio::time::sleep(times.duration.saturating_mul(COLLECTION_INTERVAL)).await;
        let earlier = std::mem::take(&mut unused);
        for seen in watched.sweep() {
            let (name, version) = &seen;
            let is_in_use = in_use
                .borrow()
                .as_ref()
                .is_none_or(|names| names.contains(name));
            if is_in_use {
                continue;
            }

            let key = Key::new(&namespace, name);
            let precondition = json!({"resourceVersion": version});
            if earlier.contains(&seen)
                && let Err(error) = api.delete(&LEASES, &key, &precondition).await
            {
                tracing::warn!(lease = %key, %error, "failed to delete an unused Lease");
            }
            unused.insert(seen);
        }
    }
}
