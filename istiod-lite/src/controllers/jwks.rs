// SPDX-License-Identifier: Apache-2.0
//! Fetches the JWKS that RequestAuthentications reference by URI or issuer. Waypoints receive the keys inline, so they
//! need no access to the issuers.
//!
//! ```text
//!  index: wanted sources ─► schedule (pure) ─► fetch (address: SSRF check) ─► controller ─► index
//! ```
//!
//! A fetched JWKS is kept until a newer one replaces it. A failed fetch is retried with exponential backoff.

mod address;
mod fetch;
mod schedule;

use std::collections::BTreeSet;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use model::input::istio::request_authentication::JwksSource;
use ops::shutdown::DrainSignal;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

pub(crate) use self::fetch::JwksFetcher;
use self::schedule::FetchSchedule;

const MAX_CONCURRENT_FETCHES: usize = 16;

/// A fetched JWKS, or why the fetch failed.
pub(crate) type JwksUpdate = (JwksSource, Result<String, String>);

/// Fetches and refreshes the wanted JWKS. Sends every success, and a failure only if the source has never been fetched.
pub(crate) async fn run(
    mut wanted: watch::Receiver<BTreeSet<JwksSource>>,
    updates: mpsc::Sender<JwksUpdate>,
    fetcher: JwksFetcher,
    drain: DrainSignal,
) {
    let fetcher = Arc::new(fetcher);
    let mut schedule = FetchSchedule::default();
    let mut running = JoinSet::new();
    loop {
        schedule.set_wanted(&wanted.borrow_and_update(), Instant::now());
        while running.len() < MAX_CONCURRENT_FETCHES
            && let Some(source) = schedule.take_due(Instant::now())
        {
            let fetcher = Arc::clone(&fetcher);
            running.spawn(async move {
                // A panic must count as a failure, or the source would never be scheduled again.
                let fetched = AssertUnwindSafe(fetcher.fetch(&source))
                    .catch_unwind()
                    .await;
                let fetched = fetched.unwrap_or_else(|_| Err("the fetch panicked".into()));
                (source, fetched)
            });
        }
        let next = schedule
            .next_deadline()
            .filter(|_| running.len() < MAX_CONCURRENT_FETCHES);
        let timer = async {
            match next {
                Some(at) => sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            changed = wanted.changed() => if changed.is_err() { return },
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
                let never_fetched = schedule.record(&source, max_age, Instant::now(), rand::random());
                if fetched.is_err() && !never_fetched {
                    continue;
                }
                let keys = fetched.map(|jwks| jwks.keys);
                if updates.send((source, keys)).await.is_err() {
                    return;
                }
            }
        }
    }
}
