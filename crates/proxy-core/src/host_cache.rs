// SPDX-License-Identifier: Apache-2.0
//! DNS cache for endpoints that have only a host name. The caller supplies the lookup and the TTL.
//!
//! Concurrent lookups of one host share a query; if it is cancelled, a waiter runs its own.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::IteratorRandom as _;
use tokio::sync::OnceCell;
use tokio::time::Instant;

const MAX_HOSTS: usize = 4096;

/// The answers by host name. `E` is the error of a lookup.
pub struct HostCache<E>(Mutex<HashMap<Arc<str>, Cell<E>>>);

/// Empty until the lookup completes.
type Cell<E> = Arc<OnceCell<Answer<E>>>;

/// The result of a lookup, and when it expires.
pub struct Answer<E> {
    addresses: Result<Vec<IpAddr>, E>,
    expires: Instant,
}

impl<E> Answer<E> {
    /// With a `ttl` of zero, only the callers that are already waiting get the answer.
    pub fn new(addresses: Result<Vec<IpAddr>, E>, ttl: Duration) -> Self {
        let expires = Instant::now() + ttl;
        Self { addresses, expires }
    }
}

/// Whether an endpoint may have this address. A host name must never lead to the proxy's or the pod's own ports.
pub fn is_usable(ip: &IpAddr) -> bool {
    !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
}

impl<E> Default for HostCache<E> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<E: Clone> HostCache<E> {
    /// Picks a random address of `host`, of the family of `preferred` if there is one; `None` if it has no address.
    /// Calls `lookup` unless an answer is cached or on its way.
    pub async fn resolve<F: Future<Output = Answer<E>>>(
        &self,
        host: &Arc<str>,
        preferred: IpAddr,
        lookup: impl FnOnce() -> F,
    ) -> Result<Option<IpAddr>, E> {
        let cell = self.cell(host);
        let answer = cell.get_or_init(lookup).await;
        let all = answer.addresses.as_ref().map_err(E::clone)?;
        let same_family = all.iter().filter(|ip| ip.is_ipv4() == preferred.is_ipv4());
        let rng = &mut rand::rng();
        let chosen = same_family.choose(rng).or_else(|| all.iter().choose(rng));
        Ok(chosen.copied())
    }

    /// The addresses of the latest answer for a host, without a lookup.
    pub fn addresses(&self, host: &str) -> Vec<IpAddr> {
        let hosts = self.0.lock();
        let answer = hosts.get(host).and_then(|cell| cell.get());
        answer
            .and_then(|answer| answer.addresses.clone().ok())
            .unwrap_or_default()
    }

    fn cell(&self, host: &Arc<str>) -> Cell<E> {
        let now = Instant::now();
        // An empty cell that no caller holds is left from a cancelled lookup.
        let is_live = |cell: &Cell<E>| match cell.get() {
            Some(answer) => now < answer.expires,
            None => Arc::strong_count(cell) > 1,
        };
        let mut hosts = self.0.lock();
        if let Some(cell) = hosts.get(host).filter(|cell| is_live(cell)) {
            return Arc::clone(cell);
        }
        if hosts.len() >= MAX_HOSTS {
            hosts.retain(|_, cell| is_live(cell));
        }
        if hosts.len() >= MAX_HOSTS {
            evict_soonest(&mut hosts);
        }
        let cell = Cell::default();
        hosts.insert(Arc::clone(host), Arc::clone(&cell));
        cell
    }
}

/// Evicts the eighth of the hosts that expire soonest. Lookups in flight go last.
fn evict_soonest<E>(hosts: &mut HashMap<Arc<str>, Cell<E>>) {
    let by_expiry = hosts.iter().map(|(host, cell)| {
        let expires = cell.get().map(|answer| answer.expires);
        (expires.is_none(), expires, Arc::clone(host))
    });
    let mut by_expiry: Vec<_> = by_expiry.collect();
    by_expiry.sort_unstable();
    for (.., host) in by_expiry.into_iter().take(MAX_HOSTS / 8) {
        hosts.remove(&host);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 7));

    /// Resolves `host`, and returns whether that took a lookup.
    async fn looks_up(cache: &HostCache<()>, host: &str, ttl_seconds: u64) -> bool {
        let mut looked_up = false;
        let lookup = || {
            looked_up = true;
            std::future::ready(Answer::new(Ok(vec![IP]), Duration::from_secs(ttl_seconds)))
        };
        assert_eq!(cache.resolve(&host.into(), IP, lookup).await, Ok(Some(IP)));
        looked_up
    }

    #[tokio::test(start_paused = true)]
    async fn answers_are_cached_until_the_ttl_expires() {
        let cache = HostCache::default();
        assert!(looks_up(&cache, "a", 10).await);
        assert!(!looks_up(&cache, "a", 10).await);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert!(looks_up(&cache, "a", 10).await);
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_without_ttl_reaches_the_waiters_and_is_not_cached() {
        let (cache, host) = (HostCache::default(), "a".into());
        let failing = || async {
            tokio::task::yield_now().await;
            Answer::new(Err(()), Duration::ZERO)
        };
        let unused = || async { Answer::new(Ok(vec![IP]), Duration::ZERO) };
        let results = tokio::join!(
            cache.resolve(&host, IP, failing),
            cache.resolve(&host, IP, unused)
        );
        assert_eq!(results, (Err(()), Err(())));
        assert!(looks_up(&cache, "a", 10).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_cache_evicts_the_entries_that_expire_soonest() {
        let cache = HostCache::default();
        for number in 0..MAX_HOSTS as u64 {
            looks_up(&cache, &format!("{number:04}"), 60 + number).await;
        }
        looks_up(&cache, "expired", 0).await;
        assert_eq!(cache.0.lock().len(), MAX_HOSTS - MAX_HOSTS / 8 + 1);
        assert!(looks_up(&cache, "0000", 60).await);
        assert!(!looks_up(&cache, "4095", 60).await);
        let hosts = cache.0.lock();
        assert!(hosts.contains_key("expired"), "no eviction below the limit");
    }

    #[test]
    fn size_is_bounded_with_cancelled_and_pending_lookups() {
        let cache = HostCache::<()>::default();
        let mut pending = Vec::new();
        for number in 0..4 * MAX_HOSTS {
            let cell = cache.cell(&format!("host-{number}").into());
            if number > 2 * MAX_HOSTS {
                pending.push(cell);
            }
            assert!(cache.0.lock().len() <= MAX_HOSTS);
        }
    }
}
