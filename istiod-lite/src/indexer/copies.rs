// SPDX-License-Identifier: Apache-2.0
//! Keeps the proxies' sealed copies of the inputs current, and takes the newer values from those that they return.
//!
//! So a replica never serves a proxy from less than the previous replica knew, whatever the stored copy says.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use aws_lc_rs::aead::LessSafeKey;
use ca::SharedSecret;
use ops::shutdown::DrainSignal;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use super::{SharedState, remote, values};
use crate::certificates::MeshCa;
use crate::config::{Config, SourceConfig};
use crate::inputs::exchange::Returned;
use crate::inputs::sealed::{self, SealContext, SealedCopies};
use crate::inputs::storage::{Document, Validity, Values};
use crate::inputs::{Input, InputKind, StoredInput};
use crate::xds::cache::UnknownClusters;

/// How long a replica that starts with unknown inputs waits for a proxy with copies: their longest backoff.
const RECONNECT_WAIT: Duration = Duration::from_secs(15);
/// Values can also change without a publication.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MIN_PAUSE: Duration = Duration::from_millis(20);
/// The index is locked while values are taken from it, so more of them are taken less often.
const KEY_BYTES_PER_SECOND: f64 = (16 << 20) as f64;
const EXPORT_BYTES_PER_SECOND: f64 = (256 << 10) as f64;

pub(crate) struct CopyKeeper {
    state: SharedState,
    ca: MeshCa,
    /// Names this control plane, because other revisions and clusters may have the same CA.
    key_purpose: String,
    validity: Validity,
    /// The namespace of the CA's Secrets, if referenced objects are polled.
    polled_in: Option<String>,
    keys: SealedCopies,
    exports: SealedCopies,
    /// When all copies were last renewed, and with which secret.
    renewed_at: Instant,
    secret: SharedSecret,
    next_keys: Instant,
    /// When the last update began. The values that it saw were current then.
    keys_read_at: SystemTime,
    next_exports: Instant,
    /// Of the exports that are sealed, unless some are held back.
    exports_version: Option<u64>,
}

impl CopyKeeper {
    pub(crate) fn new(state: SharedState, ca: MeshCa, validity: Validity, config: &Config) -> Self {
        let namespace = &config.installation.namespace;
        let name = config.installation.name("input-copies");
        let is_polled = matches!(config.source, SourceConfig::Kubernetes(_));
        let now = Instant::now();
        let [secret, _] = ca.shared_secrets();
        Self {
            state,
            key_purpose: format!("{}/{namespace}/{name}", config.mesh.cluster_id),
            validity,
            polled_in: is_polled.then(|| namespace.clone()),
            keys: SealedCopies::new(Document::Keys),
            exports: SealedCopies::new(Document::Remotes),
            renewed_at: now,
            secret,
            ca,
            next_keys: now,
            keys_read_at: SystemTime::now(),
            next_exports: now,
            exports_version: None,
        }
    }

    pub(crate) async fn run(self, returned: mpsc::Receiver<Returned>, drain: DrainSignal) {
        tokio::select! {
            _ = Box::pin(self.keep_current(returned)) => {}
            () = drain.requested() => {}
        }
    }

    /// Ends when the indexer has stopped.
    async fn keep_current(mut self, mut returned: mpsc::Receiver<Returned>) -> Option<()> {
        let mut published = self.state.xds_cache.watch();
        published
            .wait_for(|generation| *generation > 0)
            .await
            .ok()?;
        published.mark_changed();

        let mut wait_until = Instant::now() + RECONNECT_WAIT;
        let mut next_check = Instant::now();
        loop {
            let next_keys = self.next_keys;
            let changed = async {
                sleep_until(next_keys).await;
                _ = tokio::time::timeout_at(next_check, published.changed()).await;
            };
            tokio::select! {
                () = changed => {
                    next_check = Instant::now() + CHECK_INTERVAL;
                    if Instant::now() >= wait_until || !self.has_unknown_inputs() {
                        wait_until = Instant::now();
                        self = self.publish(BTreeSet::new()).await?;
                    }
                }
                Some(Returned { copies, done }) = returned.recv() => {
                    let (ids, values) = self.open(copies).await?;
                    if !ids.is_empty() {
                        let adopted = self.state.offers.offer(values).await?;
                        wait_until = Instant::now();
                        self = self.publish(adopted).await?;
                        self.state.copies.set_opened(ids);
                    }
                    _ = done.send(());
                }
            }
        }
    }

    fn has_unknown_inputs(&self) -> bool {
        self.state
            .unknown_inputs
            .any(|kind| kind != InputKind::WasmModule)
            || remote::unknown_clusters(&self.state) != UnknownClusters::default()
    }

    fn key(&self, secret: &SharedSecret) -> LessSafeKey {
        LessSafeKey::new(secret.derive_key(&self.key_purpose))
    }

    /// The ids of the copies that are new and authentic, and their valid values.
    async fn open(&self, copies: Vec<Vec<u8>>) -> Option<(Vec<u64>, Vec<StoredInput>)> {
        let with_id = |copy: Vec<u8>| Some((sealed::id_of(&copy)?, copy));
        let mut copies: BTreeMap<_, _> = copies.into_iter().filter_map(with_id).collect();
        copies.retain(|id, _| self.state.copies.is_new(*id));

        let keys = self.ca.shared_secrets().map(|secret| self.key(&secret));
        let validity = self.validity;
        let opening = spawn_blocking(move || {
            let mut ids = Vec::new();
            // Only the newest value of each input is held, however many old copies a client has collected.
            let mut newest = BTreeMap::<Input, StoredInput>::new();
            for (id, copy) in copies {
                let Some(values) = keys.iter().find_map(|key| sealed::open(key, copy.clone()))
                else {
                    tracing::debug!(
                        id,
                        "a proxy's copy of inputs is not sealed with this CA's key"
                    );
                    continue;
                };
                ids.push(id);
                for value in values {
                    let is_newest = newest
                        .get(&value.input)
                        .is_none_or(|other| other.read_at < value.read_at);
                    if is_newest && validity.allows(&value) {
                        newest.insert(value.input.clone(), value);
                    }
                }
            }
            (ids, newest.into_values().collect())
        });
        joined(opening).await
    }

    /// Seals what has changed, off the runtime's threads, and passes the copies to the streams.
    async fn publish(mut self, adopted: BTreeSet<Input>) -> Option<Self> {
        let sealing = spawn_blocking(move || {
            self.seal(&adopted);
            let copies = self.keys.responses().chain(self.exports.responses());
            self.state.copies.publish(Arc::new(copies.collect()));
            self
        });
        joined(sealing).await
    }

    fn seal(&mut self, adopted: &BTreeSet<Input>) {
        let now = Instant::now();
        // A replica that starts during a rotation has only the new key.
        let [secret, _] = self.ca.shared_secrets();
        let interval = self.validity.refresh_interval().max(CHECK_INTERVAL);
        if now >= self.renewed_at + interval || secret != self.secret {
            self.renewed_at = now;
            self.secret = secret;
            self.keys.expire();
            self.exports.expire();
            self.exports_version = None;
        }
        let context = SealContext {
            key: &self.key(&self.secret),
            unknown: &self.state.unknown_inputs,
            adopted,
            now,
        };

        // The defaults, too, replace a mesh configuration that is stored.
        let keys_read_at = SystemTime::now();
        let mut keys = values::keys(&self.state, self.polled_in.as_deref());
        let defaults = || [(Input::mesh_config(), Vec::new().into())].into();
        keys.entry(Input::mesh_config().to_string())
            .or_insert_with(defaults);
        let dropped = self.state.dropped_inputs.read().values();
        keys.extend((!dropped.is_empty()).then(|| ("dropped inputs".to_owned(), dropped)));
        self.next_keys = now + pause(&keys, KEY_BYTES_PER_SECOND);
        let unsealed = self.keys.update(keys, &context);

        // An outdated copy could bring back a revoked key or certificate. The next update tells the proxies not to trust it.
        let mut dropped = self.state.dropped_inputs.write();
        for input in &unsealed.superseded {
            dropped.refuse_until(input, self.keys_read_at);
        }
        drop(dropped);
        self.keys_read_at = keys_read_at;

        let version = self.state.remotes_version.load(Ordering::Relaxed);
        let is_due = now >= self.next_exports && self.exports_version != Some(version);
        if is_due
            || adopted
                .iter()
                .any(|input| input.kind == InputKind::RemoteCluster)
        {
            let exports = values::remotes(&self.state);
            self.next_exports = now + pause(&exports, EXPORT_BYTES_PER_SECOND);
            let unsealed = self.exports.update(exports, &context);
            self.exports_version = (!unsealed.is_delayed).then_some(version);
        }
    }
}

fn pause(values: &Values, bytes_per_second: f64) -> Duration {
    let values = values.values().flat_map(BTreeMap::values);
    let bytes: usize = values.map(|value| value.bytes.len()).sum();
    MIN_PAUSE.max(Duration::from_secs_f64(bytes as f64 / bytes_per_second))
}

/// `None` if the runtime shuts down. A panic ends the process.
async fn joined<T>(task: JoinHandle<T>) -> Option<T> {
    match task.await {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        result => result.ok(),
    }
}
