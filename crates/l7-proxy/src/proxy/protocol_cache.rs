// SPDX-License-Identifier: Apache-2.0
//! Remembers which destinations without a declared protocol were last detected as HTTP.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;

const MAX_CACHED_DESTINATIONS: usize = 4096;

#[derive(Default)]
pub struct ProtocolCache(Mutex<HashSet<Arc<str>>>);

impl ProtocolCache {
    pub(crate) fn is_http(&self, destination: &str) -> bool {
        self.0.lock().contains(destination)
    }

    pub(crate) fn update(&self, destination: &str, is_http: bool) {
        let mut cache = self.0.lock();
        if !is_http {
            cache.remove(destination);
        } else if cache.len() < MAX_CACHED_DESTINATIONS {
            cache.insert(destination.into());
        }
    }
}
