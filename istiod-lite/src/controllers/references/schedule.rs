// SPDX-License-Identifier: Apache-2.0
//! When each referenced object is read. No I/O: the caller passes the time.
//!
//! Each namespace reads its objects in rounds, with its own queue and its own slots. An object that does not change sits out more
//! and more of them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use cluster::ObjectKey;
use tokio::time::Instant;

use super::ByNamespace;
use super::watches::Notice;

/// The longest time between two rounds, unless [`TIME_PER_OBJECT`] requires more.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged object is read at least once in this many shortest rounds: 30 s by default.
const MAX_BACKOFF_ROUNDS: u32 = 30;
/// The same for a watched one. It finds a deletion that has happened between two watches.
const WATCHED_INTERVAL: Duration = Duration::from_secs(300);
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
    /// For each wanted object.
    history: BTreeMap<ObjectKey, History>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReadResult {
    /// `None` if the object does not exist.
    Version(Option<String>),
    Failed,
}

#[derive(Debug, Default)]
struct History {
    /// The last result, and when it arrived. `None` if the object is to be read in the next round.
    last: Option<(ReadResult, Instant)>,
    backoff: Duration,
    is_watched: bool,
    /// It has changed since the running read started, which may therefore have the old version.
    is_stale: bool,
}

impl History {
    fn is_due(&self, now: Instant) -> bool {
        let wait = if self.is_watched {
            WATCHED_INTERVAL
        } else {
            self.backoff
        };
        self.last.as_ref().is_none_or(|(_, at)| now >= *at + wait)
    }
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
            history: BTreeMap::new(),
        }
    }

    /// Queues new objects first, and drops those that are no longer wanted.
    pub(super) fn set_wanted(&mut self, mut wanted: ByNamespace, now: Instant) {
        let mut known = std::mem::take(&mut self.history);
        for object in wanted.values().flatten() {
            let history = known.remove(object).unwrap_or_default();
            self.history.entry(object.clone()).or_insert(history);
        }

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
                    let is_due = |object: &&ObjectKey| {
                        self.history
                            .get(*object)
                            .is_some_and(|history| history.is_due(now))
                    };
                    polls
                        .queue
                        .extend(polls.objects.iter().filter(is_due).cloned());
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

    pub(super) fn is_watched(&self, object: &ObjectKey) -> bool {
        self.history
            .get(object)
            .is_some_and(|history| history.is_watched)
    }

    pub(super) fn notify(&mut self, object: &ObjectKey, notice: Notice) {
        let Some(history) = self.history.get_mut(object) else {
            return;
        };
        history.is_watched = notice != Notice::Lost;
        if notice != Notice::Opened {
            history.last = None;
            history.is_stale = self.running.contains_key(object);
        }
    }

    /// Frees the slot of a read, and decides when the object is read again.
    pub(super) fn finish(&mut self, object: &ObjectKey, result: ReadResult, now: Instant) {
        if let Some(history) = self.history.get_mut(object) {
            let is_unchanged = history
                .last
                .as_ref()
                .is_some_and(|(last, _)| *last == result);
            history.backoff = if is_unchanged {
                (history.backoff * 2)
                    .clamp(self.min_interval, self.min_interval * MAX_BACKOFF_ROUNDS)
            } else {
                Duration::ZERO
            };
            let is_current = !std::mem::take(&mut history.is_stale) && result != ReadResult::Failed;
            history.last = is_current.then_some((result, now));
        }

        if let Some(namespace) = self.running.remove(object)
            && let Some(polls) = self.namespaces.get_mut(&namespace)
        {
            polls.running -= 1;
            self.ready.insert(namespace);
        }
    }
}
