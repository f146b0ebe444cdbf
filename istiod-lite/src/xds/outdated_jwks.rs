// SPDX-License-Identifier: Apache-2.0
//! The JWKS in which proxies have missed a token's key, on their way from the xDS streams to the fetcher.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Sources by their ids. Only known ones are kept, so no client can fill it.
#[derive(Debug, Default)]
pub(crate) struct OutdatedJwks {
    known: Mutex<BTreeSet<String>>,
    reported: Mutex<BTreeSet<String>>,
    changed: Notify,
}

impl OutdatedJwks {
    pub(crate) fn set_known(&self, ids: impl Iterator<Item = String>) {
        *self.known.lock() = ids.collect();
    }

    pub(super) fn report(&self, ids: impl Iterator<Item = String>) {
        let known = self.known.lock();
        for id in ids.filter(|id| known.contains(id)) {
            self.reported.lock().insert(id);
            self.changed.notify_one();
        }
    }

    /// Waits for reports. Cancel safe.
    pub(crate) async fn take(&self) -> BTreeSet<String> {
        self.changed.notified().await;
        std::mem::take(&mut self.reported.lock())
    }
}
