// SPDX-License-Identifier: Apache-2.0
//! Counts the active requests and connections of each endpoint, across all services.

use std::collections::HashMap;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Weak};

use mesh::Endpoint;
use parking_lot::Mutex;

/// The counters that are in use. They are looked up when a service's endpoints change, not per request.
#[derive(Default)]
pub(super) struct ActiveCounters(Mutex<HashMap<Endpoint, Weak<AtomicU32>>>);

impl ActiveCounters {
    /// Returns an endpoint's counter, creating it if needed.
    pub(super) fn counter(&self, endpoint: &Endpoint) -> Arc<AtomicU32> {
        let mut counters = self.0.lock();
        if let Some(counter) = counters.get(endpoint).and_then(Weak::upgrade) {
            return counter;
        }
        let counter = Arc::default();
        counters.insert(endpoint.clone(), Arc::downgrade(&counter));
        counter
    }

    /// Removes unreferenced counters. Call it periodically.
    pub(super) fn expire(&self) {
        let is_used = |counter: &Weak<AtomicU32>| counter.strong_count() > 0;
        self.0.lock().retain(|_, counter| is_used(counter));
    }
}
