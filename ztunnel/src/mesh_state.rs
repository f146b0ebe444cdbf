// SPDX-License-Identifier: Apache-2.0
//! The shared store of workloads, services and policies, with change notifications.
//!
//! It is updated from xDS or the local config, and gives consistent reads. One watch channel signals every change; the
//! other signals only changes that may revoke the authorization of an open connection.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh::{AddressBatch, Changes, Store, Workload};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;
use tokio::time::timeout;

pub struct MeshState {
    store: RwLock<Store>,
    changed: watch::Sender<u64>,
    authorization: watch::Sender<u64>,
    /// Set after a hot restart, when only local workloads and policies are still needed.
    reduced: AtomicBool,
}

impl MeshState {
    pub fn new(store: Store) -> Self {
        Self {
            store: RwLock::new(store),
            changed: watch::Sender::new(0),
            authorization: watch::Sender::new(0),
            reduced: AtomicBool::new(false),
        }
    }

    pub fn read(&self) -> RwLockReadGuard<'_, Store> {
        self.store.read()
    }

    /// Applies one update under the write lock, and notifies watchers after releasing it.
    pub fn update(&self, apply: impl FnOnce(&mut Store) -> Changes) -> Changes {
        let mut store = self.store.write();
        let changes = apply(&mut store);
        let affects_authorization = changes.policies_changed
            || changes.workloads.iter().any(|uid| {
                store
                    .workload(uid)
                    .is_none_or(|workload| store.is_local(workload))
            });
        drop(store);
        if !changes.is_empty() {
            self.changed.send_modify(|count| *count += 1);
        }
        if affects_authorization {
            self.authorization.send_modify(|count| *count += 1);
        }
        changes
    }

    /// Keeps only the workloads that match `keep`, and stops accepting new workloads and services. That is enough to
    /// enforce policy on open connections.
    pub fn reduce_to(&self, keep: impl Fn(&Workload) -> bool) {
        self.reduced.store(true, Ordering::Relaxed);
        self.store.write().retain_workloads(keep);
    }

    /// After [`Self::reduce_to`], removes all services and unknown workloads from a batch.
    pub fn filter_batch(&self, batch: &mut AddressBatch) {
        if self.reduced.load(Ordering::Relaxed) {
            let store = self.store.read();
            let known = |workload: &Workload| store.workload(&workload.uid).is_some();
            batch.workloads.retain(known);
            batch.services.clear();
        }
    }

    /// Watches all changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Watches changes of policies and of this node's workloads.
    pub fn authorization_changes(&self) -> watch::Receiver<u64> {
        self.authorization.subscribe()
    }

    /// Runs `check` after every change until it returns a value. Returns `None` on timeout.
    pub async fn wait_for<T>(
        &self,
        limit: Duration,
        mut check: impl FnMut(&Store) -> Option<T>,
    ) -> Option<T> {
        if let Some(value) = check(&self.store.read()) {
            return Some(value);
        }
        let mut changes = self.changes();
        let wait = async {
            loop {
                // Subscribed before checking, so a change in between is not missed.
                if let Some(value) = check(&self.store.read()) {
                    return Some(value);
                }
                if changes.changed().await.is_err() {
                    return None;
                }
            }
        };
        timeout(limit, wait).await.ok().flatten()
    }
}
