// SPDX-License-Identifier: Apache-2.0
//! What is open in one pod; ends what a change of policy forbids.
//!
//! In: connections as they open and end, and the decision function to run again on a change. Out: each connection that
//! lost its permission is stopped with the reason; a list for the admin view. A connection is registered before it is
//! first decided on, so a change in between is not missed. Sharded by worker: opening a connection contends with nobody.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use serde::Serialize;
use slab::Slab;
use spiffe::SpiffeId;

use crate::alike::Alike;
use crate::failure::Failure;
use ops::workers::WorkerId;

/// Places that a shard without connections keeps.
const KEPT: usize = 64;

/// What policies decide on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct InboundFacts {
    pub source_ip: IpAddr,
    pub identity: Option<SpiffeId>,
    /// For whom the peer says that it speaks. It counts while the peer is a waypoint of the pod.
    pub claimed: Option<SpiffeId>,
    pub destination: SocketAddr,
}

impl InboundFacts {
    /// As policies see it; `vouches` says whether the peer may speak for others.
    pub fn connection(&self, vouches: impl FnOnce(&SpiffeId) -> bool) -> mesh::Connection<'_> {
        let identity = self.identity.as_ref();
        mesh::Connection {
            source_ip: self.source_ip,
            identity,
            caller: self
                .claimed
                .as_ref()
                .filter(|_| identity.is_some_and(vouches)),
            destination: self.destination,
        }
    }
}

/// One connection as the admin view shows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ConnectionView {
    pub src: SocketAddr,
    pub original_dst: Option<Meant>,
    pub actual_dst: SocketAddr,
    pub protocol: &'static str,
    /// The latest decision on it, in words; policies are enforced on inbound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verdict: Option<Arc<str>>,
}

/// What a client asked for.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(untagged)]
pub enum Meant {
    Address(SocketAddr),
    Host(Arc<str>),
}

#[derive(Debug, Default, Serialize)]
pub struct ConnectionsView {
    pub inbound: Vec<ConnectionView>,
    pub outbound: Vec<ConnectionView>,
}

/// Why a connection is ended from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stopped {
    /// Its verdict says more.
    Forbidden,
    PodGone,
    /// The time to end by itself is over.
    Cut,
}

/// All that is known of a connection but its source's port, which is 0 here.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Kind {
    /// None on outbound: nothing is decided again there.
    facts: Option<InboundFacts>,
    view: ConnectionView,
}

thread_local! {
    static KINDS: Alike<Kind> = Alike::default();
}

impl Kind {
    fn shared(facts: Option<InboundFacts>, mut view: ConnectionView) -> Arc<Self> {
        view.src.set_port(0);
        KINDS.with(|kinds| kinds.share(Self { facts, view }))
    }
}

struct Entry {
    kind: Arc<Kind>,
    port: u16,
    stopped: Option<Stopped>,
    task: Option<Waker>,
}

impl Entry {
    /// The words by which it was stopped are the last.
    fn note(&mut self, words: Arc<str>) {
        if self.stopped.is_none() && self.kind.view.verdict.as_ref() != Some(&words) {
            let Kind { facts, mut view } = Kind::clone(&self.kind);
            view.verdict = Some(words);
            self.kind = Kind::shared(facts, view);
        }
    }
}

/// The connections of one worker.
#[derive(Default)]
struct Shard {
    open: Mutex<Open>,
    /// How many were stopped. While it stays the same, a connection at work need not take the lock to know that it is not.
    stops: AtomicU32,
}

#[derive(Default)]
struct Open {
    entries: Slab<Entry>,
    /// Holds for those that come later, too.
    all_stopped: Option<Stopped>,
}

impl Shard {
    /// Only the first reason counts; true if this is it.
    fn stop(&self, entry: &mut Entry, why: Stopped) -> bool {
        if entry.stopped.is_some() {
            return false;
        }
        entry.stopped = Some(why);
        self.stops.fetch_add(1, Ordering::Release);
        entry.task.take().into_iter().for_each(Waker::wake);
        true
    }
}

pub struct Connections {
    shards: Box<[Arc<Shard>]>,
}

/// A registered connection; dropping it takes it off the register.
pub struct Tracked {
    shard: Arc<Shard>,
    key: u32,
    /// The shard's stops when it last looked.
    seen: u32,
}

impl Connections {
    pub fn new(workers: usize) -> Self {
        Self {
            shards: (0..workers).map(|_| Arc::default()).collect(),
        }
    }

    pub fn track(
        &self,
        worker: WorkerId,
        facts: Option<InboundFacts>,
        view: ConnectionView,
    ) -> Tracked {
        let shard = &self.shards[worker.index()];
        let open = &mut *shard.open.lock();
        let key = open.entries.insert(Entry {
            port: view.src.port(),
            kind: Kind::shared(facts, view),
            stopped: open.all_stopped,
            task: None,
        });
        Tracked {
            shard: Arc::clone(shard),
            key: u32::try_from(key).expect("broken invariant: each connection takes a descriptor"),
            // Behind from the beginning, so that its first poll looks.
            seen: shard.stops.load(Ordering::Acquire).wrapping_sub(1),
        }
    }

    /// Decides again on every inbound connection. Returns how many were stopped.
    pub fn decide_again(&self, decide: impl Fn(&InboundFacts) -> Verdict) -> usize {
        let mut stopped = 0;
        for shard in &self.shards {
            for (_, entry) in &mut shard.open.lock().entries {
                match entry.kind.facts.as_ref().map(&decide) {
                    None => {}
                    Some(Verdict::Keep(words)) => entry.note(words),
                    Some(Verdict::Stop(reason)) => {
                        entry.note(reason);
                        stopped += usize::from(shard.stop(entry, Stopped::Forbidden));
                    }
                }
            }
        }
        stopped
    }

    /// Stops whatever is open, or opens from now on.
    pub fn stop_all(&self, why: Stopped) {
        for shard in &self.shards {
            let mut open = shard.open.lock();
            open.all_stopped.get_or_insert(why);
            for (_, entry) in &mut open.entries {
                shard.stop(entry, why);
            }
        }
    }

    pub fn count(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.open.lock().entries.len())
            .sum()
    }

    pub fn view(&self) -> ConnectionsView {
        let mut all = ConnectionsView::default();
        for shard in &self.shards {
            for (_, entry) in &shard.open.lock().entries {
                let mut view = entry.kind.view.clone();
                view.src.set_port(entry.port);
                match entry.kind.facts {
                    Some(_) => all.inbound.push(view),
                    None => all.outbound.push(view),
                }
            }
        }
        all.inbound.sort_by_key(|view| view.src);
        all.outbound.sort_by_key(|view| view.src);
        all
    }
}

/// What a decision made again means for a live connection.
#[derive(Debug, Clone)]
pub enum Verdict {
    Keep(Arc<str>),
    Stop(Arc<str>),
}

impl Tracked {
    /// Ready once the connection is to end. For the one task that carries it: another would not be woken.
    pub fn poll_stopped(&mut self, cx: &Context<'_>) -> Poll<Failure> {
        let stops = self.shard.stops.load(Ordering::Acquire);
        if stops == self.seen {
            return Poll::Pending;
        }
        let entry = &mut self.shard.open.lock().entries[self.key as usize];
        Poll::Ready(match entry.stopped {
            Some(Stopped::Forbidden) => {
                Failure::PolicyChanged(entry.kind.view.verdict.clone().unwrap_or_default())
            }
            Some(Stopped::PodGone) => Failure::PodGone,
            Some(Stopped::Cut) => Failure::Drained,
            None => {
                entry.task = Some(cx.waker().clone());
                self.seen = stops;
                return Poll::Pending;
            }
        })
    }

    /// Notes what the first decision said.
    pub fn note(&self, words: Arc<str>) {
        self.shard.open.lock().entries[self.key as usize].note(words);
    }

    /// Notes that an outbound connection goes on by another way.
    pub fn moved(&self, to: ConnectionView) {
        self.shard.open.lock().entries[self.key as usize].kind = Kind::shared(None, to);
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        let entries = &mut self.shard.open.lock().entries;
        entries.remove(self.key as usize);
        if entries.is_empty() && entries.capacity() > KEPT {
            *entries = Slab::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ops::workers::Workers;

    fn tracked(connections: &Connections, port: u16, facts: Option<InboundFacts>) -> Tracked {
        let worker = Workers::start(1).expect("starts").assign_home();
        let view = ConnectionView {
            src: SocketAddr::new([10, 0, 0, 1].into(), port),
            original_dst: None,
            actual_dst: ([10, 0, 0, 2], 80).into(),
            protocol: "TCP",
            verdict: None,
        };
        connections.track(worker, facts, view)
    }

    fn stopped(tracked: &mut Tracked) -> Poll<Failure> {
        tracked.poll_stopped(&Context::from_waker(Waker::noop()))
    }

    fn to_port(port: u16) -> Option<InboundFacts> {
        let destination = SocketAddr::new([10, 0, 0, 2].into(), port);
        Some(InboundFacts {
            source_ip: [10, 0, 0, 1].into(),
            identity: None,
            claimed: None,
            destination,
        })
    }

    #[test]
    fn only_what_lost_its_permission_is_stopped_and_only_once() {
        let connections = Connections::new(1);
        let mut kept = tracked(&connections, 1, to_port(80));
        let mut lost = tracked(&connections, 2, to_port(81));
        let mut outbound = tracked(&connections, 3, None);
        assert!(stopped(&mut lost).is_pending());
        let decide = |facts: &InboundFacts| match facts.destination.port() {
            81 => Verdict::Stop("no more".into()),
            _ => Verdict::Keep("allowed".into()),
        };
        assert_eq!(connections.decide_again(decide), 1);
        assert_eq!(connections.decide_again(decide), 0, "it was stopped before");
        lost.note("a first decision that comes late".into());
        assert!(
            matches!(stopped(&mut lost), Poll::Ready(Failure::PolicyChanged(why)) if &*why == "no more")
        );
        assert!(stopped(&mut kept).is_pending() && stopped(&mut outbound).is_pending());
        let view = connections.view();
        assert_eq!(view.inbound[0].verdict.as_deref(), Some("allowed"));
        assert_eq!(view.outbound[0].src.port(), 3);
        assert_eq!((view.inbound.len(), view.outbound.len()), (2, 1));
    }

    #[test]
    fn a_pod_that_goes_stops_all_that_is_open() {
        let connections = Connections::new(1);
        let open = [
            tracked(&connections, 1, to_port(80)),
            tracked(&connections, 2, None),
        ];
        connections.stop_all(Stopped::PodGone);
        let late = tracked(&connections, 3, None);
        connections.stop_all(Stopped::Cut);
        for mut one in open.into_iter().chain([late]) {
            assert!(matches!(stopped(&mut one), Poll::Ready(Failure::PodGone)));
        }
    }

    #[test]
    fn an_ended_connection_leaves_the_register() {
        let connections = Connections::new(1);
        let one = tracked(&connections, 1, to_port(80));
        assert_eq!(connections.count(), 1);
        drop(one);
        assert_eq!(connections.count(), 0);
    }
}
