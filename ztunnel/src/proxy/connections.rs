// SPDX-License-Identifier: Apache-2.0
//! Tracks the open connections of one pod and terminates those that a policy change denies.
//!
//! A connection is registered before it is first authorized, so a change in between is not missed. Also provides the
//! connection list of the admin API. Sharded by worker, so that opening a connection does not contend on a lock.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, Waker};

use admin_api::UnknownFields;
use admin_api::ztunnel as api;
use ops::workers::WorkerId;
use parking_lot::Mutex;
use slab::Slab;

use super::judge::{InboundAttributes, Next};
use super::network_policies::CheckedFlow;
use super::suspended::RelayCollector;
use crate::failure::Failure;
use crate::intern::Interner;

/// Slab capacity that a shard may retain however few connections it has.
const MAX_IDLE_CAPACITY: usize = 64;

/// The values of [`ConnectionView::protocol`].
pub(crate) const TCP: &str = "TCP";
pub(crate) const HBONE: &str = "HBONE";
pub(crate) const DOUBLE_HBONE: &str = "DOUBLEHBONE";
pub(crate) const LINKERD: &str = "LINKERD";
pub(crate) const SAME_NODE: &str = "SAMENODE";
pub(crate) const UDP: &str = "UDP";
pub(crate) const CONNECT_UDP: &str = "CONNECTUDP";

/// One connection as the admin view shows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionView {
    pub src: SocketAddr,
    pub original_dst: Option<RequestedDestination>,
    pub actual_dst: SocketAddr,
    pub protocol: &'static str,
    /// The latest authorization decision, as text. Policies are enforced only on inbound.
    pub verdict: Option<Arc<str>>,
    /// The original destination of an outbound TCP connection that passes no waypoint or gateway.
    pub direct_to: Option<SocketAddr>,
}

/// The destination that the client requested.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum RequestedDestination {
    Address(SocketAddr),
    Host(Arc<str>),
}

impl From<ConnectionView> for api::Connection {
    fn from(view: ConnectionView) -> Self {
        Self {
            src: view.src,
            original_dst: view.original_dst.map(|requested| match requested {
                RequestedDestination::Address(address) => address.to_string(),
                RequestedDestination::Host(host) => host.to_string(),
            }),
            actual_dst: view.actual_dst,
            protocol: view.protocol.into(),
            verdict: view.verdict,
            unknown_fields: UnknownFields::new(),
        }
    }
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

/// What the task that relays a connection is asked to do.
pub(crate) enum Signal {
    Stop(Failure),
    /// Suspend the relay between two sockets. Dropping the collector declines.
    Suspend(Arc<RelayCollector>),
}

/// The interned state of a connection: everything but the source port, which is 0 here.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SharedInfo {
    /// `None` for outbound connections.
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
    /// Whether it skipped its destination's waypoint at the last check.
    skips_waypoint: bool,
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
    /// Number of signals so far. While it is unchanged, a running connection knows without locking that it has none.
    stop_count: AtomicU32,
}

#[derive(Default)]
struct ShardState {
    entries: Slab<Entry>,
    /// Also applies to connections that are registered later.
    all_stopped: Option<StopReason>,
    /// Requests to suspend that their connections have not seen yet, by key.
    suspending: HashMap<usize, Arc<RelayCollector>>,
    /// What NetworkPolicies decide, by key. Apart from the entries, so that it takes no memory while none is enforced.
    flows: foldhash::HashMap<usize, CheckedFlow>,
}

impl Shard {
    /// Returns true if the entry is stopped by this call.
    fn reauthorize(
        &self,
        entry: &mut Entry,
        authorize: &impl Fn(&InboundAttributes) -> ReauthResult,
    ) -> bool {
        match entry.info.attrs.as_ref().map(authorize) {
            None => false,
            Some(ReauthResult::Keep(verdict)) => {
                entry.set_verdict(verdict);
                false
            }
            Some(ReauthResult::Stop(reason)) => {
                entry.set_verdict(reason);
                self.stop(entry, StopReason::Denied)
            }
        }
    }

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
            skips_waypoint: false,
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
                stopped += usize::from(shard.reauthorize(entry, &authorize));
            }
        }
        stopped
    }

    /// Stops the connections that NetworkPolicies deny.
    pub(crate) fn recheck_flows(&self, store: &mesh::Store, network: &str) {
        for shard in &self.shards {
            let ShardState { entries, flows, .. } = &mut *shard.state.lock();
            flows.retain(|key, flow| {
                let Err(denial) = flow.recheck(store, network) else {
                    return true;
                };
                entries[*key].set_verdict(denial.to_string().into());
                shard.stop(&mut entries[*key], StopReason::Denied);
                false
            });
        }
    }

    /// Stops the direct connections whose destination has a waypoint at this call and had one at the previous call.
    /// Returns how many.
    pub(crate) fn drain_direct(&self, mut has_waypoint: impl FnMut(SocketAddr) -> bool) -> usize {
        let mut stopped = 0;
        for shard in &self.shards {
            for (_, entry) in &mut shard.state.lock().entries {
                let skips = entry.info.view.direct_to.is_some_and(&mut has_waypoint);
                if std::mem::replace(&mut entry.skips_waypoint, skips) && skips {
                    entry.set_verdict("its destination now has a waypoint".into());
                    stopped += usize::from(shard.stop(entry, StopReason::Denied));
                }
            }
        }
        stopped
    }

    /// The open connections that differ in more than their source port.
    fn distinct(&self) -> HashSet<Arc<SharedInfo>> {
        let mut all = HashSet::new();
        for shard in &self.shards {
            let entries = &shard.state.lock().entries;
            all.extend(entries.iter().map(|(_, entry)| Arc::clone(&entry.info)));
        }
        all
    }

    /// The inbound ones of those.
    pub(crate) fn distinct_inbound(&self) -> Vec<InboundAttributes> {
        let all = self.distinct().into_iter();
        all.filter_map(|info| info.attrs.clone()).collect()
    }

    /// The outbound ones of those, with the source port 0.
    pub(crate) fn distinct_outbound(&self) -> Vec<ConnectionView> {
        let outbound = self
            .distinct()
            .into_iter()
            .filter(|info| info.attrs.is_none());
        outbound.map(|info| info.view.clone()).collect()
    }

    /// Stops the connections that an entry of [`Self::distinct_outbound`] stands for.
    pub(crate) fn stop_outbound(&self, view: &ConnectionView, reason: &Arc<str>) {
        for shard in &self.shards {
            for (_, entry) in &mut shard.state.lock().entries {
                if entry.info.attrs.is_none() && entry.info.view == *view {
                    entry.set_verdict(Arc::clone(reason));
                    shard.stop(entry, StopReason::Denied);
                }
            }
        }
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

    /// Asks up to `limit` relays between two sockets to suspend into `collector`, starting at position `from` in the
    /// worker's list. Returns the position at which to continue, or `None` if it found no relay.
    pub(crate) fn suspend_relays(
        &self,
        worker: WorkerId,
        from: usize,
        limit: usize,
        collector: &Arc<RelayCollector>,
    ) -> Option<usize> {
        let shard = &self.shards[worker.index()];
        let state = &mut *shard.state.lock();
        shard.stop_count.fetch_add(1, Ordering::Release);
        let relays = (from..state.entries.capacity()).filter_map(|key| {
            let entry = state.entries.get(key)?;
            // The source's task relays a same-node connection, and suspends both of its entries.
            let is_relay = match entry.info.view.protocol {
                SAME_NODE => entry.info.attrs.is_none(),
                protocol => protocol == TCP,
            };
            // Only a connection that is being relayed, and is not stopped, has a waker.
            Some((key, entry.waker.as_ref().filter(|_| is_relay)?))
        });
        let mut next = None;
        for (key, waker) in relays.take(limit) {
            state.suspending.insert(key, Arc::clone(collector));
            waker.wake_by_ref();
            next = Some(key + 1);
        }
        next
    }

    /// The number of connections with this [`ConnectionView::protocol`].
    pub(crate) fn count_of(&self, protocol: &str) -> usize {
        let count = |shard: &Arc<Shard>| {
            let entries = &shard.state.lock().entries;
            let has_protocol = |(_, entry): &(usize, &Entry)| entry.info.view.protocol == protocol;
            entries.iter().filter(has_protocol).count()
        };
        self.shards.iter().map(count).sum()
    }

    pub(crate) fn count(&self) -> usize {
        self.shards
            .iter()
            .map(|shard| shard.state.lock().entries.len())
            .sum()
    }

    pub(crate) fn view(&self) -> api::Connections {
        let mut all = api::Connections::default();
        for shard in &self.shards {
            for (_, entry) in &shard.state.lock().entries {
                let mut view = entry.info.view.clone();
                view.src.set_port(entry.port);
                match entry.info.attrs {
                    Some(_) => all.inbound.push(view.into()),
                    None => all.outbound.push(view.into()),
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
        match self.poll_signal(cx) {
            Poll::Ready(Signal::Stop(failure)) => Poll::Ready(failure),
            Poll::Ready(Signal::Suspend(_)) | Poll::Pending => Poll::Pending,
        }
    }

    /// Like [`Self::poll_stopped`], and also reports a request to suspend, after which the task is still woken.
    pub(crate) fn poll_signal(&mut self, cx: &Context<'_>) -> Poll<Signal> {
        let stop_count = self.shard.stop_count.load(Ordering::Acquire);
        if stop_count == self.seen_stops {
            return Poll::Pending;
        }
        let state = &mut *self.shard.state.lock();
        let entry = &mut state.entries[self.key as usize];
        Poll::Ready(Signal::Stop(match entry.stopped {
            Some(StopReason::Denied) => {
                Failure::PolicyChanged(entry.info.view.verdict.clone().unwrap_or_default())
            }
            Some(StopReason::PodGone) => Failure::PodGone,
            Some(StopReason::Aborted) => Failure::Drained,
            None => {
                entry.waker = Some(cx.waker().clone());
                self.seen_stops = stop_count;
                let collector = state.suspending.remove(&(self.key as usize));
                return collector.map_or(Poll::Pending, |to| Poll::Ready(Signal::Suspend(to)));
            }
        }))
    }

    /// The arguments with which the connection can be tracked again.
    pub(crate) fn describe(&self) -> (Option<InboundAttributes>, ConnectionView) {
        let entry = &self.shard.state.lock().entries[self.key as usize];
        let SharedInfo { attrs, mut view } = SharedInfo::clone(&entry.info);
        view.src.set_port(entry.port);
        (attrs, view)
    }

    /// Re-authorizes the connection if it is inbound. Returns true if that stops it.
    pub(crate) fn reauthorize(
        &self,
        authorize: impl Fn(&InboundAttributes) -> ReauthResult,
    ) -> bool {
        let entry = &mut self.shard.state.lock().entries[self.key as usize];
        self.shard.reauthorize(entry, &authorize)
    }

    /// Records the result of the initial authorization.
    pub(crate) fn admit(&self, verdict: Arc<str>, next: Next) {
        let entry = &mut self.shard.state.lock().entries[self.key as usize];
        if entry.stopped.is_none() {
            let SharedInfo {
                mut attrs,
                mut view,
            } = SharedInfo::clone(&entry.info);
            if let Some(attrs) = &mut attrs {
                attrs.next = next;
            }
            view.verdict = Some(verdict);
            entry.info = SharedInfo::intern(attrs, view);
        }
    }

    pub(crate) fn set_flow(&self, flow: CheckedFlow) {
        self.shard
            .state
            .lock()
            .flows
            .insert(self.key as usize, flow);
    }

    pub(crate) fn flow(&self) -> Option<CheckedFlow> {
        self.shard
            .state
            .lock()
            .flows
            .get(&(self.key as usize))
            .cloned()
    }

    /// Records that an outbound connection is retried on another hop.
    pub(crate) fn set_hop(&self, view: ConnectionView) {
        self.shard.state.lock().entries[self.key as usize].info = SharedInfo::intern(None, view);
    }
}

impl Drop for TrackedConnection {
    fn drop(&mut self) {
        let state = &mut *self.shard.state.lock();
        if !state.suspending.is_empty() {
            state.suspending.remove(&(self.key as usize));
        }
        if !state.flows.is_empty() {
            state.flows.remove(&(self.key as usize));
        }
        let entries = &mut state.entries;
        entries.remove(self.key as usize);

        // Free the capacity left by a burst. That can visit every slot, so it runs only when the count has halved.
        let (open, capacity) = (entries.len(), entries.capacity());
        let is_sparse = capacity > MAX_IDLE_CAPACITY && open <= capacity / 4;
        if is_sparse && (open == 0 || open.is_power_of_two()) {
            entries.shrink_to_fit();
            state.flows.shrink_to_fit();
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
            direct_to: attrs.is_none().then(|| ([10, 96, 0, 1], port).into()),
        };
        connections.track(worker, attrs, view)
    }

    fn stopped(tracked: &mut TrackedConnection) -> Poll<Failure> {
        tracked.poll_stopped(&Context::from_waker(Waker::noop()))
    }

    fn to_port(port: u16) -> Option<InboundAttributes> {
        let destination = SocketAddr::new([10, 0, 0, 2].into(), port);
        let (source, protocol) = ([10, 0, 0, 1].into(), network_policy::Protocol::Tcp);
        Some(InboundAttributes::new(source, None, destination, protocol))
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
        denied.admit("a first decision that comes late".into(), Next::Application);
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
    fn a_direct_connection_is_stopped_at_the_second_check_that_finds_a_waypoint() {
        let connections = ConnectionTracker::new(1);
        let mut skipping = track(&connections, 1, None);
        let mut detached_again = track(&connections, 2, None);
        let mut inbound = track(&connections, 1, to_port(80));

        assert_eq!(connections.drain_direct(|_| true), 0);
        assert_eq!(connections.drain_direct(|to| to.port() == 1), 1);
        assert_eq!(connections.drain_direct(|_| true), 0);
        assert!(stopped(&mut skipping).is_ready());
        assert!(stopped(&mut detached_again).is_pending() && stopped(&mut inbound).is_pending());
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
    fn capacity_of_a_burst_is_freed_while_an_earlier_connection_stays_open() {
        let connections = ConnectionTracker::new(1);
        let mut open: Vec<_> = (1..=100)
            .map(|port| track(&connections, port, None))
            .collect();
        open.truncate(1);
        assert_eq!(connections.shards[0].state.lock().entries.capacity(), 1);
        assert_eq!(connections.view().outbound[0].src.port(), 1);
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
