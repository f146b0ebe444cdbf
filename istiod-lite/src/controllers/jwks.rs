// SPDX-License-Identifier: Apache-2.0
//! Fetches the JWKS that RequestAuthentications reference by URI or issuer. Waypoints receive the keys inline, so they
//! need no access to the issuers.
//!
//! ```text
//!  index: wanted sources ─► schedule (pure) ─► fetch (address: SSRF check) ─► controller ─► index
//! ```
//!
//! A fetched JWKS is kept until a newer one replaces it, and is fetched early if a proxy misses a key in it. A failed fetch is retried with exponential backoff. Namespaces
//! share no limit on fetches in progress, so silent issuers delay only their own namespace.

mod address;
mod fetch;
mod schedule;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};

use futures_util::FutureExt as _;
use model::input::istio::request_authentication::{JwksSource, JwksSources};
use ops::shutdown::DrainSignal;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

pub(crate) use self::address::refusal as address_refusal;
pub(crate) use self::fetch::JwksFetcher;
use self::schedule::FetchSchedule;
use crate::xds::outdated_jwks::OutdatedJwks;

/// How many DNS lookups one namespace can have in progress. They outlast their fetches, on threads that all share.
const LOOKUPS_PER_NAMESPACE: usize = 8;

/// A fetched JWKS, or why the fetch failed.
pub(crate) type JwksUpdate = (JwksSource, Result<String, String>);

/// Fetches and refreshes the wanted JWKS, and sends the result of each fetch.
pub(crate) async fn run(
    mut wanted: watch::Receiver<JwksSources>,
    outdated: Arc<OutdatedJwks>,
    updates: mpsc::Sender<JwksUpdate>,
    fetcher: JwksFetcher,
    drain: DrainSignal,
) {
    let mut lookups = LookupLimits::default();
    let mut schedule = FetchSchedule::default();
    let mut running = JoinSet::new();
    wanted.mark_changed();
    loop {
        for source in schedule.take_due(Instant::now()) {
            let fetcher = fetcher.with_lookups(lookups.of(schedule.namespace_of(&source)));
            running.spawn(async move {
                // A panic must count as a failure, or the source would never be scheduled again.
                let fetched = AssertUnwindSafe(fetcher.fetch(&source))
                    .catch_unwind()
                    .await;
                let fetched = fetched.unwrap_or_else(|_| Err("the fetch panicked".into()));
                (source, fetched)
            });
        }
        let next = schedule.next_deadline();
        let timer = async {
            match next {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = wanted.changed() => match changed {
                Ok(()) => {
                    let wanted = wanted.borrow_and_update().clone();
                    outdated.set_known(wanted.values().flatten().map(JwksSource::id));
                    schedule.set_wanted(wanted, Instant::now());
                }
                Err(_) => return,
            },
            ids = outdated.take() => schedule.fetch_soon(&ids),
            () = drain.requested() => return,
            () = timer => {}
            Some(joined) = running.join_next() => {
                // The tasks do not panic, and only the runtime's shutdown cancels them.
                let Ok((source, fetched)) = joined else { return };
                let result = if fetched.is_ok() { "fetched" } else { "failed" };
                metrics::counter!("culvert_jwks_fetches_total", "result" => result).increment(1);
                if let Err(reason) = &fetched {
                    tracing::warn!(%source, reason, "failed to fetch an issuer's JWKS");
                }
                let max_age = fetched.as_ref().map(|jwks| jwks.max_age).map_err(|_| ());
                schedule.record(&source, max_age, Instant::now(), rand::random());
                let keys = fetched.map(|jwks| jwks.keys);
                if updates.send((source, keys)).await.is_err() {
                    return;
                }
            }
        }
    }
}

/// The permits of each namespace that has a fetch or a lookup in progress.
#[derive(Debug, Default)]
struct LookupLimits(BTreeMap<String, Weak<Semaphore>>);

impl LookupLimits {
    fn of(&mut self, namespace: &str) -> Arc<Semaphore> {
        if let Some(permits) = self.0.get(namespace).and_then(Weak::upgrade) {
            return permits;
        }

        self.0.retain(|_, permits| permits.strong_count() > 0);
        let permits = Arc::new(Semaphore::new(LOOKUPS_PER_NAMESPACE));
        self.0
            .insert(namespace.to_owned(), Arc::downgrade(&permits));
        permits
    }
}
