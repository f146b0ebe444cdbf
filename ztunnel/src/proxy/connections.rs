// SPDX-License-Identifier: Apache-2.0
//! Tracks the open connections of one pod and terminates those that a policy change denies.
//!
//! A connection is registered before it is first authorized, so a change in between is not missed. Also provides the
//! connection list of the admin API. Sharded by worker, so that opening a connection does not contend on a lock.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Waker};

use ops::workers::WorkerId;
use parking_lot::Mutex;
use serde::Serialize;
use slab::Slab;
use spiffe::SpiffeId;

use crate::failure::Failure;
use crate::intern::Interner;

/// Slab capacity that an empty shard may retain.
const MAX_IDLE_CAPACITY: usize = 64;

/// The attributes of an inbound connection that authorization policies match on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct InboundAttributes {
    pub source_ip: IpAddr,
    pub identity: Option<SpiffeId>,
    /// The original client that the peer claims to act for. Trusted only while the peer is a waypoint of the pod.
    pub claimed_caller: Option<SpiffeId>,
    pub destination: SocketAddr,
}

impl InboundAttributes {
    /// Builds the input of policy evaluation. `is_waypoint` decides whether the peer may act on behalf of clients.
    pub fn connection(&self, is_waypoint: impl FnOnce(&SpiffeId) -> bool) -> mesh::Connection<'_> {
        let identity = self.identity.as_ref();
        mesh::Connection {
            source_ip: self.source_ip,
            identity,
            caller: self
                .claimed_caller
                .as_ref()
                .filter(|_| identity.is_some_and(is_waypoint)),
            destination: self.destination,
        }
    }
}

/// One connection as the admin view shows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ConnectionView {
    pub src: SocketAddr,
    pub original_dst: Option<RequestedDestination>,
    pub actual_dst: SocketAddr,
    pub protocol: &'static str,
    /// The latest authorization decision, as text. Policies are enforced only on inbound.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verdict: Option<Arc<str>>,
}

/// The destination that the client requested.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(untagged)]
pub(crate) enum RequestedDestination {
    Address(SocketAddr),
    Host(Arc<str>),
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct ConnectionsView {
    pub inbound: Vec<ConnectionView>,
    pub outbound: Vec<ConnectionView>,
}

/// Why a connection is terminated externally.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The entry's `verdict` has the details.
    Denied,
    PodGone,
    /// The drain deadline has passed.
    Aborted,
}

/// The interned state of a connection: everything but the source port, which is 0 here.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SharedInfo {
    /// `None` for outbound connections, which are never re-authorized.
    attrs: Option<InboundAttributes>,
    view: ConnectionView,
}

thread_local! {
    static INTERNER: Interner<SharedInfo> = Interner::default();
}

impl SharedInfo {
    fn intern(attrs: Option<InboundAttributes>, mut view: ConnectionView) -> Arc<Self> {
        view.src.set_port(0);
        INTERNER.with(|interner| interner.intern(Self { attrs, view }))
    }
}

struct Entry {
    info: Arc<SharedInfo>,
    port: u16,
    stopped: Option<StopReason>,
    waker: Option<Waker>,
}

impl Entry {
    /// Updates the verdict, unless the connection is already stopped: the verdict that stopped it is final.
    fn set_verdict(&mut self, verdict: Arc<str>) {
        if self.stopped.is_none() && self.info.view.verdict.as_ref() != Some(&verdict) {
            let SharedInfo { attrs, mut view } = SharedInfo::clone(&self.info);
            view.verdict = Some(verdict);
            self.info = SharedInfo::intern(attrs, view);
        }
    }
}

/// The connections of one worker.
#[derive(Default)]
struct Shard {
    state: Mutex<ShardState>,
    /// Number of stops so far. While it is unchanged, a running connection knows without locking that it is not
    /// stopped.
    stop_count: AtomicU32,
}

#[derive(Default)]
struct ShardState {
    entries: Slab<Entry>,
    /// Also applies to connections that are registered later.
    all_stopped: Option<StopReason>,
}

impl Shard {
    /// Only the first reason is kept. Returns true if the entry was not stopped before.
    fn stop(&self, entry: &mut Entry, reason: StopReason) -> bool {
        if entry.stopped.is_some() {
            return false;
        }
        entry.stopped = Some(reason);
        self.stop_count.fetch_add(1, Ordering::Release);
        entry.waker.take().into_iter().for_each(Waker::wake);
        true
    }
}

pub(crate) struct ConnectionTracker {
    shards: Box<[Arc<Shard>]>,
}

/// A registered connection. Dropping it unregisters the connection.
pub(crate) struct TrackedConnection {
    shard: Arc<Shard>,
    key: u32,
    /// The shard's stop count at the last check.
    seen_stops: u32,
}

impl ConnectionTracker {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            shards: (0..workers).map(|_| Arc::default()).collect(),
        }
    }

    pub(crate) fn track(
        &self,
        worker: WorkerId,
        attrs: Option<InboundAttributes>,
        view: ConnectionView,
    ) -> TrackedConnection {
        let shard = &self.shards[worker.index()];
        let state = &mut *shard.state.lock();
        let key = state.entries.insert(Entry {
            port: view.src.port(),
            info: SharedInfo::intern(attrs, view),
            stopped: state.all_stopped,
            waker: None,
        });
        TrackedConnection {
            shard: Arc::clone(shard),
            key: u32::try_from(key).expect("broken invariant: each connection takes a descriptor"),
            // Starts out stale, so that the first poll checks the entry.
            seen_stops: shard.stop_count.load(Ordering::Acquire).wrapping_sub(1),
        }
    }

    /// Re-authorizes every inbound connection. Returns how many were stopped.
    pub(crate) fn reauthorize(
        &self,
        authorize: impl Fn(&InboundAttributes) -> ReauthResult,
    ) -> usize {
        let mut stopped = 0;
        for shard in &self.shards {
            for (_, entry) in &mut shard.state.lock().entries {
                match entry.info.attrs.as_ref().map(&authorize) {
                    None => {}
                    Some(ReauthResult::Keep(verdict)) => entry.set_verdict(verdict),
                    Some(ReauthResult::Stop(reason)) => {
                        entry.set_verdict(reason);
                        stopped += usize::from(shard.stop(entry, StopReason::Denied));
                    }
                }
            }
        }
        stopped
    }

    /// Stops all open connections and any that are registered later.
    pub(crate) fn stop_all(&self, reason: StopReason) {
        for shard in &self.shards {
            let mut state = shard.state.lock();
            state.all_stopped.get_or_insert(reason);
            for (_, entry) in &mut state.entries {
                shard.stop(entry, reason);
            }
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.state.lock().entries.len())
            .sum()
    }

    pub(crate) fn view(&self) -> ConnectionsView {
        let mut all = ConnectionsView::default();
        for shard in &self.shards {
            for (_, entry) in &shard.state.lock().entries {
                let mut view = entry.info.view.clone();
                view.src.set_port(entry.port);
                match entry.info.attrs {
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

/// The result of re-authorizing an open connection, with the verdict text.
#[derive(Debug, Clone)]
pub(crate) enum ReauthResult {
    Keep(Arc<str>),
    Stop(Arc<str>),
}

impl TrackedConnection {
    /// Ready once the connection must end. Poll only from the task that relays it: another task would not be woken.
    pub(crate) fn poll_stopped(&mut self, cx: &Context<'_>) -> Poll<Failure> {
        let stop_count = self.shard.stop_count.load(Ordering::Acquire);
        if stop_count == self.seen_stops {
            return Poll::Pending;
        }
        let entry = &mut self.shard.state.lock().entries[self.key as usize];
        Poll::Ready(match entry.stopped {
            Some(StopReason::Denied) => {
                Failure::PolicyChanged(entry.info.view.verdict.clone().unwrap_or_default())
            }
            Some(StopReason::PodGone) => Failure::PodGone,
            Some(StopReason::Aborted) => Failure::Drained,
            None => {
                entry.waker = Some(cx.waker().clone());
                self.seen_stops = stop_count;
                return Poll::Pending;
            }
        })
    }

    /// Records the verdict of the initial authorization.
    pub(crate) fn set_verdict(&self, verdict: Arc<str>) {
        self.shard.state.lock().entries[self.key as usize].set_verdict(verdict);
    }

    /// Records that an outbound connection is retried on another hop.
    pub(crate) fn set_hop(&self, view: ConnectionView) {
        self.shard.state.lock().entries[self.key as usize].info = SharedInfo::intern(None, view);
    }
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        let entries = &mut self.shard.state.lock().entries;
        entries.remove(self.key as usize);
        if entries.is_empty() && entries.capacity() > MAX_IDLE_CAPACITY {
            *entries = Slab::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ops::workers::Workers;

    fn track(
        connections: &ConnectionTracker,
        port: u16,
        attrs: Option<InboundAttributes>,
    ) -> TrackedConnection {
        let worker = Workers::start(1).expect("starts").assign_home();
        let view = ConnectionView {
            src: SocketAddr::new([10, 0, 0, 1].into(), port),
            original_dst: None,
            actual_dst: ([10, 0, 0, 2], 80).into(),
            protocol: "TCP",
            verdict: None,
        };
        connections.track(worker, attrs, view)
    }

    fn stopped(tracked: &mut TrackedConnection) -> Poll<Failure> {
        tracked.poll_stopped(&Context::from_waker(Waker::noop()))
    }

    fn to_port(port: u16) -> Option<InboundAttributes> {
        let destination = SocketAddr::new([10, 0, 0, 2].into(), port);
        Some(InboundAttributes {
            source_ip: [10, 0, 0, 1].into(),
            identity: None,
            claimed_caller: None,
            destination,
        })
    }

    #[test]
    fn only_newly_denied_connections_are_stopped_and_only_once() {
        let connections = ConnectionTracker::new(1);
        let mut allowed = track(&connections, 1, to_port(80));
        let mut denied = track(&connections, 2, to_port(81));
        let mut outbound = track(&connections, 3, None);
        assert!(stopped(&mut denied).is_pending());
        let authorize = |attrs: &InboundAttributes| match attrs.destination.port() {
            81 => ReauthResult::Stop("no more".into()),
            _ => ReauthResult::Keep("allowed".into()),
        };
        assert_eq!(connections.reauthorize(authorize), 1);
        assert_eq!(connections.reauthorize(authorize), 0, "already stopped");
        denied.set_verdict("a first decision that comes late".into());
        assert!(
            matches!(stopped(&mut denied), Poll::Ready(Failure::PolicyChanged(reason)) if &*reason == "no more")
        );
        assert!(stopped(&mut allowed).is_pending() && stopped(&mut outbound).is_pending());
        let view = connections.view();
        assert_eq!(view.inbound[0].verdict.as_deref(), Some("allowed"));
        assert_eq!(view.outbound[0].src.port(), 3);
        assert_eq!((view.inbound.len(), view.outbound.len()), (2, 1));
    }

    #[test]
    fn pod_removal_stops_all_connections() {
        let connections = ConnectionTracker::new(1);
        let open = [
            track(&connections, 1, to_port(80)),
            track(&connections, 2, None),
        ];
        connections.stop_all(StopReason::PodGone);
        let late = track(&connections, 3, None);
        connections.stop_all(StopReason::Aborted);
        for mut connection in open.into_iter().chain([late]) {
            assert!(matches!(
                stopped(&mut connection),
                Poll::Ready(Failure::PodGone)
            ));
        }
    }

    #[test]
    fn dropped_connection_is_unregistered() {
        let connections = ConnectionTracker::new(1);
        let connection = track(&connections, 1, to_port(80));
        assert_eq!(connections.count(), 1);
        drop(connection);
        assert_eq!(connections.count(), 0);
    }
}
