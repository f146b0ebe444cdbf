// SPDX-License-Identifier: Apache-2.0
//! Per-pod cache of upstream DNS responses. No I/O.
//!
//! The key is the transport and the query's bytes without the ID. TTLs in a cached response are reduced by its age (RFC
//! 1035 §3.2.1). Negative responses are cached per RFC 2308 §5. Truncated, failed and malformed responses are not
//! cached.
//!
//! Limits: [`MAX_ENTRIES`], [`MAX_BYTES`] and [`MAX_TTL`]. The oldest entry is evicted first.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::answer::Transport;
use super::message::{self, Query, Rcode};

/// Maximum cached responses per pod.
pub const MAX_ENTRIES: usize = 512;
/// Maximum total size of the cached queries and responses per pod.
pub const MAX_BYTES: usize = 128 << 10;
/// Caps how long an entry is cached, so that a corrected record is fetched again within this time.
pub const MAX_TTL: Duration = Duration::from_secs(60);

type Key = (Transport, Arc<[u8]>);

/// The DNS cache of one pod.
#[derive(Debug, Default)]
pub struct Cache {
    entries: HashMap<Key, Entry>,
    /// Keys in insertion order.
    order: VecDeque<Key>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    response: Box<[u8]>,
    stored_at: Instant,
    expires_at: Instant,
}

impl Entry {
    fn size(&self, key: &Key) -> usize {
        self.response.len() + key.1.len()
    }
}

impl Cache {
    /// Returns the cached response to a query, unless it has expired.
    pub fn get(&self, query: &Query, transport: Transport, now: Instant) -> Option<Vec<u8>> {
        let entry = self.entries.get(&key(query, transport))?;
        if entry.expires_at <= now {
            return None;
        }
        let age = now.saturating_duration_since(entry.stored_at).as_secs();
        let mut response = entry.response.to_vec();
        message::reduce_ttls(&mut response, u32::try_from(age).unwrap_or(u32::MAX));
        message::set_id(&mut response, query.id());
        Some(response)
    }

    /// Stores a response if it is cacheable.
    pub fn insert(&mut self, query: &Query, transport: Transport, response: &[u8], now: Instant) {
        let Some(ttl) = cache_ttl(response) else {
            return;
        };
        let key = key(query, transport);
        let entry = Entry {
            response: response.into(),
            stored_at: now,
            expires_at: now + ttl,
        };
        let size = entry.size(&key);
        if size > MAX_BYTES {
            return;
        }
        self.remove(&key);
        while self.entries.len() >= MAX_ENTRIES || self.bytes + size > MAX_BYTES {
            let Some(oldest) = self.order.front().cloned() else {
                break;
            };
            self.remove(&oldest);
        }
        self.bytes += size;
        self.order.push_back(key.clone());
        self.entries.insert(key, entry);
    }

    fn remove(&mut self, key: &Key) {
        let Some(entry) = self.entries.remove(key) else {
            return;
        };
        self.bytes -= entry.size(key);
        // Nearly always the first element.
        if let Some(index) = self.order.iter().position(|other| other == key) {
            self.order.remove(index);
        }
    }
}

/// The cache key: the transport and the query without its ID.
fn key(query: &Query, transport: Transport) -> Key {
    (transport, query.bytes()[2..].into())
}

/// How long a response may be cached; `None` if it is not cacheable.
fn cache_ttl(response: &[u8]) -> Option<Duration> {
    if message::is_truncated(response) {
        return None;
    }
    let seconds = match message::rcode_of(response) {
        Rcode::NO_ERROR if message::answer_count(response) > 0 => message::min_ttl(response)?,
        Rcode::NO_ERROR | Rcode::NAME_ERROR => message::negative_ttl(response)?,
        _ => return None,
    };
    let ttl = Duration::from_secs(seconds.into()).min(MAX_TTL);
    (!ttl.is_zero()).then_some(ttl)
}

#[cfg(test)]
mod tests;
