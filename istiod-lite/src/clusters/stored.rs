// SPDX-License-Identifier: Apache-2.0
//! Connects the index with the storage of inputs: restores them at startup, and keeps the stored copies current.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use admin_api::istiod::clusters::SyncStatus;
use cluster::ObjectKey;
use model::index::remote::Update;
use model::index::{Changes, Index};
use model::input::istio::request_authentication::{FetchedJwks, JwksSource};
use ops::shutdown::DrainSignal;

use super::SharedState;
use crate::controllers::leader::Leadership;
use crate::controllers::references::Wanted;
use crate::inputs::storage::{Document, InputValue, Location, Storage, Values};
use crate::inputs::{Input, InputKind, StoredInput, UnknownInputs};

/// How long a replica that stops may take for its last write.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// What an earlier control plane has stored.
#[derive(Debug, Default)]
pub(crate) struct Restored(BTreeMap<Input, StoredInput>);

impl Restored {
    /// The remote clusters that have stored exports.
    pub(crate) fn clusters(&self) -> BTreeSet<String> {
        let inputs = self.0.keys();
        let clusters = inputs.filter(|input| input.kind == InputKind::RemoteCluster);
        clusters.map(|input| input.name.clone()).collect()
    }

    pub(super) fn inputs(&self) -> impl Iterator<Item = &StoredInput> {
        self.0.values()
    }

    pub(super) fn apply_remotes(&self, index: &mut Index, unknown: &UnknownInputs) -> Changes {
        let mut changes = Changes::default();
        let inputs = self.inputs();
        for stored in inputs.filter(|stored| stored.input.kind == InputKind::RemoteCluster) {
            match Update::from_stored(&stored.value) {
                Ok(update) => {
                    unknown.restore(stored);
                    changes = changes.merge(index.apply_remote(&stored.input.name, update));
                }
                Err(error) => {
                    tracing::warn!(input = %stored.input, %error, "stored exports are invalid, continuing without them");
                }
            }
        }
        changes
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
}

impl InputWriter {
    /// Reads what is stored. Waits for an API server.
    pub(crate) async fn open(
        location: Location,
        config: &crate::config::Config,
    ) -> (Self, Restored) {
        let storage = |document| Storage::new(location.clone(), document, config.stored_max_age);
        let is_polled = matches!(location, Location::ApiServer(..));
        let mut writer = Self {
            keys: storage(Document::Keys),
            remotes: config.multi_cluster.then(|| storage(Document::Remotes)),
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
                track_remotes(&state);
                track_mesh_config(&state);
                is_leader = leadership.is_held();
                if is_leader {
                    self.write(&state, Storage::is_due).await;
                } else {
                    self.follow(&state).await;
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
        if let Some(remotes) = self.remotes.as_mut().filter(|remotes| is_due(remotes))
            && (state.remotes_changed.swap(false, Ordering::Relaxed) || remotes.is_outdated())
        {
            let values = remote_values(&state.index.read());
            remotes.store(values, &state.unknown_inputs).await;
        }
    }

    /// Takes the leader's module digests, so that all replicas serve the same modules.
    async fn follow(&mut self, state: &SharedState) {
        self.keys.yield_to_leader();
        self.remotes.iter_mut().for_each(Storage::yield_to_leader);
        if !state.modules.is_empty() {
            state.modules.adopt(self.keys.load().await.iter());
        }
    }

    fn key_values(&self, state: &SharedState) -> Values {
        let mut values = Values::new();
        let mut add = |owner: String, input, value: InputValue| {
            values.entry(owner).or_default().insert(input, value);
        };
        let owner = |namespace: &str| format!("namespace {namespace}");
        for (namespace, input, pin) in state.modules.pins() {
            add(owner(&namespace), input, pin.into());
        }

        let index = state.index.read();
        if let Some(text) = index.mesh_config_text() {
            let input = Input::mesh_config();
            add(input.to_string(), input, text.as_bytes().to_vec().into());
        }
        for (namespace, source, jwks) in index.fetched_jwks() {
            let value = InputValue {
                bytes: jwks.keys.as_bytes().to_vec(),
                read_at: Some(jwks.read_at),
            };
            add(owner(namespace), Input::of_jwks(source), value);
        }
        if let Some(ca_namespace) = &self.polled_in {
            for (namespace, object) in Wanted::from_index(&index, ca_namespace).by_namespace() {
                if let Some(pem) = index.authorities_of(object) {
                    let value = pem.as_bytes().to_vec().into();
                    add(owner(namespace), Input::of_object(object), value);
                }
            }
        }
        values
    }
}

fn remote_values(index: &Index) -> Values {
    let exports = index.stored_exports().map(|(cluster, exports)| {
        let input = Input::new(InputKind::RemoteCluster, cluster);
        (input.to_string(), [(input, exports.into())].into())
    });
    exports.collect()
}

fn track_mesh_config(state: &SharedState) {
    match state.index.read().mesh_config_error() {
        Some(error) => state.unknown_inputs.fail(Input::mesh_config(), &error),
        None => state.unknown_inputs.clear(&Input::mesh_config()),
    }
}

/// Lists the remote clusters whose exports are in use although they are not being read.
fn track_remotes(state: &SharedState) {
    let Some(remotes) = &state.remotes else {
        return;
    };
    let (index, unknown) = (state.index.read(), &state.unknown_inputs);
    unknown.retain(InputKind::RemoteCluster, |cluster| {
        index.has_remote(cluster)
    });

    for status in remotes.statuses() {
        let input = Input::new(InputKind::RemoteCluster, &status.id);
        if status.sync_status == SyncStatus::Synced {
            unknown.clear(&input);
        } else if index.has_remote(&status.id) {
            let error = status.last_error.or(status.refused);
            unknown.fail(
                input,
                &error.unwrap_or_else(|| "it is not read yet".to_owned()),
            );
        }
    }
}
