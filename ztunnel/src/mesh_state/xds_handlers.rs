// SPDX-License-Identifier: Apache-2.0
//! xDS handlers for addresses and authorization policies.
//!
//! They apply delta responses to the mesh state, and return rejections that name the resource and field. Certificates
//! are prefetched for identities that appear on this node, and evicted for those that leave it.

use std::sync::Arc;

use identity::Certificates;
use mesh::{AddressBatch, Changes, PolicyBatch, Update};
use proto::{ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL};
use tracing::{debug, warn};
use xds::{Handler, OnDemandKeys, Rejection, Resource};

use super::MeshState;

/// Resources decoded and applied per batch, so that a full push neither doubles the memory nor holds the write lock for
/// long.
const BATCH_SIZE: usize = 1024;

/// Applies workloads and services.
pub(crate) struct AddressHandler {
    pub mesh: Arc<MeshState>,
    pub certificates: Certificates,
    /// The on-demand subscription, or `None` for a wildcard subscription.
    pub demand: Option<OnDemandKeys>,
}

/// Applies authorization policies.
pub(crate) struct AuthorizationHandler {
    pub mesh: Arc<MeshState>,
}

impl Handler for AddressHandler {
    fn type_url(&self) -> &'static str {
        ADDRESS_TYPE_URL
    }

    fn demand(&self) -> Option<OnDemandKeys> {
        self.demand.clone()
    }

    fn accepts_chunks(&self) -> bool {
        self.demand.is_none()
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        debug!(
            updated = resources.len(),
            removed = removed.len(),
            "addresses received"
        );
        let mut rejections = Vec::new();
        let mut resources = resources.into_iter().peekable();
        while resources.peek().is_some() {
            let batch: Vec<Resource> = resources.by_ref().take(BATCH_SIZE).collect();
            rejections.extend(self.apply_batch(&batch, Vec::new()));
        }
        if !removed.is_empty() {
            self.apply_batch(&[], removed);
        }
        log_rejections(rejections)
    }
}

impl AddressHandler {
    fn apply_batch(&self, resources: &[Resource], removed: Vec<String>) -> Vec<mesh::Rejection> {
        let (mut batch, rejections) = AddressBatch::decode(updates(resources), removed);
        self.mesh.filter_batch(&mut batch);
        let changes = self.mesh.update(|store| store.apply_addresses(batch));
        sync_certificates(&self.certificates, changes);
        rejections
    }
}

impl Handler for AuthorizationHandler {
    fn type_url(&self) -> &'static str {
        AUTHORIZATION_TYPE_URL
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        debug!(
            updated = resources.len(),
            removed = removed.len(),
            "policies received"
        );
        let (batch, rejections) = PolicyBatch::decode(updates(&resources), removed);
        self.mesh.update(|store| store.apply_policies(batch));
        log_rejections(rejections)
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

fn updates(resources: &[Resource]) -> impl Iterator<Item = Update<'_>> {
    resources.iter().map(|resource| Update {
        name: &resource.name,
        body: &resource.body,
    })
}

/// Maximum rejections of one response that are logged individually.
const MAX_LOGGED_REJECTIONS: usize = 20;

fn log_rejections(rejections: Vec<mesh::Rejection>) -> Vec<Rejection> {
    if let Some(more @ 1..) = rejections.len().checked_sub(MAX_LOGGED_REJECTIONS) {
        warn!(more, "resources of the control plane rejected");
    }
    let convert = |(index, rejection): (usize, mesh::Rejection)| {
        if index < MAX_LOGGED_REJECTIONS {
            warn!(
                resource = rejection.name,
                reason = rejection.reason,
                "resource of the control plane rejected"
            );
        }
        Rejection {
            name: rejection.name,
            reason: rejection.reason,
        }
    };
    rejections.into_iter().enumerate().map(convert).collect()
}
