// SPDX-License-Identifier: Apache-2.0
//! A bounded, sharded store of the token buckets of all routes and clients.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use super::{Bucket, HeaderMap, Instant, Mutex, RateLimit, RateLimitStatus, SpiffeId, nanoseconds};

/// Maximum number of buckets that are not full, across the routes of one namespace.
pub const MAX_BUCKETS: usize = SHARDS * MAX_BUCKETS_PER_SHARD;

const SHARDS: usize = 16;
const MAX_BUCKETS_PER_SHARD: usize = 4096;

/// Minimum time between two sweeps of a shard for refilled buckets (100 ms).
const SWEEP_INTERVAL_NANOS: u64 = 100_000_000;

/// All buckets, by route and client.
pub struct BucketStore {
    epoch: Instant,
    /// Randomly seeded, so that a client cannot choose a key that collides with another client's.
    hasher: RandomState,
    /// Each by namespace.
    shards: [Mutex<HashMap<Arc<str>, Shard>>; SHARDS],
    /// One bucket per route, shared by the clients that cannot get their own.
    overflow: Mutex<HashMap<Arc<str>, Bucket>>,
}

#[derive(Default)]
struct Shard {
    buckets: HashMap<u64, Bucket>,
    last_sweep: u64,
}

impl Default for BucketStore {
    fn default() -> Self {
        Self {
            epoch: Instant::now(),
            hasher: RandomState::new(),
            shards: Default::default(),
            overflow: Mutex::default(),
        }
    }
}

impl BucketStore {
    /// Checks a request against its route's limit, and consumes a token if it is allowed.
    pub fn take(
        &self,
        limit: &RateLimit,
        identity: Option<&SpiffeId>,
        headers: &HeaderMap,
    ) -> RateLimitStatus {
        let now = nanoseconds(self.epoch.elapsed());
        self.take_at(limit, limit.key(identity, headers), now)
    }

    /// Evicts the refilled buckets, also of namespaces that have no more requests. Call it periodically.
    pub fn expire(&self) {
        let now = nanoseconds(self.epoch.elapsed());
        for namespaces in &self.shards {
            namespaces.lock().retain(|_, shard| {
                shard.buckets.retain(|_, bucket| bucket.0 > now);
                !shard.buckets.is_empty()
            });
        }
    }

    /// Like [`Self::take`], for a limit that each endpoint has on its own.
    pub(super) fn take_for(
        &self,
        endpoint: &str,
        limit: &RateLimit,
        identity: Option<&SpiffeId>,
    ) -> RateLimitStatus {
        let headers = HeaderMap::new();
        let key = [endpoint.as_bytes(), limit.key(identity, &headers)].join(&b' ');
        self.take_at(limit, &key, nanoseconds(self.epoch.elapsed()))
    }

    pub(super) fn take_at(&self, limit: &RateLimit, client: &[u8], now: u64) -> RateLimitStatus {
        let key = self.hasher.hash_one((&limit.buckets, client));
        let shard = &self.shards[usize::try_from(key % SHARDS as u64).unwrap_or_default()];
        let mut namespaces = shard.lock();
        let shard = namespaces.entry(Arc::clone(&limit.namespace)).or_default();
        if let Some(bucket) = shard.buckets.get_mut(&key) {
            return limit.rate.take(bucket, now);
        }
        if shard.has_capacity(now) {
            return limit.rate.take(shard.buckets.entry(key).or_default(), now);
        }
        let mut overflow = self.overflow.lock();
        if !overflow.contains_key(&limit.buckets) {
            // This evicts the buckets of removed routes.
            overflow.retain(|_, bucket| bucket.0 > now);
        }
        let bucket = overflow.entry(Arc::clone(&limit.buckets)).or_default();
        limit.rate.take(bucket, now)
    }
}

impl Shard {
    /// Whether another bucket fits. At the limit, first evicts refilled buckets, at most once per sweep interval.
    fn has_capacity(&mut self, now: u64) -> bool {
        if self.buckets.len() >= MAX_BUCKETS_PER_SHARD
            && now.saturating_sub(self.last_sweep) >= SWEEP_INTERVAL_NANOS
        {
            self.last_sweep = now;
            self.buckets.retain(|_, bucket| bucket.0 > now);
        }
        self.buckets.len() < MAX_BUCKETS_PER_SHARD
    }
}

#[cfg(test)]
impl BucketStore {
    pub(super) fn count(&self) -> usize {
        let shards = self.shards.iter();
        shards
            .map(|shard| {
                shard
                    .lock()
                    .values()
                    .map(|shard| shard.buckets.len())
                    .sum::<usize>()
            })
            .sum()
    }
}
