// SPDX-License-Identifier: Apache-2.0
//! The updates of one kind without a cache, for consumers that keep few of the objects.

use std::task::{Context, Poll};

use kinds::Kind;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::Instrument as _;

use super::cache::WatchUpdate;
use super::spec::WatchSpec;
use super::watcher::KindWatcher;
use crate::client::Client;

/// How many updates wait for the consumer before the watcher blocks.
const QUEUE_SIZE: usize = 32;

/// Lists and watches one kind, and retries failures. It keeps nothing per object, so after a list the consumer must
/// delete the objects that the list lacks. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    updates: mpsc::Receiver<(Kind, WatchUpdate)>,
    _watcher: JoinSet<()>,
}

impl Watch {
    /// Starts the watch on the current runtime.
    pub fn start(client: Client, spec: WatchSpec) -> Self {
        let (sender, updates) = mpsc::channel(QUEUE_SIZE);
        let mut watcher = JoinSet::new();
        watcher.spawn(KindWatcher::run(client, spec, sender).in_current_span());
        Self {
            updates,
            _watcher: watcher,
        }
    }

    /// Polls for the next update.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<WatchUpdate> {
        let update = self.updates.poll_recv(context);
        update.map(|update| update.expect("broken invariant: a watcher never ends").1)
    }
}
