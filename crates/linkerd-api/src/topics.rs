// SPDX-License-Identifier: Apache-2.0
//! Shares the result of a query among all streams that watch it.
//!
//! A topic holds only its latest value, so a slow stream skips intermediate values and delays no other stream. A topic
//! exists while it has a subscriber.

use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;
use std::sync::Arc;

use kinds::{Event, Kind};
use model::index::Index;
use model::index::linkerd::Dependencies;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

/// What a batch of events may have changed.
#[derive(Debug, Default)]
pub struct Changed {
    /// The namespaces in which a pod or an EndpointSlice changed. These are by far the most frequent events.
    workloads: BTreeSet<String>,
    /// Whether an object of another kind changed.
    other: bool,
}

impl Changed {
    /// A change that may affect any answer.
    pub fn everything() -> Self {
        Self {
            other: true,
            ..Self::default()
        }
    }

    /// Records an event.
    pub fn add(&mut self, event: &Event) {
        let (kind, namespace) = match event {
            Event::Applied(object) => (object.kind(), object.namespace()),
            Event::Deleted(key) => (key.kind, key.namespace.as_deref().unwrap_or_default()),
        };
        if !matches!(kind, Kind::Pod | Kind::EndpointSlice) {
            self.other = true;
        } else if !self.workloads.contains(namespace) {
            self.workloads.insert(namespace.to_owned());
        }
    }

    pub(crate) fn merge(&mut self, later: Self) {
        self.workloads.extend(later.workloads);
        self.other |= later.other;
    }

    fn affects(&self, dependencies: &Dependencies) -> bool {
        self.other
            || match dependencies {
                Dependencies::AllWorkloads => !self.workloads.is_empty(),
                Dependencies::WorkloadsIn(namespaces) => namespaces
                    .iter()
                    .any(|name| self.workloads.contains(&**name)),
            }
    }
}

/// A question whose answer depends only on the index.
pub(crate) trait Query: Clone + Eq + Hash + Send + Sync + 'static {
    type Answer: PartialEq + Send + Sync + 'static;

    fn answer(&self, index: &Index) -> (Self::Answer, Dependencies);
}

/// The watched queries of one type.
pub(crate) struct Topics<Q: Query>(Mutex<HashMap<Q, Topic<Q::Answer>>>);

struct Topic<A> {
    sender: watch::Sender<Arc<A>>,
    dependencies: Dependencies,
    subscribers: usize,
}

impl<Q: Query> Default for Topics<Q> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<Q: Query> Topics<Q> {
    pub(crate) fn subscribe(self: &Arc<Self>, query: Q, index: &RwLock<Index>) -> Subscription<Q> {
        // The first answer is computed under the lock. A refresh then either finds the topic, or began before it.
        let mut topics = self.0.lock();
        let topic = topics.entry(query.clone()).or_insert_with(|| {
            let (answer, dependencies) = query.answer(&index.read());
            Topic {
                sender: watch::Sender::new(Arc::new(answer)),
                dependencies,
                subscribers: 0,
            }
        });
        topic.subscribers += 1;
        let mut receiver = topic.sender.subscribe();
        receiver.mark_changed();
        Subscription {
            topics: Arc::clone(self),
            query,
            receiver,
        }
    }

    /// Answers the affected queries again, and returns their number. Locks the index for one query at a time.
    pub(crate) fn refresh(&self, changed: &Changed, index: &RwLock<Index>) -> usize {
        let affected: Vec<Q> = {
            let topics = self.0.lock();
            let affected = topics
                .iter()
                .filter(|(_, topic)| changed.affects(&topic.dependencies));
            affected.map(|(query, _)| query.clone()).collect()
        };
        for query in &affected {
            let (answer, dependencies) = query.answer(&index.read());
            if let Some(topic) = self.0.lock().get_mut(query) {
                topic.dependencies = dependencies;
                if **topic.sender.borrow() != answer {
                    topic.sender.send_replace(Arc::new(answer));
                }
            }
        }
        affected.len()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().len()
    }
}

/// One stream's interest in a topic.
pub(crate) struct Subscription<Q: Query> {
    topics: Arc<Topics<Q>>,
    query: Q,
    receiver: watch::Receiver<Arc<Q::Answer>>,
}

impl<Q: Query> Subscription<Q> {
    /// The current answer.
    pub(crate) fn current(&self) -> Arc<Q::Answer> {
        Arc::clone(&self.receiver.borrow())
    }

    /// The current answer at first, and then each changed one. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Arc<Q::Answer>> {
        self.receiver.changed().await.ok()?;
        Some(Arc::clone(&self.receiver.borrow_and_update()))
    }
}

impl<Q: Query> Drop for Subscription<Q> {
    fn drop(&mut self) {
        let mut topics = self.topics.0.lock();
        if let Some(topic) = topics.get_mut(&self.query) {
            topic.subscribers -= 1;
            if topic.subscribers == 0 {
                topics.remove(&self.query);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kinds::ObjectKey;

    use super::*;

    #[test]
    fn a_pod_event_affects_only_the_queries_that_read_its_namespace() {
        let within = |namespace: &str| Dependencies::WorkloadsIn(vec![namespace.into()]);
        let mut changed = Changed::default();
        assert!(!changed.affects(&Dependencies::AllWorkloads));
        changed.add(&Event::Deleted(ObjectKey::namespaced(
            Kind::Pod,
            "shop",
            "a",
        )));
        assert!(changed.affects(&within("shop")) && changed.affects(&Dependencies::AllWorkloads));
        assert!(!changed.affects(&within("other")));
        changed.add(&Event::Deleted(ObjectKey::namespaced(
            Kind::Service,
            "shop",
            "a",
        )));
        assert!(changed.affects(&within("other")));
    }
}
