// SPDX-License-Identifier: Apache-2.0
//! On-demand xDS: subscribes to individual resources by key instead of to a whole type.
//!
//! ```text
//!          request()            request sent            response names it
//!  unknown ─────────► queued ──────────────► sent ─────────────────────► resolved
//!                       ▲                                                    │
//!                       └───────────────── request() again ◄─────────────────┘
//! ```
//!
//! A key is resolved by a resource with that name or alias, or by a removal, which means that no such resource exists.
//! Keys stay subscribed, so that the control plane pushes changes. At [`MAX_KEYS`], the least recently used are
//! evicted.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// Maximum number of subscribed keys.
pub const MAX_KEYS: usize = 16_384;
/// Keys evicted together when the limit is reached.
const EVICTION_BATCH: usize = MAX_KEYS / 8;
/// Maximum number of keys in one request.
const MAX_KEYS_PER_REQUEST: usize = 1_000;
/// The control plane ends a stream that subscribes to a longer name.
const MAX_KEY_BYTES: usize = 1024;

/// The on-demand subscription of one resource type. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct OnDemandKeys(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    keys: Mutex<KeyTable>,
    changed: Notify,
}

/// [`MAX_KEYS`] keys are subscribed and all are unresolved, so none can be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TooManyKeys;

impl OnDemandKeys {
    /// Creates a subscription without keys.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns when a subscribed key was last resolved, and marks it as recently used.
    pub fn resolved_at(&self, key: &str) -> Option<Instant> {
        self.0.keys.lock().resolved_at(key, Instant::now())
    }

    /// Subscribes to a key, or resubscribes if it is already resolved. The future completes when the key is resolved.
    ///
    /// # Errors
    /// [`MAX_KEYS`] keys are already waiting for a response.
    pub fn request(
        &self,
        key: &str,
    ) -> Result<impl Future<Output = ()> + Send + use<>, TooManyKeys> {
        let resolved = self.0.keys.lock().request(key, Instant::now())?;
        self.0.changed.notify_one();
        Ok(async {
            // A dropped sender also ends the wait.
            let _ = resolved.await;
        })
    }

    /// Returns the keys for the initial request of a new stream.
    pub(crate) fn open(&self) -> Vec<Arc<str>> {
        self.0.keys.lock().open()
    }

    /// Waits for the next keys to subscribe to or unsubscribe from.
    pub(crate) async fn next(&self) -> KeyBatch {
        loop {
            let changed = self.0.changed.notified();
            if let Some(batch) = self.0.keys.lock().next() {
                return batch;
            }
            changed.await;
        }
    }

    /// Resolves the names in a response that has been applied.
    pub(crate) fn resolve_all<'a>(&self, names: impl Iterator<Item = &'a str>) {
        self.0.keys.lock().resolve_all(names, Instant::now());
    }
}

/// The keys of one request. One of the two lists is empty.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyBatch {
    pub(crate) subscribe: Vec<Arc<str>>,
    pub(crate) unsubscribe: Vec<Arc<str>>,
}

#[derive(Debug, Default)]
struct KeyTable {
    entries: HashMap<Arc<str>, KeyEntry>,
    /// Keys to subscribe to, sorted by name.
    queued: BTreeSet<Arc<str>>,
    /// Keys to unsubscribe from. These go first: a resubscription starts with an unsubscribe, because a control plane
    /// need not respond to a request that changes nothing.
    dropped: BTreeSet<Arc<str>>,
    /// Unresolved keys of this stream's initial request, until its response arrives.
    initial: Vec<Arc<str>>,
}

#[derive(Debug)]
struct KeyEntry {
    state: KeyState,
    last_used: Instant,
    waiters: Vec<oneshot::Sender<()>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyState {
    Queued,
    Sent,
    Resolved(Instant),
}

impl KeyTable {
    fn resolved_at(&mut self, key: &str, now: Instant) -> Option<Instant> {
        let key = self.entries.get_mut(key)?;
        key.last_used = now;
        match key.state {
            KeyState::Resolved(at) => Some(at),
            KeyState::Queued | KeyState::Sent => None,
        }
    }

    fn request(&mut self, name: &str, now: Instant) -> Result<oneshot::Receiver<()>, TooManyKeys> {
        // A peer can choose a host name, and must not end the stream with it. The dropped sender ends the wait.
        if name.len() > MAX_KEY_BYTES {
            return Ok(oneshot::channel().1);
        }

        let (sender, receiver) = oneshot::channel();
        if let Some(key) = self.entries.get_mut(name) {
            key.last_used = now;
            key.waiters.push(sender);
            if matches!(key.state, KeyState::Resolved(_)) {
                key.state = KeyState::Queued;
                self.dropped.insert(name.into());
                self.queued.insert(name.into());
            }
            return Ok(receiver);
        }
        if self.entries.len() >= MAX_KEYS {
            self.evict()?;
        }
        let name: Arc<str> = name.into();
        let key = KeyEntry {
            state: KeyState::Queued,
            last_used: now,
            waiters: vec![sender],
        };
        self.entries.insert(name.clone(), key);
        self.queued.insert(name);
        Ok(receiver)
    }

    /// Evicts the least recently used of the resolved keys.
    fn evict(&mut self) -> Result<(), TooManyKeys> {
        let idle = self.entries.iter();
        let idle = idle.filter(|(_, key)| matches!(key.state, KeyState::Resolved(_)));
        let mut idle: Vec<_> = idle
            .map(|(name, key)| (key.last_used, name.clone()))
            .collect();
        if idle.is_empty() {
            return Err(TooManyKeys);
        }
        idle.sort_unstable();
        for (_, name) in idle.into_iter().take(EVICTION_BATCH) {
            self.entries.remove(&name);
            self.dropped.insert(name);
        }
        Ok(())
    }

    fn open(&mut self) -> Vec<Arc<str>> {
        self.queued.clear();
        self.dropped.clear();
        self.initial.clear();
        for (name, key) in &mut self.entries {
            if key.state == KeyState::Queued {
                key.state = KeyState::Sent;
            }
            if key.state == KeyState::Sent {
                self.initial.push(name.clone());
            }
        }
        self.entries.keys().cloned().collect()
    }

    fn next(&mut self) -> Option<KeyBatch> {
        let take = |from: &mut BTreeSet<Arc<str>>| {
            let take = std::iter::from_fn(|| from.pop_first());
            take.take(MAX_KEYS_PER_REQUEST).collect::<Vec<_>>()
        };
        if !self.dropped.is_empty() {
            return Some(KeyBatch {
                unsubscribe: take(&mut self.dropped),
                ..KeyBatch::default()
            });
        }
        let subscribe = take(&mut self.queued);
        for name in &subscribe {
            if let Some(key) = self.entries.get_mut(name)
                && key.state == KeyState::Queued
            {
                key.state = KeyState::Sent;
            }
        }
        (!subscribe.is_empty()).then(|| KeyBatch {
            subscribe,
            ..KeyBatch::default()
        })
    }

    fn resolve_all<'a>(&mut self, names: impl Iterator<Item = &'a str>, now: Instant) {
        for name in std::mem::take(&mut self.initial) {
            self.resolve(&name, now);
        }
        for name in names {
            self.resolve(name, now);
        }
    }

    fn resolve(&mut self, name: &str, now: Instant) {
        if let Some(key) = self.entries.get_mut(name) {
            key.state = KeyState::Resolved(now);
            for waiter in key.waiters.drain(..) {
                // The caller may have stopped waiting.
                let _ = waiter.send(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn as_strs(names: &[Arc<str>]) -> Vec<&str> {
        names.iter().map(|name| &**name).collect()
    }

    fn is_resolved(receiver: &mut oneshot::Receiver<()>) -> bool {
        !matches!(
            receiver.try_recv(),
            Err(oneshot::error::TryRecvError::Empty)
        )
    }

    #[track_caller]
    fn assert_next_batch(keys: &mut KeyTable, subscribe: &[&str], unsubscribe: &[&str]) {
        let batch = keys.next().unwrap_or_default();
        assert_eq!(as_strs(&batch.subscribe), subscribe);
        assert_eq!(as_strs(&batch.unsubscribe), unsubscribe);
    }

    #[test]
    fn one_response_wakes_all_waiters_of_a_key() {
        let (mut keys, now) = (KeyTable::default(), Instant::now());
        let mut first = keys.request("a", now).expect("capacity");
        let mut second = keys.request("a", now).expect("capacity");
        let mut other = keys.request("b", now).expect("capacity");
        assert_next_batch(&mut keys, &["a", "b"], &[]);
        assert_next_batch(&mut keys, &[], &[]);
        keys.resolve_all(["a", "c"].into_iter(), now);
        assert!(is_resolved(&mut first) && is_resolved(&mut second) && !is_resolved(&mut other));
        assert_eq!(keys.resolved_at("a", now), Some(now));
        assert_eq!(keys.resolved_at("b", now), None);
        assert_eq!(keys.resolved_at("c", now), None, "not requested");
    }

    #[test]
    fn a_resubscription_unsubscribes_first() {
        let (mut keys, now) = (KeyTable::default(), Instant::now());
        let _first = keys.request("a", now);
        assert_next_batch(&mut keys, &["a"], &[]);
        keys.resolve_all(["a"].into_iter(), now);
        let mut again = keys.request("a", now).expect("capacity");
        assert_next_batch(&mut keys, &[], &["a"]);
        assert_next_batch(&mut keys, &["a"], &[]);
        assert!(!is_resolved(&mut again));
        keys.resolve_all(["a"].into_iter(), now);
        assert!(is_resolved(&mut again));
    }

    #[test]
    fn a_new_stream_requests_all_keys_and_its_first_response_resolves_them() {
        let (mut keys, now) = (KeyTable::default(), Instant::now());
        let _known = keys.request("known", now);
        assert_next_batch(&mut keys, &["known"], &[]);
        keys.resolve_all(["known"].into_iter(), now);
        let mut sent = keys.request("sent", now).expect("capacity");
        assert_next_batch(&mut keys, &["sent"], &[]);
        let mut queued = keys.request("queued", now).expect("capacity");
        let mut all = keys.open();
        all.sort();
        assert_eq!(as_strs(&all), ["known", "queued", "sent"]);
        assert_next_batch(&mut keys, &[], &[]);
        let mut late = keys.request("late", now).expect("capacity");
        keys.resolve_all(std::iter::empty(), now);
        assert!(is_resolved(&mut sent) && is_resolved(&mut queued));
        assert!(!is_resolved(&mut late), "it was not in the first request");
    }

    #[test]
    fn least_recently_used_keys_are_evicted_and_unresolved_keys_never() {
        let (mut keys, start) = (KeyTable::default(), Instant::now());
        let at = |second: u64| start + Duration::from_secs(second);
        for i in 0..MAX_KEYS {
            let second = u64::try_from(i).expect("a second");
            let _ = keys.request(&format!("{i:06}"), at(second));
        }
        assert!(
            matches!(keys.request("more", start), Err(TooManyKeys)),
            "all keys are unresolved"
        );
        while keys.next().is_some() {}
        let names: Vec<_> = keys.entries.keys().cloned().collect();
        let resolved = names
            .iter()
            .map(|name| &**name)
            .filter(|name| *name != "000001");
        keys.resolve_all(resolved, start);
        assert!(
            keys.resolved_at("000000", at(1_000_000)).is_some(),
            "marked as recently used"
        );
        let _more = keys.request("more", start).expect("capacity");
        let batch = keys.next().expect("keys are evicted");
        assert_eq!(
            batch.unsubscribe.first().map(|name| &**name),
            Some("000002")
        );
        assert!(keys.entries.contains_key("000000") && keys.entries.contains_key("000001"));
        assert_eq!(keys.entries.len(), MAX_KEYS - EVICTION_BATCH + 1);
    }

    #[test]
    fn a_key_that_the_control_plane_would_refuse_is_not_sent() {
        let mut keys = KeyTable::default();
        let key = "x".repeat(MAX_KEY_BYTES + 1);
        let mut wait = keys.request(&key, Instant::now()).unwrap();
        assert_eq!(wait.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(keys.next(), None);
    }
}
