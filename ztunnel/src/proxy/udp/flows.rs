// SPDX-License-Identifier: Apache-2.0
//! A pod's table of UDP flows, and the sockets with which their datagrams are sent.

use std::future::poll_fn;
use std::hash::BuildHasher as _;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Deref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use capture::Netns;
use capture::contract::{Mark, UDP_DELIVERED_MARK, UDP_PASSED_MARK, UDP_PASSED_REPLY_MARK};
use capture::udp::{Envelope, Sender};
use foldhash::HashMap;
use foldhash::fast::FixedState;
use hbone::Meter;
use hbone::datagrams::{QueueBudget, SendQueue};
use parking_lot::Mutex;
use proxy_core::udp::{Activity, CHECK_INTERVAL, DropReason, count_dropped, count_eviction};
use spiffe::SpiffeId;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::tunnelled::TunnelledAddresses;
use crate::config::UdpConfig;
use crate::failure::Failure;
use crate::proxy::connections::TrackedConnection;

/// The addresses of a flow, as the pod's application sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Ends {
    pub local: SocketAddr,
    pub remote: SocketAddr,
}

/// Each kind has its own limit, so that unauthenticated senders cannot evict the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Outbound,
    /// From a tunnel.
    Inbound,
    /// From the network.
    Plaintext,
}

/// What happens to a flow's captured datagrams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Handling {
    /// They wait for a decision, or for the flow's stream.
    Queue,
    Pass,
    Drop,
}

pub(super) struct Flow {
    pub ends: Ends,
    pub kind: Kind,
    pub queue: SendQueue,
    /// Replies in plaintext that wait for the flow's decision.
    held_replies: SendQueue,
    pub activity: Activity,
    /// Where an outbound flow's tunnel leads.
    pub endpoint: Mutex<Option<SocketAddr>>,
    /// The identity at the other end of its tunnel.
    pub peer: OnceLock<SpiffeId>,
    /// Cancelled when this process stops serving the pod's UDP.
    pub finish: CancellationToken,
    /// Set for an outbound flow that a server's reply began, after its inbound flow had ended.
    pub is_reversed: AtomicBool,
    /// Set while a plaintext flow's replies are dropped, because its client seems to have moved to a tunnel.
    pub awaits_client: AtomicBool,
    /// Set if the flow was used in that state, so its client has not moved.
    pub needs_prompt: AtomicBool,
    /// Set if its server sees the client's own port.
    keeps_port: AtomicBool,
    handling: Mutex<Handling>,
    meter: OnceLock<Arc<Meter>>,
    evicted: Notify,
}

impl Flow {
    pub(super) fn handling(&self) -> Handling {
        *self.handling.lock()
    }

    /// Ends the flow's task, and resets its stream.
    pub(super) fn evict(&self) {
        self.evicted.notify_one();
    }

    /// A flow that is metered and still queues does not take plaintext.
    pub(super) fn hold_reply(&self, payload: &[u8]) {
        if self.meter.get().is_some() {
            count_dropped(DropReason::Plaintext, 1);
        } else if !self.held_replies.push(payload) {
            count_dropped(DropReason::QueueFull, 1);
        }
    }

    pub(super) fn enqueue(&self, payload: &[u8]) {
        if !self.queue.push(payload) {
            count_dropped(DropReason::QueueFull, 1);
        } else if let Some(meter) = self.meter.get() {
            meter.add_forwarded(payload.len(), 0);
        }
    }
}

#[derive(Default)]
struct Table {
    /// By [`Kind`]. Of the first two, at most one has a flow for the same ends.
    flows: [HashMap<Ends, Arc<Flow>>; 3],
    finish: CancellationToken,
}

impl Table {
    fn sending(&self, ends: Ends) -> Option<&Arc<Flow>> {
        self.flows[..Kind::Plaintext as usize]
            .iter()
            .find_map(|flows| flows.get(&ends))
    }

    /// Returns the flow that it replaces.
    fn put(&mut self, flow: &Arc<Flow>, limit: usize) -> Option<Arc<Flow>> {
        let competing = if flow.kind == Kind::Plaintext {
            &mut []
        } else {
            &mut self.flows[..Kind::Plaintext as usize]
        };
        let replaced = competing
            .iter_mut()
            .find_map(|flows| flows.remove(&flow.ends));

        let flows = &mut self.flows[flow.kind as usize];
        if flows.len() >= limit
            && let Some(oldest) = flows
                .values()
                .min_by_key(|flow| flow.activity.rank())
                .cloned()
        {
            flows.remove(&oldest.ends);
            oldest.evict();
            count_eviction();
        }
        flows.insert(flow.ends, Arc::clone(flow));
        replaced
    }
}

/// The sockets that send with one mark.
struct Senders {
    mark: Mark,
    /// Each is opened at its first use.
    by_family: [OnceLock<Sender>; 2],
}

impl Senders {
    fn new(mark: Mark) -> Self {
        Self {
            mark,
            by_family: Default::default(),
        }
    }

    fn get(&self, netns: &Netns, source: IpAddr) -> io::Result<&Sender> {
        let slot = &self.by_family[usize::from(source.is_ipv6())];
        match slot.get() {
            Some(sender) => Ok(sender),
            None => Sender::open(netns, source, self.mark.value)
                .map(|sender| slot.get_or_init(|| sender)),
        }
    }
}

pub(crate) struct Flows {
    netns: Netns,
    config: UdpConfig,
    table: Mutex<Table>,
    budget: QueueBudget,
    pub(super) tunnelled: TunnelledAddresses,
    passing: Senders,
    passing_replies: Senders,
    delivering: Senders,
}

impl Flows {
    pub(super) fn new(netns: Netns, config: UdpConfig) -> Self {
        Self {
            netns,
            config,
            table: Mutex::default(),
            budget: QueueBudget::default(),
            tunnelled: TunnelledAddresses::new(config),
            passing: Senders::new(UDP_PASSED_MARK),
            passing_replies: Senders::new(UDP_PASSED_REPLY_MARK),
            delivering: Senders::new(UDP_DELIVERED_MARK),
        }
    }

    /// The flow that takes the application's datagrams.
    pub(super) fn sending(&self, ends: Ends) -> Option<Arc<Flow>> {
        self.table.lock().sending(ends).cloned()
    }

    pub(super) fn plaintext(&self, ends: Ends) -> Option<Arc<Flow>> {
        self.table.lock().flows[Kind::Plaintext as usize]
            .get(&ends)
            .cloned()
    }

    /// Adds a flow, which takes over the queued datagrams of one that it replaces. At the limit, it evicts the flow that has
    /// been idle for longest: most flows of a protocol like DNS are over long before their timeout.
    pub(super) fn insert(self: &Arc<Self>, ends: Ends, kind: Kind) -> Entry {
        let mut table = self.table.lock();
        let flow = self.new_flow(ends, kind, table.finish.clone());
        if let Some(replaced) = table.put(&flow, self.config.max_flows) {
            replaced
                .queue
                .take()
                .payloads()
                .for_each(|payload| flow.enqueue(payload));
        }
        Entry {
            flows: Arc::clone(self),
            flow,
            replies: None,
        }
    }

    /// An outbound flow of the proxy's own, whose replies go to a channel. It is not in the table, so a hot restart does not end it.
    pub(super) fn detached(self: &Arc<Self>, ends: Ends, replies: mpsc::Sender<Vec<u8>>) -> Entry {
        let flow = self.new_flow(ends, Kind::Outbound, CancellationToken::new());
        Entry {
            flows: Arc::clone(self),
            flow,
            replies: Some(replies),
        }
    }

    fn new_flow(&self, ends: Ends, kind: Kind, finish: CancellationToken) -> Arc<Flow> {
        Arc::new(Flow {
            ends,
            kind,
            queue: SendQueue::new(self.budget.clone()),
            held_replies: SendQueue::new(self.budget.clone()),
            activity: Activity::default(),
            endpoint: Mutex::default(),
            peer: OnceLock::new(),
            finish,
            is_reversed: AtomicBool::new(false),
            awaits_client: AtomicBool::new(false),
            needs_prompt: AtomicBool::new(false),
            keeps_port: AtomicBool::new(false),
            handling: Mutex::new(Handling::Queue),
            meter: OnceLock::new(),
            evicted: Notify::new(),
        })
    }

    /// Asks all flows to finish, and returns them.
    pub(super) fn stop(&self) -> Vec<Arc<Flow>> {
        let mut table = self.table.lock();
        table.finish.cancel();
        std::mem::take(&mut table.flows)
            .into_iter()
            .flat_map(HashMap::into_values)
            .collect()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.table.lock().finish.is_cancelled()
    }

    pub(super) fn restart(&self) {
        *self.table.lock() = Table::default();
    }

    /// Sends captured datagrams on, with their own addresses.
    pub(super) fn pass(&self, flow: &Flow, envelope: Envelope, payloads: &[&[u8]]) {
        let client = if flow.kind == Kind::Outbound {
            flow.ends.local
        } else {
            flow.ends.remote
        };
        let senders = if envelope.source == client {
            &self.passing
        } else {
            &self.passing_replies
        };
        self.send(senders, flow, envelope, payloads);
    }

    /// Notes in the kernel that a plaintext flow has moved to a tunnel, so that its replies stay out of plaintext if that fails.
    /// The client's next datagram would do the same, but it may only be listening.
    pub(super) fn mark_tunnelled(&self, reply: Envelope) {
        if let Ok(sender) = self.delivering.get(&self.netns, reply.source.ip()) {
            let _dropped_by_the_rules = sender.send(reply, &[&[]]);
        }
    }

    fn send(&self, senders: &Senders, flow: &Flow, envelope: Envelope, mut payloads: &[&[u8]]) {
        if let Some(meter) = flow.meter.get() {
            let bytes = payloads.iter().map(|payload| payload.len()).sum();
            if envelope.source == flow.ends.local {
                meter.add_forwarded(bytes, 0);
            } else {
                meter.add_forwarded(0, bytes);
            }
        }

        while !payloads.is_empty() {
            let sent = senders
                .get(&self.netns, envelope.source.ip())
                .and_then(|sender| sender.send(envelope, payloads));
            let done = sent.unwrap_or_else(|error| {
                debug!(src = %envelope.source, dst = %envelope.destination, %error, "failed to send a datagram");
                count_dropped(DropReason::SendFailed, 1);
                1
            });
            payloads = &payloads[done..];
        }
    }
}

/// The handle of a flow's task. Dropping it removes the flow from the table.
pub(super) struct Entry {
    flows: Arc<Flows>,
    flow: Arc<Flow>,
    /// Set if the application is not the flow's end.
    replies: Option<mpsc::Sender<Vec<u8>>>,
}

impl Deref for Entry {
    type Target = Flow;

    fn deref(&self) -> &Flow {
        &self.flow
    }
}

impl Entry {
    pub(super) fn flow(&self) -> Arc<Flow> {
        Arc::clone(&self.flow)
    }

    pub(super) fn tunnelled(&self) -> &TunnelledAddresses {
        &self.flows.tunnelled
    }

    /// The client's address as the server is to see it. If one socket reaches the same endpoint by two addresses, such as those of two
    /// Services, the later flow gets another port, as under kube-proxy. The server's replies would otherwise be ambiguous.
    pub(super) fn source_at(&self, endpoint: SocketAddr) -> SocketAddr {
        let Ends { mut local, remote } = self.ends;
        let table = self.flows.table.lock();
        let is_taken = table.flows[Kind::Outbound as usize]
            .iter()
            .any(|(ends, other)| {
                ends.local == local
                    && ends.remote != remote
                    && other.keeps_port.load(Ordering::Relaxed)
                    && *other.endpoint.lock() == Some(endpoint)
            });

        self.keeps_port.store(!is_taken, Ordering::Relaxed);
        if is_taken {
            // Above Linux's ephemeral ports, and the same when the flow starts again.
            let hash = FixedState::default().hash_one(self.ends);
            local.set_port(61_000 + (hash % 4536) as u16);
        }
        local
    }

    /// Counts the bytes of a tunnelled flow, starting with those that are queued.
    pub(super) fn start_metering(&self, meter: &Arc<Meter>) {
        self.meter.get_or_init(|| Arc::clone(meter));
        count_dropped(
            DropReason::Plaintext,
            self.held_replies.take().payloads().count(),
        );
        self.queue
            .take()
            .payloads()
            .for_each(|payload| self.enqueue(payload));
    }

    /// Passes the flow's datagrams on, until this process stops serving it. Runs on the worker that reads them.
    pub(super) async fn pass(&self, first: Envelope, meter: &Arc<Meter>) -> Result<(), Failure> {
        self.meter.get_or_init(|| Arc::clone(meter));
        *self.handling.lock() = Handling::Pass;
        if self.awaits_client.load(Ordering::Relaxed) {
            count_dropped(
                DropReason::Plaintext,
                self.held_replies.take().payloads().count(),
            );
        }
        for (queue, envelope) in [(&self.queue, first), (&self.held_replies, first.reversed())] {
            self.flows
                .pass(self, envelope, &Vec::from_iter(queue.take().payloads()));
        }
        self.finish.cancelled().await;
        Ok(())
    }

    /// Notes in the kernel that the application's flow has a tunnel, even if it never gets a reply. The note outlasts a crash.
    pub(super) fn mark_tunnelled(&self) {
        if self.replies.is_none() {
            self.flows
                .mark_tunnelled(Envelope::new(self.ends.local, self.ends.remote));
        }
    }

    /// Sends an empty reply in plaintext, on which the ztunnel of a client that only listens opens the flow's tunnel.
    pub(super) fn prompt_client(&self) {
        let reply = Envelope::new(self.ends.local, self.ends.remote);
        self.flows
            .send(&self.flows.passing_replies, self, reply, &[&[]]);
    }

    /// Hands a tunnel's datagrams to the application.
    pub(super) fn deliver(&self, payloads: &[&[u8]]) {
        let flows = &self.flows;
        self.activity.touch();
        if let Some(replies) = &self.replies {
            let refused = payloads
                .iter()
                .filter(|payload| replies.try_send(payload.to_vec()).is_err());
            count_dropped(DropReason::QueueFull, refused.count());
            self.meter.get().inspect(|meter| {
                meter.add_forwarded(0, payloads.iter().map(|payload| payload.len()).sum())
            });
            return;
        }

        // If a client has two streams with one port, the reply is for the latest request.
        if self.kind == Kind::Inbound {
            let mut table = flows.table.lock();
            if table.sending(self.ends).is_none_or(|current| {
                !Arc::ptr_eq(current, &self.flow) && current.peer == self.peer
            }) {
                table.put(&self.flow, flows.config.max_flows);
            }
        }
        flows.send(
            &flows.delivering,
            self,
            Envelope::new(self.ends.remote, self.ends.local),
            payloads,
        );
    }

    /// Runs `work`, unless the flow is evicted first.
    pub(super) async fn unless_evicted<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = work => Some(output),
            () = self.evicted.notified() => None,
        }
    }

    /// Runs `work` until the flow is denied, is evicted, has been idle for too long, or its route is no longer current.
    pub(super) async fn supervise(
        &self,
        tracked: &mut TrackedConnection,
        is_current: impl FnMut() -> bool,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        tokio::select! {
            biased;
            failure = poll_fn(|cx| tracked.poll_stopped(cx)) => Err(failure),
            result = work => result,
            () = self.evicted.notified() => Ok(()),
            () = self.activity.expired(self.flows.config.idle_timeout, is_current) => Ok(()),
        }
    }

    /// Keeps a flow that has failed for a moment, so that not each of its datagrams is an attempt with a log line.
    pub(super) async fn block(&self) {
        *self.handling.lock() = Handling::Drop;
        self.linger().await;
    }

    /// Keeps the flow and its queue for a moment.
    pub(super) async fn linger(&self) {
        self.finish
            .run_until_cancelled(self.unless_evicted(tokio::time::sleep(CHECK_INTERVAL)))
            .await;
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let flows = &mut self.flows.table.lock().flows[self.flow.kind as usize];
        if flows
            .get(&self.flow.ends)
            .is_some_and(|current| Arc::ptr_eq(current, &self.flow))
        {
            flows.remove(&self.flow.ends);
        }
        for queue in [&self.flow.queue, &self.flow.held_replies] {
            count_dropped(DropReason::NoFlow, queue.take().payloads().count());
        }
    }
}
