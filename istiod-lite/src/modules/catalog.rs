// SPDX-License-Identifier: Apache-2.0
//! Which modules the plugins need, their pinned digests and bytes, and when to fetch each. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use http_client::url::redact;
use model::NamespacedName;
use model::output::xds::{Content, ResourceChange, ResourceKey, ResourceType};
use prost::Message as _;
use proto::waypoint as wire;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use wasm_fetch::{FetchError, Module, Source};

use crate::held_bytes::{HeldBytes, Holder, NO_ROOM};
use crate::inputs::{Input, InputKind, StoredInput, UnknownInputs};

/// Namespaces share no limit on fetches in progress, so a silent registry delays only its own namespace.
const FETCHES_PER_NAMESPACE: usize = 2;
const LOOKUPS_PER_NAMESPACE: usize = 4;
/// The delay before a failed fetch is repeated. It doubles each time.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// A download that is unpacked and then refused has cost CPU time. It delays all retries of its namespace by this multiple
/// of its duration, so that their cost does not grow with the number of plugins.
const PAUSE_PER_COST: u32 = 20;

#[derive(Debug)]
pub(super) struct Catalog {
    /// The bytes of modules that one namespace may have.
    budget: usize,
    held: Arc<HeldBytes>,
    unknown: Arc<UnknownInputs>,
    /// By resource name.
    plugins: BTreeMap<Arc<str>, Plugin>,
    entries: BTreeMap<Key, Entry>,
    /// The fetches in progress. One can outlast its entry.
    fetching: BTreeSet<Key>,
    /// The DNS permits of each namespace that has a fetch or a lookup in progress.
    lookups: BTreeMap<String, Weak<Semaphore>>,
    /// The resources of the served form that are out of date.
    changed: BTreeSet<(Arc<str>, NamespacedName)>,
}

#[derive(Debug, Default)]
struct Plugin {
    /// The encoded message, to recognize the copies for other proxies.
    body: Bytes,
    message: wire::Plugin,
    /// `None` for a file.
    key: Option<Key>,
    proxies: BTreeSet<NamespacedName>,
}

/// Identifies a module. Plugins with the same key share one fetch and one digest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    namespace: String,
    /// The redacted URL, and a hash of all that decides which module that gives.
    name: String,
}

#[derive(Debug)]
struct Entry {
    plugins: BTreeSet<Arc<str>>,
    /// The digests, without an error.
    pin: Option<wire::ServedModule>,
    /// The pinned module. After a restart, there is a pin before there are bytes.
    bytes: Option<Bytes>,
    /// Why the last fetch failed.
    error: Option<String>,
    due: Instant,
    retry_delay: Duration,
}

/// A fetch to run. Its result must be recorded.
pub(super) struct Fetch {
    key: Key,
    started_at: Instant,
    pub(super) source: Source,
    /// The digest of the source, if a module is pinned.
    pub(super) pinned: Option<String>,
    /// What is left of the namespace's budget.
    pub(super) limit: usize,
    pub(super) lookups: Arc<Semaphore>,
}

impl Key {
    fn of(message: &wire::Plugin) -> Option<Self> {
        if message.url.starts_with("file://") {
            return None;
        }

        // The credentials are left out, because a digest outlives their rotation and is stored.
        let mut identity = wire::Plugin {
            credentials: None,
            credentials_error: String::new(),
            credentials_unknown: false,
            ..message.clone()
        };
        if !Source::of(message).pulls_again() {
            identity = wire::Plugin {
                // A plugin gets no private image through the pull Secret of another.
                name: match has_pull_secret(message) {
                    true => format!("{}/{}", message.kind, message.name),
                    false => String::new(),
                },
                url: identity.url,
                sha256: identity.sha256,
                ..wire::Plugin::default()
            };
        }
        identity.namespace.clone_from(&message.namespace);

        // It is short, so that it does not confirm a guess of a secret in the configuration.
        let hash = wasm_fetch::sha256(&identity.encode_to_vec());
        Some(Self {
            namespace: message.namespace.clone(),
            name: format!(
                "{} in {} ({})",
                redact(&message.url),
                message.namespace,
                &hash[..8]
            ),
        })
    }

    fn input(&self) -> Input {
        Input::new(InputKind::WasmModule, &self.name)
    }
}

fn has_pull_secret(message: &wire::Plugin) -> bool {
    message.credentials.is_some() || !may_fetch(message)
}

fn may_fetch(message: &wire::Plugin) -> bool {
    message.credentials_error.is_empty() && !message.credentials_unknown
}

impl Entry {
    fn new(now: Instant) -> Self {
        Self {
            plugins: BTreeSet::new(),
            pin: None,
            bytes: None,
            error: None,
            due: now,
            retry_delay: FIRST_RETRY_DELAY,
        }
    }

    fn retry_now(&mut self, now: Instant) {
        self.due = now;
        self.retry_delay = FIRST_RETRY_DELAY;
    }
}

impl Catalog {
    pub(super) fn new(budget: usize, held: Arc<HeldBytes>, unknown: Arc<UnknownInputs>) -> Self {
        Self {
            budget,
            held,
            unknown,
            plugins: BTreeMap::new(),
            entries: BTreeMap::new(),
            fetching: BTreeSet::new(),
            lookups: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Follows the changes of Plugin resources. One whose pull Secret is not read yet becomes unknown, so that a proxy
    /// that fetches for itself keeps its credentials.
    pub(super) fn apply(&mut self, changes: &mut [ResourceChange], now: Instant) {
        let mut released = Vec::new();
        for ResourceChange { key, content } in changes {
            let Some(proxy) = key
                .waypoint
                .clone()
                .filter(|_| key.kind == ResourceType::Plugin)
            else {
                continue;
            };
            self.changed.insert((key.name.clone(), proxy.clone()));

            let plugin = self.plugins.entry(key.name.clone()).or_default();
            let Content::Present(body) = content else {
                plugin.proxies.remove(&proxy);
                released.push((key.name.clone(), plugin.key.clone()));
                continue;
            };
            plugin.proxies.insert(proxy);

            if plugin.body != *body {
                plugin.body = body.clone();
                plugin.message = wire::Plugin::decode(&**body).unwrap_or_default();
                let previous = mem::replace(&mut plugin.key, Key::of(&plugin.message));
                released.push((key.name.clone(), previous));
                if let Some(module) = plugin.key.clone() {
                    let entry = self
                        .entries
                        .entry(module)
                        .or_insert_with(|| Entry::new(now));
                    entry.plugins.insert(key.name.clone());
                    entry.retry_now(now);
                }
            }
            if plugin.message.credentials_unknown {
                *content = Content::Unknown;
            }
        }

        // Only now, so that a plugin that moves to another proxy keeps its module.
        if !released.is_empty() {
            for (name, key) in released {
                self.release(&name, key);
            }
            self.charge();
        }
    }

    /// Drops a plugin that no proxy has, and a module that it no longer uses.
    fn release(&mut self, name: &str, key: Option<Key>) {
        if self
            .plugins
            .get(name)
            .is_some_and(|plugin| plugin.proxies.is_empty())
        {
            self.plugins.remove(name);
        }
        let current = self
            .plugins
            .get(name)
            .and_then(|plugin| plugin.key.as_ref());
        if let Some(key) = key.filter(|key| current != Some(key))
            && let Some(entry) = self.entries.get_mut(&key)
        {
            entry.plugins.remove(name);
            if entry.plugins.is_empty() {
                self.entries.remove(&key);
                self.unknown.clear(&key.input());
            }
        }
    }

    /// Takes the stored digests of the modules that are needed.
    pub(super) fn adopt<'a>(
        &mut self,
        stored: impl Iterator<Item = &'a StoredInput>,
        now: Instant,
    ) {
        let stored = stored.filter(|stored| stored.input.kind == InputKind::WasmModule);
        let stored: BTreeMap<_, _> = stored.map(|stored| (&stored.input.name, stored)).collect();
        if stored.is_empty() {
            return;
        }

        let mut adopted = Vec::new();
        for (key, entry) in &mut self.entries {
            if let Some(stored) = stored.get(&key.name)
                && let Ok(pin) = wire::ServedModule::decode(&*stored.value)
                && entry.pin.as_ref() != Some(&pin)
            {
                entry.pin = Some(pin);
                entry.bytes = None;
                entry.retry_now(now);
                self.unknown.restore(stored);
                adopted.push(key.clone());
            }
        }
        adopted.iter().for_each(|key| self.mark_changed(key));
        self.charge();
    }

    pub(super) fn pins(&self) -> Vec<(String, Input, Vec<u8>)> {
        let pins = self.entries.iter().filter_map(|(key, entry)| {
            let pin = entry.pin.as_ref()?.encode_to_vec();
            Some((key.namespace.clone(), key.input(), pin))
        });
        pins.collect()
    }

    /// The changes of the resources for proxies that get served modules.
    pub(super) fn take_changes(&mut self) -> Vec<ResourceChange> {
        let changes = mem::take(&mut self.changed)
            .into_iter()
            .map(|(name, proxy)| {
                let plugin = self.plugins.get(&name);
                let content = match plugin.filter(|plugin| plugin.proxies.contains(&proxy)) {
                    Some(plugin) => Content::Present(self.served(plugin).encode_to_vec().into()),
                    None => Content::Absent,
                };
                let key = ResourceKey::new(ResourceType::Plugin, Some(proxy), name);
                ResourceChange { key, content }
            });
        changes.collect()
    }

    fn served(&self, plugin: &Plugin) -> wire::Plugin {
        let mut message = wire::Plugin {
            credentials: None,
            credentials_unknown: false,
            ..plugin.message.clone()
        };
        if let Some(entry) = plugin.key.as_ref().and_then(|key| self.entries.get(key)) {
            message.url = redact(&message.url);
            let pin = entry
                .pin
                .clone()
                .filter(|_| message.credentials_error.is_empty());
            message.served = Some(pin.unwrap_or_else(|| wire::ServedModule {
                error: entry.error.clone().unwrap_or_default(),
                ..wire::ServedModule::default()
            }));
        }
        message
    }

    pub(super) fn module(&self, plugin: &str, content_sha256: &str) -> Result<Bytes, String> {
        let plugin = self.plugins.get(plugin);
        let plugin = plugin.filter(|plugin| plugin.message.credentials_error.is_empty());
        let entry = plugin.and_then(|plugin| self.entries.get(plugin.key.as_ref()?));
        let is_pinned = |entry: &&Entry| {
            let pin = entry.pin.as_ref();
            pin.is_some_and(|pin| pin.content_sha256 == content_sha256)
        };
        let Some(entry) = entry.filter(is_pinned) else {
            return Err("this replica of the control plane has another version".to_owned());
        };

        entry.bytes.clone().ok_or_else(|| {
            let error = entry.error.clone();
            error.unwrap_or_else(|| "the control plane has not fetched it yet".to_owned())
        })
    }

    pub(super) fn held_bytes(&self) -> usize {
        let modules = self
            .entries
            .values()
            .filter_map(|entry| entry.bytes.as_ref());
        modules.map(Bytes::len).sum()
    }

    fn charge(&self) {
        self.held.set(Holder::Modules, self.held_bytes());
    }

    fn held_by(&self, namespace: &str) -> usize {
        let own = self
            .entries
            .iter()
            .filter(|(key, _)| key.namespace == namespace);
        let held = own.filter_map(|(_, entry)| entry.bytes.as_ref());
        held.map(Bytes::len).sum()
    }

    /// How large another module of a namespace may be, and why a larger one is refused.
    fn room(&self, namespace: &str) -> (usize, String) {
        let held = self.held_by(namespace);
        let (own, in_total) = (self.budget.saturating_sub(held), self.held.room(held));
        if in_total < own {
            return (in_total, NO_ROOM.to_owned());
        }
        let reason = format!(
            "the modules of namespace {namespace} have more than {} bytes (the control plane's WASM_MAX_NAMESPACE_MODULE_BYTES)",
            self.budget
        );
        (own, reason)
    }

    /// The missing modules that a fetch could start for, each with a plugin that can fetch it.
    fn startable(&self) -> impl Iterator<Item = (&Key, &Entry, &wire::Plugin)> {
        self.entries.iter().filter_map(|(key, entry)| {
            let running = self
                .fetching
                .iter()
                .filter(|other| other.namespace == key.namespace);
            if entry.bytes.is_some()
                || self.fetching.contains(key)
                || running.count() >= FETCHES_PER_NAMESPACE
            {
                return None;
            }
            let mut messages = entry.plugins.iter().map(|name| &self.plugins[name].message);
            Some((key, entry, messages.find(|message| may_fetch(message))?))
        })
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.startable().map(|(_, entry, _)| entry.due).min()
    }

    /// Starts the fetches that are due, the one that has waited longest first.
    pub(super) fn take_due(&mut self, now: Instant) -> Vec<Fetch> {
        let mut fetches = Vec::new();
        loop {
            let due = self.startable().filter(|(_, entry, _)| entry.due <= now);
            let Some((key, entry, message)) = due.min_by_key(|(_, entry, _)| entry.due) else {
                return fetches;
            };
            let key = key.clone();
            let source = Source::of(message);
            let pinned = entry.pin.as_ref().map(|pin| pin.source_sha256.clone());

            self.fetching.insert(key.clone());
            fetches.push(Fetch {
                limit: self.room(&key.namespace).0,
                lookups: self.lookups_of(&key.namespace),
                key,
                started_at: now,
                source,
                pinned,
            });
        }
    }

    fn lookups_of(&mut self, namespace: &str) -> Arc<Semaphore> {
        self.lookups.retain(|_, permits| permits.strong_count() > 0);
        let permits = self.lookups.get(namespace).and_then(Weak::upgrade);
        let permits = permits.unwrap_or_else(|| Arc::new(Semaphore::new(LOOKUPS_PER_NAMESPACE)));
        self.lookups
            .insert(namespace.to_owned(), Arc::downgrade(&permits));
        permits
    }

    /// Records the result of a fetch: the module with the digest of its bytes.
    pub(super) fn record(
        &mut self,
        fetch: &Fetch,
        result: Result<(Module, String), FetchError>,
        now: Instant,
    ) {
        let key = &fetch.key;
        self.fetching.remove(key);
        let (remaining, over_budget) = self.room(&key.namespace);

        // The leader's digest may have arrived meanwhile.
        let is_current = |entry: &&mut Entry| {
            entry.pin.as_ref().map(|pin| &pin.source_sha256) == fetch.pinned.as_ref()
        };
        let Some(entry) = self.entries.get_mut(key).filter(is_current) else {
            return;
        };

        let was_unpacked = result
            .as_ref()
            .map_or_else(FetchError::is_in_content, |_| true);
        let before = (entry.pin.clone(), entry.error.clone());
        match result {
            Ok((module, content_sha256)) if module.bytes.len() <= remaining => {
                tracing::info!(
                    module = key.name,
                    sha256 = module.sha256,
                    "Wasm module fetched"
                );
                entry.pin = Some(wire::ServedModule {
                    content_sha256,
                    source_sha256: module.sha256,
                    error: String::new(),
                });
                entry.bytes = Some(module.bytes);
                entry.error = None;
                self.unknown.clear(&key.input());
            }
            result => {
                let error = match result {
                    Ok(_) | Err(FetchError::TooLarge(_)) => over_budget,
                    Err(error) => error.to_string(),
                };
                if entry.error.as_ref() != Some(&error) {
                    tracing::warn!(module = key.name, error, "failed to fetch a Wasm module");
                }
                if entry.pin.is_some() {
                    self.unknown.fail(key.input(), &error);
                }
                entry.error = Some(error);
                entry.due = now + entry.retry_delay;
                entry.retry_delay = MAX_RETRY_DELAY.min(entry.retry_delay * 2);
            }
        }

        let is_wasted = was_unpacked && entry.error.is_some();
        // Proxies are sent the error only while there is no digest.
        if entry.pin != before.0 || (entry.pin.is_none() && entry.error != before.1) {
            self.mark_changed(key);
        }
        self.charge();
        if is_wasted {
            let cost = now.saturating_duration_since(fetch.started_at);
            self.delay_retries(key, MAX_RETRY_DELAY.min(cost * PAUSE_PER_COST), now);
        }
    }

    /// Keeps the order of the namespace's retries and puts `key` last, so that each gets its turn.
    fn delay_retries(&mut self, key: &Key, pause: Duration, now: Instant) {
        let others = self.entries.iter_mut().filter(|(other, entry)| {
            other.namespace == key.namespace && *other != key && entry.error.is_some()
        });
        let mut failed = Vec::from_iter(others.map(|(_, entry)| entry));
        let first = failed.iter().map(|entry| entry.due).min();
        let shift = first.map_or(Duration::ZERO, |first| {
            (now + pause).saturating_duration_since(first)
        });
        failed.iter_mut().for_each(|entry| entry.due += shift);

        let last = failed.iter().map(|entry| entry.due).max().unwrap_or(now);
        if let Some(entry) = self.entries.get_mut(key) {
            entry.due = entry.due.max(last + pause);
        }
    }

    fn mark_changed(&mut self, key: &Key) {
        for name in &self.entries[key].plugins {
            let proxies = self.plugins[name].proxies.iter();
            self.changed
                .extend(proxies.map(|proxy| (name.clone(), proxy.clone())));
        }
    }
}

#[cfg(test)]
mod tests;
