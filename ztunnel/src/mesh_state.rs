// SPDX-License-Identifier: Apache-2.0
//! The shared store of workloads, services and policies, with change notifications.
//!
//! It is updated from xDS or the local config, and gives consistent reads. One watch channel signals every change; the
//! other signals only changes that may revoke the authorization of an open connection.

use std::sync::atomic::{AtomicBool, Ordering};

use identity::Certificates;
use mesh::{AddressBatch, Changes, Store, Workload};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::watch;

pub(crate) struct MeshState {
    store: RwLock<Store>,
    changed: watch::Sender<u64>,
    authorization: watch::Sender<u64>,
    /// Set after a hot restart, when only local workloads and policies are still needed.
    reduced: AtomicBool,
}

impl MeshState {
    pub(crate) fn new(store: Store) -> Self {
        Self {
            store: RwLock::new(store),
            changed: watch::Sender::new(0),
            authorization: watch::Sender::new(0),
            reduced: AtomicBool::new(false),
        }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, Store> {
        self.store.read()
    }

    /// Applies one update under the write lock, and notifies watchers after releasing it.
    pub(crate) fn update(&self, apply: impl FnOnce(&mut Store) -> Changes) -> Changes {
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
    pub(crate) fn reduce_to(&self, keep: impl Fn(&Workload) -> bool) {
        self.reduced.store(true, Ordering::Relaxed);
        self.store.write().retain_workloads(keep);
    }

    pub(crate) fn is_reduced(&self) -> bool {
        self.reduced.load(Ordering::Relaxed)
    }

    /// Applies a batch from xDS. After [`Self::reduce_to`], skips its services and unknown workloads.
    pub(crate) fn apply_addresses(&self, mut batch: AddressBatch) -> Changes {
        if self.is_reduced() {
            let store = self.store.read();
            let known = |workload: &Workload| store.workload(&workload.uid).is_some();
            batch.workloads.retain(known);
            batch.services.clear();
        }
        self.update(|store| store.apply_addresses(batch))
    }

    /// Watches all changes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Watches changes of policies and of this node's workloads.
    pub(crate) fn authorization_changes(&self) -> watch::Receiver<u64> {
        self.authorization.subscribe()
    }
}

/// Prefetches certificates for new local identities, and evicts those of identities that left this node.
pub(crate) fn sync_certificates(certificates: &Certificates, changes: Changes) {
    for identity in changes.identities_added {
        certificates.prefetch(identity);
    }
    for identity in &changes.identities_removed {
        certificates.evict(identity);
    }
}
