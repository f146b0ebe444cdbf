// SPDX-License-Identifier: Apache-2.0
//! When each referenced object is read. No I/O: the caller passes the time.
//!
//! Each namespace reads its objects in rounds, with its own queue and its own slots.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cluster::ObjectKey;
use tokio::time::Instant;

use super::ByNamespace;

/// The longest time between two rounds, unless [`TIME_PER_OBJECT`] requires more.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limits polling to 100 requests per second, for all small namespaces together and for each large one.
const TIME_PER_OBJECT: Duration = Duration::from_millis(10);
/// A namespace lengthens the rounds of others by at most this many objects.
const SMALL_NAMESPACE: usize = 10;
/// How many reads one namespace can have in progress.
pub(super) const SLOTS_PER_NAMESPACE: usize = 8;

#[derive(Debug)]
pub(super) struct PollSchedule {
    min_interval: Duration,
    namespaces: BTreeMap<Arc<str>, NamespacePolls>,
    /// The reads in progress, with the namespace whose slot each has.
    running: BTreeMap<ObjectKey, Arc<str>>,
    /// The namespaces that may have both a queued object and a free slot.
    ready: BTreeSet<Arc<str>>,
}

#[derive(Debug)]
struct NamespacePolls {
    objects: BTreeSet<ObjectKey>,
    queue: VecDeque<ObjectKey>,
    running: usize,
    round_started: Instant,
}

impl PollSchedule {
    pub(super) fn new(poll_interval: Duration) -> Self {
        Self {
            min_interval: poll_interval.min(POLL_INTERVAL),
            namespaces: BTreeMap::new(),
            running: BTreeMap::new(),
            ready: BTreeSet::new(),
        }
    }

    /// Queues new objects first, and drops those that are no longer wanted.
    pub(super) fn set_wanted(&mut self, mut wanted: ByNamespace, now: Instant) {
        for namespace in wanted.keys() {
            let new = || NamespacePolls {
                objects: BTreeSet::new(),
                queue: VecDeque::new(),
                running: 0,
                round_started: now,
            };
            self.namespaces
                .entry(Arc::clone(namespace))
                .or_insert_with(new);
        }

        self.namespaces.retain(|namespace, polls| {
            let objects = wanted.remove(namespace).unwrap_or_default();
            polls.queue.retain(|object| objects.contains(object));
            for new in objects.difference(&polls.objects) {
                polls.queue.push_front(new.clone());
            }
            polls.objects = objects;
            !polls.objects.is_empty() || polls.running > 0
        });
        self.ready = self.namespaces.keys().cloned().collect();
    }

    /// Starts the rounds that are due, and returns when to call it again. A namespace that has not finished its last
    /// round skips one.
    pub(super) fn start_rounds(&mut self, now: Instant) -> Option<Instant> {
        let shared_part = |polls: &NamespacePolls| polls.objects.len().min(SMALL_NAMESPACE);
        let shared: usize = self.namespaces.values().map(shared_part).sum();

        let mut next_rounds = Vec::new();
        for (namespace, polls) in &mut self.namespaces {
            let count = shared - shared_part(polls) + polls.objects.len();
            let count = u32::try_from(count).unwrap_or(u32::MAX);
            let interval = self.min_interval.max(TIME_PER_OBJECT * count);
            if now >= polls.round_started + interval {
                polls.round_started = now;
                if polls.queue.is_empty() {
                    polls.queue.extend(polls.objects.iter().cloned());
                    self.ready.insert(Arc::clone(namespace));
                }
            }
            next_rounds.push(polls.round_started + interval);
        }
        next_rounds.into_iter().min()
    }

    /// Takes the queued objects that have a free slot. One that is being read already is skipped.
    pub(super) fn take_ready(&mut self) -> Vec<ObjectKey> {
        let mut taken = Vec::new();
        while let Some(namespace) = self.ready.pop_first() {
            let Some(polls) = self.namespaces.get_mut(&namespace) else {
                continue;
            };
            while polls.running < SLOTS_PER_NAMESPACE
                && let Some(object) = polls.queue.pop_front()
            {
                if !self.running.contains_key(&object) {
                    polls.running += 1;
                    self.running.insert(object.clone(), Arc::clone(&namespace));
                    taken.push(object);
                }
            }
        }
        taken
    }

    /// Frees the slot of a read.
    pub(super) fn finish(&mut self, object: &ObjectKey) {
        if let Some(namespace) = self.running.remove(object)
            && let Some(polls) = self.namespaces.get_mut(&namespace)
        {
            polls.running -= 1;
            self.ready.insert(namespace);
        }
    }
}
