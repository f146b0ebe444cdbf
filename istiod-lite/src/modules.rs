// SPDX-License-Identifier: Apache-2.0
//! Fetches the Wasm modules of plugins, pins their digests, and keeps them for the proxies.
//!
//! ```text
//!  index: Plugin resources ─► catalog (pure) ─┬─► as they are, for proxies that fetch for themselves
//!                              ▲    │         └─► with a digest and without credentials, for the others
//!                              └ fetch
//! ```
//!
//! So the replicas of a proxy run the same module, and can start while the registry is down. A `file://` URL names a
//! file of the proxy, and is never read here.

mod catalog;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_client::{Connector, Proxies};
use model::output::xds::ResourceChange;
use ops::shutdown::DrainSignal;
use parking_lot::Mutex;
use rustls::RootCertStore;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wasm_fetch::{FetchError, Fetcher, Module};

use self::catalog::{Catalog, Fetch};
use crate::config::ModulesConfig;
use crate::held_bytes::HeldBytes;
use crate::inputs::{Input, StoredInput, UnknownInputs};
use crate::xds::cache::XdsCache;

const FETCHES: &str = "culvert_wasm_module_fetches_total";
const HELD_BYTES: &str = "culvert_wasm_module_bytes";

/// How often a request is sent within one fetch.
const ATTEMPTS: u32 = 3;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The modules of all plugins.
#[derive(Debug)]
pub(crate) struct Modules {
    /// Held while its changes are published, so that they reach the cache in order.
    catalog: Mutex<Catalog>,
    cache: Arc<XdsCache>,
    /// Signals that a fetch may be due.
    changed: Notify,
}

/// How modules are fetched.
#[derive(Clone)]
pub(crate) struct FetchSettings {
    pub(crate) config: ModulesConfig,
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) proxies: Proxies,
    pub(crate) guard: fn(std::net::IpAddr) -> Option<String>,
}

impl Modules {
    pub(crate) fn new(
        cache: Arc<XdsCache>,
        unknown: Arc<UnknownInputs>,
        budget: usize,
        held: Arc<HeldBytes>,
    ) -> Self {
        Self {
            catalog: Mutex::new(Catalog::new(budget, held, unknown)),
            cache,
            changed: Notify::new(),
        }
    }

    /// Publishes the index's changes, and what follows from them for the proxies that get served modules.
    /// `stored` has the digests of an earlier control plane.
    pub(crate) fn publish<'a>(
        &self,
        mut changes: Vec<ResourceChange>,
        stored: impl Iterator<Item = &'a StoredInput>,
    ) {
        let mut catalog = self.catalog.lock();
        catalog.apply(&mut changes, Instant::now());
        catalog.adopt(stored, Instant::now());

        let served = catalog.take_changes();
        if !served.is_empty() {
            self.changed.notify_one();
        }
        self.cache.publish_with_served(changes, served);
    }

    /// Replaces the digests that differ from those that the leader has stored.
    pub(crate) fn adopt<'a>(&self, stored: impl Iterator<Item = &'a StoredInput>) {
        self.publish(Vec::new(), stored);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.catalog.lock().is_empty()
    }

    /// Each pinned digest in its stored form, with its namespace.
    pub(crate) fn pins(&self) -> Vec<(String, Input, Vec<u8>)> {
        self.catalog.lock().pins()
    }

    /// The module of a plugin, or why this replica does not have it.
    pub(crate) fn module(&self, plugin: &str, content_sha256: &str) -> Result<Bytes, String> {
        self.catalog.lock().module(plugin, content_sha256)
    }

    /// Fetches the modules that are missing. Only while `is_leader` may a module replace a pinned one that is gone.
    pub(crate) async fn run(
        self: Arc<Self>,
        settings: FetchSettings,
        is_leader: impl Fn() -> bool,
        drain: DrainSignal,
    ) {
        let mut running = JoinSet::new();
        loop {
            let (due, next) = {
                let mut catalog = self.catalog.lock();
                metrics::gauge!(HELD_BYTES).set(catalog.held_bytes() as f64);
                (catalog.take_due(Instant::now()), catalog.next_deadline())
            };
            for fetch in due {
                let (settings, may_replace) = (settings.clone(), is_leader());
                running.spawn(async move {
                    let result = settings.fetch(&fetch, may_replace).await;
                    (fetch, result)
                });
            }

            tokio::select! {
                () = self.changed.notified() => {}
                () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now)), if next.is_some() => {}
                Some(joined) = running.join_next() => {
                    // A panic ends this task, and with it the process.
                    let (fetch, result) = joined.expect("a fetch does not panic");
                    let label = if result.is_ok() { "fetched" } else { "failed" };
                    metrics::counter!(FETCHES, "result" => label).increment(1);

                    let mut catalog = self.catalog.lock();
                    catalog.record(&fetch, result, Instant::now());
                    self.cache.publish_with_served(Vec::new(), catalog.take_changes());
                }
                () = drain.requested() => return,
            }
        }
    }
}

impl FetchSettings {
    /// Returns the module with the digest of its bytes.
    async fn fetch(
        &self,
        fetch: &Fetch,
        may_replace: bool,
    ) -> Result<(Module, String), FetchError> {
        let fetcher = Fetcher::new(wasm_fetch::Config {
            connector: Connector {
                guard: Box::new(self.guard),
                roots: Some(Arc::clone(&self.roots)),
                proxies: self.proxies.clone(),
                insecure_hosts: self.config.insecure_registries.clone(),
                lookups: Some(Arc::clone(&fetch.lookups)),
                ..Connector::direct(REQUEST_TIMEOUT)
            },
            attempts: ATTEMPTS,
            deadline: self.config.fetch_timeout,
            max_module_bytes: fetch.limit,
            max_cache_bytes: 0,
        });

        let module = match &fetch.pinned {
            None => fetcher.fetch(&fetch.source).await?,
            Some(digest) => match fetcher.fetch(&fetch.source.pinned_to(digest)).await {
                Err(error) if error.is_gone() && may_replace => {
                    // Nothing is fetched again once it is held, so a damaged download must not replace the digest.
                    let other = fetcher.fetch(&fetch.source).await?;
                    Some(other).filter(Module::is_complete).ok_or(error)?
                }
                result => result?,
            },
        };
        let digest = module.content_sha256().await?;
        Ok((module, digest))
    }
}
