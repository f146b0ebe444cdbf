// SPDX-License-Identifier: Apache-2.0
//! Limits concurrent handshakes. istiod-lite also uses it to limit open connections.
//!
//! ```text
//!   acquire ─► pending ─► permit dropped: the handshake succeeded or failed
//!                └──────► evicted: the limiter was full, and this source IP had the most permits
//! ```
//! A new connection is never rejected. At the limit, the oldest handshake of the source IP that has the most is
//! evicted. Real clients finish quickly, so idle connections cannot lock them out.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Admits every connection, evicting another when it is full.
#[derive(Debug)]
pub struct HandshakeLimiter {
    limit: usize,
    state: Mutex<State>,
}

/// A snapshot of a limiter's usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimiterStats {
    pub pending: usize,
    pub limit: usize,
    /// The total number of evictions.
    pub evictions: u64,
}

#[derive(Debug, Default)]
struct State {
    by_source: HashMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    count: usize,
    next_id: u64,
    evictions: u64,
}

/// A slot in the limiter, released on drop.
#[derive(Debug)]
pub struct HandshakePermit {
    limiter: Arc<HandshakeLimiter>,
    source: IpAddr,
    id: u64,
    cancel: CancellationToken,
}

impl HandshakeLimiter {
    /// Creates a limiter for `limit` concurrent handshakes. At least one is always admitted.
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            state: Mutex::default(),
        })
    }

    /// Acquires a permit for a connection from `source`. At the limit, evicts another permit and notifies its holder.
    pub fn acquire(self: &Arc<Self>, source: IpAddr) -> HandshakePermit {
        let cancel = CancellationToken::new();
        let mut state = self.state.lock();
        if state.count >= self.limit {
            state.evict_one();
        }
        let id = state.next_id;
        state.next_id += 1;
        state.count += 1;
        let permits = state.by_source.entry(source).or_default();
        permits.insert(id, cancel.clone());
        HandshakePermit {
            limiter: Arc::clone(self),
            source,
            id,
            cancel,
        }
    }

    /// Whether the limiter is full, and no source has more permits than this one.
    pub fn is_filled_by(&self, source: IpAddr) -> bool {
        let state = self.state.lock();
        state.count >= self.limit
            && state.by_source.get(&source).map(BTreeMap::len)
                == state.by_source.values().map(BTreeMap::len).max()
    }

    /// Returns the current usage.
    pub fn stats(&self) -> LimiterStats {
        let state = self.state.lock();
        LimiterStats {
            pending: state.count,
            limit: self.limit,
            evictions: state.evictions,
        }
    }
}

impl State {
    fn evict_one(&mut self) {
        let largest = self
            .by_source
            .iter_mut()
            .max_by_key(|(_, permits)| permits.len());
        if let Some((&source, permits)) = largest {
            if let Some((_, cancel)) = permits.pop_first() {
                cancel.cancel();
                self.count -= 1;
                self.evictions += 1;
            }
            if permits.is_empty() {
                self.by_source.remove(&source);
            }
        }
    }

    fn remove(&mut self, source: IpAddr, id: u64) {
        let Some(permits) = self.by_source.get_mut(&source) else {
            return;
        };
        if permits.remove(&id).is_some() {
            self.count -= 1;
        }
        if permits.is_empty() {
            self.by_source.remove(&source);
        }
    }
}

impl HandshakePermit {
    /// Resolves when the permit is evicted.
    pub fn evicted(&self) -> impl Future<Output = ()> + use<> {
        self.cancel.clone().cancelled_owned()
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        self.limiter.state.lock().remove(self.source, self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn is_active(permit: &HandshakePermit) -> bool {
        !permit.cancel.is_cancelled()
    }

    #[test]
    fn oldest_permit_of_the_busiest_source_is_evicted() {
        let limiter = HandshakeLimiter::new(3);
        let client = limiter.acquire(ip(1));
        let flood: Vec<_> = (0..2).map(|_| limiter.acquire(ip(2))).collect();
        let another = limiter.acquire(ip(3));
        assert!(is_active(&client) && is_active(&another));
        assert!(!is_active(&flood[0]) && is_active(&flood[1]));
        let stats = limiter.stats();
        assert_eq!((stats.pending, stats.evictions), (3, 1));
        drop(flood);
        drop((client, another));
        assert_eq!(limiter.stats().pending, 0);
        assert!(limiter.state.lock().by_source.is_empty());
    }

    #[test]
    fn with_a_limit_of_one_the_newest_connection_wins() {
        let limiter = HandshakeLimiter::new(1);
        let first = limiter.acquire(ip(1));
        let second = limiter.acquire(ip(1));
        assert!(!is_active(&first) && is_active(&second));
        assert_eq!(limiter.stats().pending, 1);
    }
}
