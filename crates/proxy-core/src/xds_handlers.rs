// SPDX-License-Identifier: Apache-2.0
//! xDS handlers for addresses and L4 authorization policies.
//!
//! They decode delta responses and pass the batches to a function that applies them. A rejection names the resource and
//! the field; the resource keeps its previous version.

use mesh::{AddressBatch, PolicyBatch, Update};
use proto::{ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL};
use tracing::{debug, warn};
use xds::{Handler, OnDemandKeys, Rejection, Resource};

/// Resources decoded and applied per batch, so that a full push neither doubles the memory nor holds the write lock for
/// long.
const BATCH_SIZE: usize = 1024;

/// Maximum rejections of one response that are logged individually.
const MAX_LOGGED_REJECTIONS: usize = 20;

/// Handles workloads and services.
pub struct AddressHandler<F> {
    pub apply: F,
    /// The on-demand subscription, or `None` for a wildcard subscription.
    pub demand: Option<OnDemandKeys>,
}

impl<F: FnMut(AddressBatch) + Send> Handler for AddressHandler<F> {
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
        let updated = resources.len();
        debug!(updated, removed = removed.len(), "addresses received");
        let mut rejections = Vec::new();
        let mut resources = resources.into_iter().peekable();
        while resources.peek().is_some() {
            let chunk: Vec<Resource> = resources.by_ref().take(BATCH_SIZE).collect();
            let (batch, rejected) = AddressBatch::decode(updates(&chunk), Vec::new());
            (self.apply)(batch);
            rejections.extend(rejected.into_iter().map(to_xds));
        }
        if !removed.is_empty() {
            (self.apply)(AddressBatch::decode([], removed).0);
        }
        log_rejections(rejections)
    }
}

/// Handles authorization policies.
pub struct AuthorizationHandler<F>(pub F);

impl<F: FnMut(PolicyBatch) + Send> Handler for AuthorizationHandler<F> {
    fn type_url(&self) -> &'static str {
        AUTHORIZATION_TYPE_URL
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let updated = resources.len();
        debug!(updated, removed = removed.len(), "policies received");
        let (batch, rejected) = PolicyBatch::decode(updates(&resources), removed);
        self.0(batch);
        log_rejections(rejected.into_iter().map(to_xds).collect())
    }
}

/// Logs the rejections of one response, and returns them for the NACK.
pub fn log_rejections(rejections: Vec<Rejection>) -> Vec<Rejection> {
    for Rejection { name, reason } in rejections.iter().take(MAX_LOGGED_REJECTIONS) {
        warn!(resource = name, reason, "xDS resource rejected");
    }
    if let Some(more @ 1..) = rejections.len().checked_sub(MAX_LOGGED_REJECTIONS) {
        warn!(more, "more xDS resources rejected");
    }
    rejections
}

fn updates(resources: &[Resource]) -> impl Iterator<Item = Update<'_>> {
    resources.iter().map(|resource| Update {
        name: &resource.name,
        body: &resource.body,
    })
}

fn to_xds(mesh::Rejection { name, reason }: mesh::Rejection) -> Rejection {
    Rejection { name, reason }
}
