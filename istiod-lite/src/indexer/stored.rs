// SPDX-License-Identifier: Apache-2.0
//! Connects the index with the storage of inputs: restores them at startup, and keeps the stored copies current.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::ObjectKey;
use model::input::istio::request_authentication::{FetchedJwks, JwksSource};
use ops::shutdown::DrainSignal;

use super::{SharedState, host_ages, remote, values};
use crate::controllers::leader::Leadership;
use crate::inputs::storage::{Document, Location, Storage, Validity, Values};
use crate::inputs::{Input, InputKind, StoredInput, UnknownInputs};
use crate::xds::cache::UnknownClusters;

/// How long a replica that stops may take for its last write.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// What an earlier control plane has stored.
#[derive(Debug, Default)]
pub(crate) struct Restored(BTreeMap<Input, StoredInput>);

impl Restored {
    pub(super) fn inputs(&self) -> impl Iterator<Item = &StoredInput> {
        self.0.values()
    }

    /// The last valid text of the mesh configuration.
    pub(crate) fn mesh_config(&self, unknown: &UnknownInputs) -> Option<String> {
        self.text(&Input::mesh_config(), unknown)
    }

    pub(super) fn jwks(&self, source: &JwksSource, unknown: &UnknownInputs) -> Option<FetchedJwks> {
        let input = Input::of_jwks(source);
        Some(FetchedJwks {
            keys: self.text(&input, unknown)?,
            read_at: self.0.get(&input)?.read_at,
        })
    }

    pub(super) fn authorities(
        &self,
        object: &ObjectKey,
        unknown: &UnknownInputs,
    ) -> Option<String> {
        self.text(&Input::of_object(object), unknown)
    }

    fn text(&self, input: &Input, unknown: &UnknownInputs) -> Option<String> {
        let stored = self.0.get(input)?;
        let text = String::from_utf8(stored.value.clone()).ok()?;
        unknown.restore(stored);
        Some(text)
    }
}

/// Keeps the documents current.
pub(crate) struct InputWriter {
    keys: Storage,
    /// `None` while multi-cluster support is off.
    remotes: Option<Storage>,
    /// The namespace of the CA's Secrets, if referenced objects are polled.
    polled_in: Option<String>,
    /// Of the exports that were stored last.
    remotes_version: u64,
}

impl InputWriter {
    /// Reads what is stored. Waits for an API server.
    pub(crate) async fn open(
        location: Location,
        validity: Validity,
        config: &crate::config::Config,
    ) -> (Self, Restored) {
        let storage = |document| Storage::new(location.clone(), document, validity);
        let is_polled = matches!(location, Location::ApiServer(..));
        let mut writer = Self {
            keys: storage(Document::Keys),
            remotes: config.multi_cluster.then(|| storage(Document::Remotes)),
            remotes_version: 0,
            polled_in: is_polled.then(|| config.installation.namespace.clone()),
        };

        let mut inputs = writer.keys.load().await;
        if let Some(remotes) = &mut writer.remotes {
            inputs.extend(remotes.load().await);
        }
        let inputs = inputs.into_iter();
        let restored = inputs.map(|stored| (stored.input.clone(), stored));
        (writer, Restored(restored.collect()))
    }

    /// Writes after the initial sync, while this replica is the leader, and once more at the drain.
    pub(crate) async fn run(
        mut self,
        state: SharedState,
        leadership: Leadership,
        interval: Duration,
        drain: DrainSignal,
    ) {
        let mut published = state.xds_cache.watch();
        tokio::select! {
            _ = published.wait_for(|generation| *generation > 0) => {}
            () = drain.requested() => return,
        }

        let mut is_leader = false;
        let rounds = async {
            loop {
                remote::track_unknown(&state);
                let stored = self.adopt_stored(&state).await;
                is_leader = leadership.is_held();
                if is_leader {
                    self.write(&state, Storage::is_due).await;
                } else {
                    self.follow(&state, &stored).await;
                }

                let storages = [&self.keys].into_iter().chain(&self.remotes);
                let problems = storages.flat_map(Storage::problems).cloned();
                *state.storage_problems.write() = problems.collect();
                tokio::time::sleep(interval).await;
            }
        };
        tokio::select! {
            () = rounds => {}
            () = drain.requested() => {}
        }

        // The Lease is released at the drain too.
        if is_leader {
            _ = tokio::time::timeout(FLUSH_TIMEOUT, self.write(&state, |_| true)).await;
        }
    }

    async fn write(&mut self, state: &SharedState, is_due: fn(&Storage) -> bool) {
        if is_due(&self.keys) {
            let values = self.key_values(state);
            self.keys.store(values, &state.unknown_inputs).await;
        }

        // Encoding the exports of large clusters takes a while, so that waits for a change.
        let version = state.remotes_version.load(Ordering::Relaxed);
        if let Some(remotes) = self.remotes.as_mut().filter(|remotes| is_due(remotes))
            && (version != self.remotes_version || remotes.is_outdated())
        {
            remotes
                .store(values::remotes(state), &state.unknown_inputs)
                .await;
            self.remotes_version = version;
        }
    }

    /// Takes what other replicas have read later, and returns the stored keys. A document is read only if it can differ
    /// from what this replica reads itself.
    async fn adopt_stored(&mut self, state: &SharedState) -> Vec<StoredInput> {
        let unknown = &state.unknown_inputs;
        if let Some(remotes) = &mut self.remotes
            && remote::unknown_clusters(state) != UnknownClusters::default()
        {
            state.offers.offer(remotes.load().await).await;
        }

        let has_jwks = state.index.read().fetched_jwks().next().is_some();
        if !has_jwks
            && state.modules.is_empty()
            && !unknown.any(|kind| kind != InputKind::RemoteCluster)
        {
            return Vec::new();
        }
        let stored = self.keys.load().await;
        state.offers.offer(stored.clone()).await;
        stored
    }

    /// Takes the leader's module digests, so that all replicas serve the same modules. Writes only if it has seen a
    /// JWKS change that the leader has not, because each replica fetches at its own times.
    async fn follow(&mut self, state: &SharedState, stored: &[StoredInput]) {
        state.modules.adopt(stored.iter());
        if self.keys.is_due() && has_newer_jwks(state, stored) {
            let values = self.key_values(state);
            self.keys.store(values, &state.unknown_inputs).await;
        }
        self.keys.yield_to_leader();
        self.remotes.iter_mut().for_each(Storage::yield_to_leader);
    }

    fn key_values(&self, state: &SharedState) -> Values {
        let mut values = values::keys(state, self.polled_in.as_deref());
        for (namespace, input, pin) in state.modules.pins() {
            let owner = values.entry(values::namespace_owner(&namespace));
            owner.or_default().insert(input, pin.into());
        }
        for (input, hosts) in host_ages::encode(&state.index.read()) {
            let owner = values.entry(values::namespace_owner(&input.name));
            owner.or_default().insert(input, hosts.into());
        }
        values
    }
}

fn has_newer_jwks(state: &SharedState, stored: &[StoredInput]) -> bool {
    let stored: BTreeMap<_, _> = stored.iter().map(|entry| (&entry.input, entry)).collect();
    state.index.read().fetched_jwks().any(|(_, source, own)| {
        let entry = stored.get(&Input::of_jwks(source));
        entry.is_some_and(|entry| entry.read_at < own.read_at && entry.value != own.keys.as_bytes())
    })
}
