// SPDX-License-Identifier: Apache-2.0
//! Connects the xDS streams with the task that seals and opens the copies that proxies keep.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

/// A copy that is forgotten is only asked for again.
const MAX_OPENED: usize = 1 << 16;

/// By the id of each copy, an encoded response that adds it.
pub(crate) type CopySet = Arc<BTreeMap<u64, Bytes>>;

/// The copies that a proxy has returned.
#[derive(Debug)]
pub(crate) struct Returned {
    pub(crate) copies: Vec<Vec<u8>>,
    /// Signals that their values are published.
    pub(crate) done: oneshot::Sender<()>,
}

#[derive(Debug)]
pub(crate) struct CopyExchange {
    /// `None` while a starting replica waits for the copies of a proxy. It serves none until then.
    current: watch::Sender<Option<CopySet>>,
    opened: Mutex<HashSet<u64>>,
    returned: mpsc::Sender<Returned>,
}

impl CopyExchange {
    pub(crate) fn new() -> (Arc<Self>, mpsc::Receiver<Returned>) {
        let (returned, receiver) = mpsc::channel(1);
        let exchange = Self {
            current: watch::Sender::new(None),
            opened: Mutex::default(),
            returned,
        };
        (Arc::new(exchange), receiver)
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<CopySet>> {
        self.current.subscribe()
    }

    pub(crate) fn publish(&self, copies: CopySet) {
        self.current.send_if_modified(|current| {
            let is_changed = current
                .as_ref()
                .is_none_or(|current| !current.keys().eq(copies.keys()));
            if is_changed {
                *current = Some(copies);
            }
            is_changed
        });
    }

    /// Whether a copy may have a value that this replica has not seen.
    pub(crate) fn is_new(&self, id: u64) -> bool {
        let is_own = self
            .current
            .borrow()
            .as_ref()
            .is_some_and(|own| own.contains_key(&id));
        !is_own && !self.opened.lock().contains(&id)
    }

    pub(crate) fn set_opened(&self, ids: Vec<u64>) {
        let mut opened = self.opened.lock();
        if opened.len() + ids.len() > MAX_OPENED {
            opened.clear();
        }
        opened.extend(ids);
    }

    /// Waits until the newer values among a proxy's copies are published. `None` if the replica stops instead.
    pub(crate) async fn adopt(&self, copies: Vec<Vec<u8>>) -> Option<()> {
        let (done, adopted) = oneshot::channel();
        self.returned.send(Returned { copies, done }).await.ok()?;
        adopted.await.ok()
    }
}
