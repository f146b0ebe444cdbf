// SPDX-License-Identifier: Apache-2.0
//! The Kubernetes API server as an event source (list and watch).
//!
//! ```text
//!  API server ══ a watch per kind ══► watchers ──updates──► cache ──► Batch { events, problems }
//! ```
//!
//! Requests and decoding run on a dedicated thread, so a large change does not delay other work. The thread sends one
//! batch at a time and coalesces changes per object while the consumer is busy. Objects are decoded individually, so an
//! invalid one does not affect the others.

mod cache;
mod list_watch;
mod spec;
mod store;
mod stream;
mod watch;
mod watcher;

use std::time::Duration;

use kinds::{Batch, Kind};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use cache::WatchUpdate;
pub use spec::{Resource, WatchSpec, percent_encode};
pub use store::{Key, Store};
pub use watch::Watch;

use crate::client::{Client, Connection};
use crate::source::{OpenError, Origin, Source};
use cache::ObjectCache;
use watcher::KindWatcher;

/// Capacity of the channel from the watchers to the cache. When it is full, only the watchers block.
const UPDATE_QUEUE_SIZE: usize = 256;
/// Changes that are at most this far apart go into one batch.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(5);
/// Upper bound on debouncing. After an idle period of this length the next change is published at once, because most
/// changes are isolated.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(50);

/// Watches the objects of an API server. Use it through the [`Source`] that `open` returns.
///
/// - The first batch is sent once all watched kinds, except advisory ones, are listed. A kind that the server lacks
///   counts as empty and is polled until it appears.
/// - An unreachable server or an expired watch deletes nothing: objects keep their last known state until the watch
///   recovers.
/// - An invalid object keeps its last valid state, and is listed in each batch's problems until it is fixed.
#[derive(Debug)]
pub struct Api;

impl Api {
    /// Starts watching. Needs no runtime; the thread exits when the source is dropped. Succeeds even if the server is
    /// unreachable, but there is no batch until it responds.
    pub fn open(
        connection: &Connection,
        specs: impl IntoIterator<Item = WatchSpec>,
    ) -> Result<Source, OpenError> {
        let specs: Vec<WatchSpec> = specs.into_iter().collect();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(OpenError::Thread)?;
        let client = {
            let _guard = runtime.enter();
            connection.client()?
        };
        let (sender, batches) = mpsc::channel(1);
        std::thread::Builder::new()
            .name("cluster-api".to_owned())
            .spawn(move || runtime.block_on(run(client, specs, sender)))
            .map_err(OpenError::Thread)?;
        Ok(Source {
            peeked: None,
            batches,
            origin: Origin::Api,
        })
    }
}

/// Merges the watchers' updates into batches, until the source is dropped.
async fn run(client: Client, specs: Vec<WatchSpec>, batches: mpsc::Sender<Batch>) {
    let (sender, mut updates) = mpsc::channel(UPDATE_QUEUE_SIZE);
    let mut cache = ObjectCache::new(&specs);
    let mut watchers = JoinSet::new();
    for spec in specs {
        watchers.spawn(KindWatcher::run(client.clone(), spec, sender.clone()));
    }
    let mut debounce = Debounce::default();
    loop {
        tokio::select! {
            () = batches.closed() => return,
            Some((kind, update)) = updates.recv() => {
                cache.apply(kind, update);
                debounce.on_change(kind, Instant::now());
            }
            permit = async { tokio::time::sleep_until(debounce.deadline()).await; batches.reserve().await },
                if cache.has_pending() =>
            {
                let Ok(permit) = permit else { return };
                debounce = Debounce::published_at(Instant::now());
                if let Some(batch) = cache.commit() {
                    permit.send(batch);
                }
            }
            Some(ended) = watchers.join_next() => {
                ended.expect("broken invariant: a watcher never panics");
            }
        }
    }
}

/// Computes when pending changes are published.
#[derive(Default)]
struct Debounce {
    /// When the previous batch was published.
    published: Option<Instant>,
    first: Option<Instant>,
    last: Option<Instant>,
    /// The first change of a route. Later changes, such as the status of other routes, do not delay it.
    route: Option<Instant>,
}

impl Debounce {
    fn published_at(now: Instant) -> Self {
        Self {
            published: Some(now),
            ..Self::default()
        }
    }

    fn on_change(&mut self, kind: Kind, now: Instant) {
        if kind.is_route() {
            self.route.get_or_insert(now);
        }
        self.first.get_or_insert(now);
        self.last = Some(now);
    }

    fn deadline(&self) -> Instant {
        match (self.first, self.last) {
            (Some(first), _)
                if self
                    .published
                    .is_some_and(|published| first >= published + MAX_BATCH_DELAY) =>
            {
                first
            }
            (Some(first), Some(last)) => {
                (first + MAX_BATCH_DELAY).min(self.route.unwrap_or(last) + DEBOUNCE_DELAY)
            }
            _ => Instant::now(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolated_change_is_immediate_and_a_burst_is_debounced() {
        let start = Instant::now();
        let deadline = |published: Option<u64>, changes: &[u64]| {
            let moment = |millis: u64| start + Duration::from_millis(millis);
            let mut debounce = published.map_or_else(Debounce::default, |published| {
                Debounce::published_at(moment(published))
            });
            changes
                .iter()
                .for_each(|change| debounce.on_change(Kind::Pod, moment(*change)));
            (debounce.deadline() - start).as_millis()
        };
        // The first change, and changes soon after a batch, are debounced.
        assert_eq!(deadline(None, &[100]), 105);
        assert_eq!(deadline(Some(90), &[100]), 105);
        assert_eq!(deadline(Some(90), &[100, 103]), 108);
        assert_eq!(deadline(Some(90), &(100..200).collect::<Vec<_>>()), 150);
        assert_eq!(deadline(Some(50), &[100]), 100);

        let mut routes = Debounce::published_at(start);
        for millis in 1..5 {
            routes.on_change(Kind::HTTPRoute, start + Duration::from_millis(millis));
        }
        assert_eq!((routes.deadline() - start).as_millis(), 6);
    }
}
