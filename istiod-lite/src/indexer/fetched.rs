// SPDX-License-Identifier: Apache-2.0
//! The inputs that objects refer to, and that are fetched apart from the watches: JWKS, Secrets and ConfigMaps.
//!
//! Tells the fetchers what the index needs, waits a bounded time for what is new, and applies their results to the index.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::{Client, Kind, ObjectKey};
use model::NamespacedName;
use model::index::{Changes, Unread};
use model::input::istio::request_authentication::{FetchedJwks, JwksSource, JwksSources};
use ops::shutdown::DrainSignal;
use ops::task;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::SharedState;
use super::offers::Offered;
use super::stored::Restored;
use crate::config::Config;
use crate::controllers::jwks::{JwksFetcher, JwksUpdate};
use crate::controllers::{jwks, references};
use crate::inputs::{Input, InputKind};

/// How long startup waits for JWKS, and again for the referenced CA bundles and Secrets, so that proxies are not first
/// sent a configuration without them.
const INITIAL_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a change waits for the objects that it newly references, so that a listener that switches to another
/// certificate is never sent without one.
const REFERENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of a fetch.
pub(super) enum Update {
    Jwks(JwksUpdate),
    References(references::Updates),
}

#[derive(Debug)]
pub(super) struct FetchedInputs {
    state: SharedState,
    jwks_sources: watch::Sender<JwksSources>,
    jwks_rx: mpsc::Receiver<JwksUpdate>,
    /// The objects to poll. Without an API server, it has no receiver.
    referenced: watch::Sender<references::Wanted>,
    references: mpsc::Receiver<references::Updates>,
    /// The control plane's own namespace.
    namespace: String,
    /// Empty after the first publication.
    restored: Restored,
}

impl FetchedInputs {
    /// Spawns the fetchers.
    pub(super) fn start(
        state: &SharedState,
        restored: Restored,
        fetcher: JwksFetcher,
        client: Option<Client>,
        config: &Config,
        drain: &DrainSignal,
    ) -> Self {
        let (jwks_sources, sources_rx) = watch::channel(JwksSources::new());
        // The indexer drains this quickly, and a fetcher can wait.
        let (jwks_tx, jwks_rx) = mpsc::channel(16);
        let outdated = Arc::clone(&state.connections.outdated_jwks);
        let fetch = jwks::run(sources_rx, outdated, jwks_tx, fetcher, drain.clone());
        task::spawn("JWKS fetcher", fetch);

        let (referenced, wanted) = watch::channel(references::Wanted::default());
        let (updates, references) = mpsc::channel(1);
        if let Some(client) = client {
            let settings = references::Settings {
                poll_interval: config.poll_interval,
                watches_secrets: config.watches_secrets,
                held_bytes: Arc::clone(&state.held_bytes),
            };
            let unknown = Arc::clone(&state.unknown_inputs);
            let fetch = references::run(wanted, updates, client, settings, unknown, drain.clone());
            task::spawn("referenced objects", fetch);
        }

        Self {
            state: state.clone(),
            jwks_sources,
            jwks_rx,
            referenced,
            references,
            namespace: config.installation.namespace.clone(),
            restored,
        }
    }

    pub(super) fn restored(&self) -> &Restored {
        &self.restored
    }

    pub(super) fn drop_restored(&mut self) {
        self.restored = Restored::default();
    }

    /// Adds the stored and the first fetched values to the changes of the initial sync.
    pub(super) async fn with_initial(&mut self, changes: Changes) -> Changes {
        let changes = changes.merge(self.initial_jwks().await);
        self.with_references(changes, INITIAL_FETCH_TIMEOUT).await
    }

    /// Takes the offered JWKS that were read later than this replica's, and adds them to `adopted`.
    pub(super) fn adopt_jwks(&self, offered: &Offered, adopted: &mut BTreeSet<Input>) -> Changes {
        let mut index = self.state.index.write();
        let own = index
            .fetched_jwks()
            .map(|(_, source, jwks)| (source.clone(), jwks.read_at));
        let own: BTreeMap<_, _> = own.collect();

        let mut changes = Changes::default();
        for source in self.jwks_sources.borrow().values().flatten() {
            let Some(other) = offered.get(&Input::of_jwks(source)) else {
                continue;
            };
            let is_newer = match own.get(source) {
                Some(read_at) => *read_at < other.read_at,
                None => self.state.dropped_inputs.read().allows(other),
            };
            if is_newer && let Ok(keys) = String::from_utf8(other.value.clone()) {
                let unknown = &self.state.unknown_inputs;
                if !own.contains_key(source) || unknown.is_older_than(other) {
                    unknown.restore(other);
                }
                let read_at = other.read_at;
                changes =
                    changes.merge(index.adopt_jwks(source, Some(FetchedJwks { keys, read_at })));
                adopted.insert(other.input.clone());
            }
        }
        changes
    }

    /// The same for the CA certificates of the objects that cannot be read.
    pub(super) fn adopt_authorities(
        &self,
        offered: &Offered,
        adopted: &mut BTreeSet<Input>,
    ) -> Changes {
        let mut index = self.state.index.write();
        let mut changes = Changes::default();
        let mut unread = Vec::new();
        for object in self.referenced.borrow().objects() {
            let Some(other) = offered.get(&Input::of_object(object)) else {
                continue;
            };
            let is_newer = match index.authorities_of(object) {
                Some(_) => self.state.unknown_inputs.is_older_than(other),
                None => self.state.dropped_inputs.read().allows(other),
            };
            if is_newer && let Ok(pem) = String::from_utf8(other.value.clone()) {
                if object.kind == Kind::ConfigMap {
                    let namespace = object.namespace.as_deref().unwrap_or_default();
                    let name = NamespacedName::new(namespace, &*object.name);
                    changes = changes.merge(index.set_bundle(&name, None));
                }
                let authorities = Some(pem);
                unread.push((object.clone(), Some(Unread::Unknown { authorities })));
                self.state.unknown_inputs.restore(other);
                adopted.insert(other.input.clone());
            }
        }

        // The next successful read replaces them, even if the object has not changed.
        self.referenced.send_if_modified(|wanted| {
            wanted
                .unread
                .extend(unread.iter().map(|(object, _)| object.clone()));
            !unread.is_empty()
        });
        changes.merge(index.set_unread(unread))
    }

    /// Records the offered values that nothing refers to. Their objects may have been deleted while no replica ran.
    pub(super) fn pass_over_unused(&self, offered: &Offered) {
        let mut needed: BTreeSet<_> = self
            .jwks_sources
            .borrow()
            .values()
            .flatten()
            .map(Input::of_jwks)
            .collect();
        needed.extend(
            self.referenced
                .borrow()
                .objects()
                .into_iter()
                .map(Input::of_object),
        );

        for (input, value) in offered {
            let is_fetched = matches!(
                input.kind,
                InputKind::Jwks | InputKind::Secret | InputKind::ConfigMap
            );
            if is_fetched && !needed.contains(input) {
                self.state.dropped_inputs.write().pass_over(value);
            }
        }
    }

    /// Forgets the restored values that another replica had forgotten.
    pub(super) fn forget_dropped(&self) -> Changes {
        let mut index = self.state.index.write();
        let mut changes = Changes::default();
        for source in self.jwks_sources.borrow().values().flatten() {
            let input = Input::of_jwks(source);
            if self.state.has_dropped_value(&input) {
                self.state.unknown_inputs.clear(&input);
                changes = changes.merge(index.adopt_jwks(source, None));
            }
        }

        let referenced = self.referenced.borrow();
        let dropped = referenced
            .unread
            .iter()
            .filter(|object| self.state.has_dropped_value(&Input::of_object(object)))
            .map(|object| (object.clone(), Some(Unread::Unknown { authorities: None })));
        changes.merge(index.set_unread(dropped))
    }

    /// Requests what changed objects newly refer to, and adds what arrives in time.
    pub(super) async fn with_new(&mut self, changes: Changes) -> Changes {
        self.request_jwks();
        self.with_references(changes, REFERENCE_TIMEOUT).await
    }

    /// Waits for the result of a fetch. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Update> {
        tokio::select! {
            Some(update) = self.jwks_rx.recv() => Some(Update::Jwks(update)),
            Some(updates) = self.references.recv() => Some(Update::References(updates)),
            else => None,
        }
    }

    pub(super) async fn apply(&mut self, update: Update) -> Changes {
        match update {
            Update::Jwks((source, keys)) => self.set_jwks(source, keys),
            Update::References(updates) => {
                let changes = self.apply_references(updates);
                self.with_references(changes, REFERENCE_TIMEOUT).await
            }
        }
    }

    /// Updates and returns the set of JWKS to fetch.
    fn request_jwks(&mut self) -> BTreeSet<JwksSource> {
        let sources = self.state.index.write().jwks_sources();
        self.jwks_sources.send_if_modified(|current| {
            let changed = *current != sources;
            if changed {
                let names = sources.values().flatten().map(Input::of_jwks);
                let names: BTreeSet<_> = names.map(|input| input.name).collect();
                let unknown = &self.state.unknown_inputs;
                unknown.retain(InputKind::Jwks, |name| names.contains(name));

                let before = current.values().flatten().map(Input::of_jwks);
                for input in before.filter(|input| !names.contains(&input.name)) {
                    self.state.dropped_inputs.write().insert(&input);
                }
                current.clone_from(&sources);
            }
            changed
        });
        sources.into_values().flatten().collect()
    }

    /// Applies the result of a fetch. After a failure, the keys that were fetched or restored stay in use.
    fn set_jwks(&self, source: JwksSource, keys: Result<String, String>) -> Changes {
        let mut index = self.state.index.write();
        let input = Input::of_jwks(&source);
        match &keys {
            Ok(_) => self.state.unknown_inputs.clear(&input),
            Err(error) => {
                let last = index.fetched_jwks().find(|(_, other, _)| **other == source);
                if let Some((_, _, jwks)) = last {
                    let unknown = &self.state.unknown_inputs;
                    unknown.fail_since(input, jwks.read_at, error);
                }
            }
        }
        index.set_jwks(source, keys.map(FetchedJwks::new))
    }

    /// Restores the stored JWKS, and waits until each fetch has succeeded or failed, for at most
    /// [`INITIAL_FETCH_TIMEOUT`].
    async fn initial_jwks(&mut self) -> Changes {
        let mut missing = self.request_jwks();
        let mut changes = Changes::default();
        for source in &missing {
            if let Some(keys) = self.restored.jwks(source, &self.state.unknown_inputs) {
                let restored = self.state.index.write().set_jwks(source.clone(), Ok(keys));
                changes = changes.merge(restored);
            }
        }

        let deadline = Instant::now() + INITIAL_FETCH_TIMEOUT;
        while !missing.is_empty() {
            match tokio::time::timeout_at(deadline, self.jwks_rx.recv()).await {
                Ok(Some((source, keys))) => {
                    missing.remove(&source);
                    changes = changes.merge(self.set_jwks(source, keys));
                }
                Ok(None) | Err(_) => break,
            }
        }
        changes
    }

    /// Updates the set of objects to poll, waits for the new ones for at most `timeout`, and adds what they change.
    async fn with_references(&mut self, mut changes: Changes, timeout: Duration) -> Changes {
        if self.referenced.is_closed() {
            return changes;
        }
        let deadline = Instant::now() + timeout;
        let mut missing = BTreeSet::new();
        loop {
            // What an object refers to, such as the Secret with a certificate's CA, is known only after its change.
            if let Some(unknown) = self.request_references(&mut missing) {
                changes = changes.merge(unknown);
                continue;
            }
            if missing.is_empty() {
                return changes;
            }

            let updates = tokio::time::timeout_at(deadline, self.references.recv()).await;
            let Ok(Some(updates)) = updates else {
                return changes;
            };
            for object in updates.objects() {
                missing.remove(object);
            }
            changes = changes.merge(self.apply_references(updates));
        }
    }

    fn apply_references(&self, updates: references::Updates) -> Changes {
        let mut index = self.state.index.write();
        self.referenced.send_if_modified(|wanted| {
            for object in updates.objects() {
                if wanted.unread.remove(object) {
                    self.state.unknown_inputs.clear(&Input::of_object(object));
                }
            }
            // The poller has nothing to do for it.
            false
        });
        updates.apply(&mut index)
    }

    /// Updates the set of objects to poll. The new ones are added to `missing`, and are unknown until they are read.
    /// Returns what that changes, or `None` if there is no new one.
    fn request_references(&mut self, missing: &mut BTreeSet<ObjectKey>) -> Option<Changes> {
        let mut index = self.state.index.write();
        let mut wanted = references::Wanted::from_index(&index, &self.namespace);
        let (new, dropped) = {
            let current = self.referenced.borrow();
            wanted.unread.clone_from(&current.unread);
            if *current == wanted {
                return None;
            }
            let (before, after) = (current.objects(), wanted.objects());
            let owned =
                |objects: BTreeSet<&ObjectKey>| Vec::from_iter(objects.into_iter().cloned());
            (owned(&after - &before), owned(&before - &after))
        };

        let mut unread = Vec::new();
        for object in dropped {
            self.state
                .dropped_inputs
                .write()
                .insert(&Input::of_object(&object));
            missing.remove(&object);
            wanted.unread.remove(&object);
            unread.push((object, None));
        }
        for object in new {
            let authorities = self
                .restored
                .authorities(&object, &self.state.unknown_inputs);
            missing.insert(object.clone());
            wanted.unread.insert(object.clone());
            unread.push((object, Some(Unread::Unknown { authorities })));
        }
        self.referenced.send_replace(wanted);
        Some(index.set_unread(unread))
    }
}
