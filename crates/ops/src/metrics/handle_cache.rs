// SPDX-License-Identifier: Apache-2.0
//! A per-worker cache of metric handles, which avoids registry lookups for recently used label sets.
//!
//! A handle keeps its series alive, so entries must expire. [`HandleCache::evict_unused`] evicts those that have not
//! been used since its last call; the registry then expires their series.

use std::borrow::Borrow;
use std::hash::Hash;
use std::sync::Arc;

use foldhash::HashMap;
use parking_lot::Mutex;

use crate::workers::WorkerId;

/// A bounded per-worker cache of handles `V` by label set `K`.
pub struct HandleCache<K, V> {
    workers: Box<[Mutex<Shard<K, V>>]>,
    capacity: usize,
}

type Shard<K, V> = HashMap<K, CacheEntry<V>>;

struct CacheEntry<V> {
    handles: Arc<V>,
    /// Whether it was used since the last [`HandleCache::evict_unused`].
    used: bool,
}

impl<K: Eq + Hash, V> HandleCache<K, V> {
    /// Creates a cache for `capacity` label sets per worker.
    pub fn new(workers: usize, capacity: usize) -> Self {
        Self {
            workers: (0..workers).map(|_| Mutex::default()).collect(),
            capacity,
        }
    }

    /// Returns the handles of a label set, calling `make` on a miss. If the cache is full and all entries are in use,
    /// the result is not cached.
    pub fn get_or_insert<Q>(
        &self,
        worker: WorkerId,
        key: &Q,
        make: impl FnOnce() -> (K, V),
    ) -> Arc<V>
    where
        K: Borrow<Q>,
        Q: Eq + Hash + ?Sized,
    {
        let mut cache = self.workers[worker.index()].lock();
        if let Some(entry) = cache.get_mut(key) {
            entry.used = true;
            return Arc::clone(&entry.handles);
        }
        if cache.len() >= self.capacity {
            cache.retain(|_, entry| Arc::strong_count(&entry.handles) > 1);
        }
        let (key, handles) = make();
        let handles = Arc::new(handles);
        if cache.len() < self.capacity {
            let new = CacheEntry {
                handles: Arc::clone(&handles),
                used: true,
            };
            cache.insert(key, new);
        }
        handles
    }

    /// Evicts the entries not used since the last call. Handles that are still referenced keep working. Call
    /// periodically.
    pub fn evict_unused(&self) {
        for worker in &self.workers {
            let mut cache = worker.lock();
            cache.retain(|_, entry| std::mem::take(&mut entry.used));
            if cache.len() < cache.capacity() / 4 {
                cache.shrink_to_fit();
            }
        }
    }

    /// The number of cached label sets on all workers.
    pub fn count(&self) -> usize {
        self.workers.iter().map(|cache| cache.lock().len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use metrics::Counter;

    use super::super::{Limits, Metrics};
    use super::*;
    use crate::workers::Workers;

    #[test]
    fn unused_entry_is_evicted_and_its_series_expires() {
        let metrics = Metrics::new(Limits {
            idle_timeout: Duration::from_secs(60),
            ..Limits::default()
        });
        let workers = Workers::start(1).unwrap();
        let worker = workers.assign_home();
        let cache: HandleCache<Box<str>, Counter> = HandleCache::new(1, 8);
        let count = |name: &str| {
            let make = || (name.into(), metrics.counter("x_total", &[("n", name)]));
            cache.get_or_insert(worker, name, make).increment(1);
        };
        let start = Instant::now();
        count("once");
        count("again");
        cache.evict_unused();
        count("again");
        metrics.expire(start);
        cache.evict_unused();
        assert_eq!(cache.count(), 1, "the used entry stays cached");
        count("again");
        metrics.expire(start + Duration::from_secs(61));
        assert_eq!(metrics.series(), 1);
        count("once");
        let text = metrics.render();
        assert!(text.contains("x_total{n=\"again\"} 3"), "{text}");
        assert!(
            text.contains("x_total{n=\"once\"} 1"),
            "restarted from zero: {text}"
        );
    }

    #[test]
    fn full_cache_keeps_entries_in_use_and_does_not_cache_new_ones() {
        let workers = Workers::start(1).unwrap();
        let worker = workers.assign_home();
        let cache: HandleCache<u32, u32> = HandleCache::new(1, 2);
        let get = |n: u32| cache.get_or_insert(worker, &n, || (n, n));
        let (first, second) = (get(1), get(2));
        assert_eq!(*get(3), 3);
        assert_eq!(cache.count(), 2);
        drop(second);
        assert_eq!(*get(3), 3);
        assert_eq!(cache.count(), 2, "the unused entry was evicted");
        assert!(Arc::ptr_eq(&first, &get(1)), "an entry in use was evicted");
    }
}
