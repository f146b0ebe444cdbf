// SPDX-License-Identifier: Apache-2.0
//! The state of one request or connection that its plugins share with the task that serves it. No guest calls.

use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use l7_rules::plugin::{OnFailure, PluginKind, PluginRef};
use parking_lot::Mutex;
use wasm::{Reservation, Status, StreamType};

use super::head::Head;
use super::properties::{Connection, RequestFacts};
use super::stored::StoredProperties;
use crate::failure::{Failure, PluginFault};

pub(super) type SharedExchange = Arc<Mutex<Exchange>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the client.
    Request,
    /// To the client.
    Response,
}

impl Direction {
    pub(super) fn stream_type(self, kind: PluginKind) -> StreamType {
        match (kind, self) {
            (PluginKind::Http, Self::Request) => StreamType::Request,
            (PluginKind::Http, Self::Response) => StreamType::Response,
            (PluginKind::Network, Self::Request) => StreamType::Downstream,
            (PluginKind::Network, Self::Response) => StreamType::Upstream,
        }
    }
}

impl From<StreamType> for Direction {
    fn from(stream: StreamType) -> Self {
        match stream {
            StreamType::Request | StreamType::Downstream => Self::Request,
            StreamType::Response | StreamType::Upstream => Self::Response,
        }
    }
}

/// Why a stream does not go on.
#[derive(Debug)]
pub(crate) enum Interrupt {
    Reply(Box<PluginReply>),
    /// The fault is `Closed` if the guest asked for it.
    Failed(Failure),
}

/// A guest's local response.
#[derive(Debug)]
pub(crate) struct PluginReply {
    pub(crate) plugin: Arc<str>,
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    pub(crate) grpc_status: Option<u8>,
    /// For the access log.
    pub(crate) reason: Arc<str>,
}

impl Interrupt {
    /// The failure of a stream that can no longer carry a reply.
    pub(crate) fn failure(&self) -> Failure {
        match self {
            Self::Reply(reply) => reply.failure(),
            Self::Failed(failure) => failure.clone(),
        }
    }
}

impl PluginReply {
    pub(crate) fn failure(&self) -> Failure {
        Failure::Plugin {
            name: Arc::clone(&self.plugin),
            fault: PluginFault::Replied,
            reason: Arc::clone(&self.reason),
        }
    }
}

pub(super) struct Exchange {
    pub(super) kind: PluginKind,
    pub(super) connection: Arc<dyn Connection>,
    /// `None` for a network plugin.
    pub(super) request: Option<RequestFacts>,
    /// By direction. They stay after they are forwarded, for properties and `proxy_on_log`.
    pub(super) heads: [Option<Head>; 2],
    pub(super) slots: Vec<Slot>,
    /// The slot of the plugin that last changed a message, which is named if the message is invalid.
    pub(super) last_editor: Option<usize>,
    pub(super) properties: StoredProperties,
    /// The first one that has not been handled.
    interrupt: Option<Interrupt>,
    /// Set by the first interrupt: no more of the request's body passes.
    request_failure: Option<Failure>,
    /// The task that waits for headers to be released, or for an interrupt.
    waker: Option<Waker>,
}

/// One plugin's part of a stream.
pub(super) struct Slot {
    pub(super) plugin: Arc<str>,
    on_failure: OnFailure,
    /// Set after the plugin has failed, or its context has ended. It no longer affects the stream.
    pub(super) is_bypassed: bool,
    /// Set from `proxy_on_log` on.
    pub(super) is_logged: bool,
    /// Set while a network plugin delays the upstream connection.
    pub(super) is_opening: bool,
    /// By direction.
    pub(super) flows: [Flow; 2],
    /// What the plugin has written or holds back. Only a foreign plugin has a budget.
    pub(super) memory: Reservation,
}

impl Slot {
    pub(super) fn foreign_namespace(&self) -> Option<&str> {
        self.memory
            .has_budget()
            .then(|| self.plugin.split('/').nth(1).unwrap_or_default())
    }
}

/// One direction of a stream at one plugin.
#[derive(Default)]
pub(super) struct Flow {
    /// What the guest was last shown and may edit, until it is forwarded.
    pub(super) stage: Option<Stage>,
    /// Set during a callback, and afterwards while the guest pauses.
    pub(super) is_held: bool,
    /// Set while data has yet to pass the guest.
    pub(super) is_open: bool,
    pub(super) buffer: Bytes,
    /// The largest size of `buffer` that has been charged.
    pub(super) charged_bytes: usize,
    pub(super) trailers: Option<Box<Head>>,
    /// The task that reads this direction's data.
    pub(super) waker: Option<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Headers,
    Data,
    Trailers,
}

impl Flow {
    pub(super) fn append(&mut self, data: Bytes) {
        if self.buffer.is_empty() {
            self.buffer = data;
        } else {
            self.splice(self.buffer.len()..self.buffer.len(), &data);
        }
    }

    /// Copies the buffer only if it is shared.
    pub(super) fn splice(&mut self, range: Range<usize>, data: &[u8]) {
        let mut bytes = Vec::from(std::mem::take(&mut self.buffer));
        let tail = bytes.split_off(range.end);
        bytes.truncate(range.start);
        bytes.extend_from_slice(data);
        bytes.extend_from_slice(&tail);
        self.buffer = bytes.into();
    }
}

pub(super) fn register(slot: &mut Option<Waker>, waker: &Waker) {
    match slot {
        Some(registered) => registered.clone_from(waker),
        None => *slot = Some(waker.clone()),
    }
}

fn wake(slot: &mut Option<Waker>) {
    if let Some(waker) = slot.take() {
        waker.wake();
    }
}

impl Exchange {
    pub(super) fn new(connection: Arc<dyn Connection>, request: Option<RequestFacts>) -> Self {
        Self {
            kind: match request {
                Some(_) => PluginKind::Http,
                None => PluginKind::Network,
            },
            connection,
            request,
            heads: [None, None],
            slots: Vec::with_capacity(1),
            last_editor: None,
            properties: StoredProperties::default(),
            interrupt: None,
            request_failure: None,
            waker: None,
        }
    }

    pub(super) fn add_slot(&mut self, plugin: &PluginRef) -> usize {
        self.slots.push(Slot {
            plugin: Arc::clone(&plugin.name),
            on_failure: plugin.on_failure,
            is_bypassed: false,
            is_logged: false,
            is_opening: false,
            flows: Default::default(),
            memory: Reservation::default(),
        });
        self.slots.len() - 1
    }

    pub(super) fn flow(&mut self, slot: usize, direction: Direction) -> &mut Flow {
        &mut self.slots[slot].flows[direction as usize]
    }

    /// Counts bytes against the plugin's budget until the stream ends. Without room, the stream fails.
    pub(super) fn charge(&mut self, slot: usize, bytes: usize) -> Result<(), Status> {
        self.slots[slot].memory.grow(bytes).map_err(|error| {
            self.abort(slot, PluginFault::OverBudget, error.to_string().into());
            Status::BadArgument
        })
    }

    /// Charges a buffer's growth. The charge stays with the data when that is forwarded.
    pub(super) fn charge_buffer(
        &mut self,
        slot: usize,
        direction: Direction,
    ) -> Result<(), Status> {
        let flow = self.flow(slot, direction);
        let growth = flow.buffer.len().saturating_sub(flow.charged_bytes);
        let charged = self.charge(slot, growth);

        let flow = self.flow(slot, direction);
        match charged {
            Ok(()) => flow.charged_bytes += growth,
            Err(_) => flow.buffer = Bytes::new(),
        }
        charged
    }

    pub(super) fn register(&mut self, waker: &Waker) {
        register(&mut self.waker, waker);
    }

    /// Lets go of what a plugin holds, from within the task that forwards it.
    pub(super) fn release(&mut self, slot: usize, direction: Direction) {
        self.flow(slot, direction).is_held = false;
        if direction == Direction::Request && std::mem::take(&mut self.slots[slot].is_opening) {
            wake(&mut self.waker);
        }
    }

    /// Like [`Self::release`], from any task.
    pub(super) fn resume(&mut self, slot: usize, direction: Direction) {
        self.release(slot, direction);
        wake(&mut self.flow(slot, direction).waker);
        wake(&mut self.waker);
    }

    pub(super) fn take_interrupt(&mut self) -> Option<Interrupt> {
        self.interrupt.take()
    }

    /// Why no more data may pass in this direction.
    pub(super) fn failure(&self, direction: Direction) -> Option<Failure> {
        match direction {
            Direction::Request => self.request_failure.clone(),
            Direction::Response => self.interrupt.as_ref().map(Interrupt::failure),
        }
    }

    pub(super) fn is_interrupted(&self) -> bool {
        self.request_failure.is_some()
    }

    /// Stops the stream, unless an earlier interrupt is about to.
    pub(super) fn interrupt(&mut self, interrupt: Interrupt) {
        if self.interrupt.is_some() {
            return;
        }
        let (facts, failure) = (self.connection.facts(), interrupt.failure());
        let is_error = match &interrupt {
            Interrupt::Reply(reply) => {
                facts
                    .recorder
                    .count_plugin_reply(&reply.plugin, reply.status);
                reply.status.as_u16() >= 400
            }
            Interrupt::Failed(_) => true,
        };
        // A connection is recorded when it closes.
        if is_error && self.kind == PluginKind::Http {
            facts.recorder.push_recent_failure(facts.info, &failure);
        }
        self.request_failure.get_or_insert(failure);
        self.interrupt = Some(interrupt);
        let flows = self.slots.iter_mut().flat_map(|slot| &mut slot.flows);
        flows.for_each(|flow| wake(&mut flow.waker));
        wake(&mut self.waker);
    }

    /// Stops the stream, whatever the plugin's fail strategy is. Returns the failure.
    pub(super) fn abort(&mut self, slot: usize, fault: PluginFault, reason: Arc<str>) -> Failure {
        let name = Arc::clone(&self.slots[slot].plugin);
        if self.interrupt.is_none() {
            let recorder = self.connection.facts().recorder;
            recorder.count_plugin_failure(&name, fault, OnFailure::Reject);
        }
        let failure = Failure::Plugin {
            name,
            fault,
            reason,
        };
        self.interrupt(Interrupt::Failed(failure.clone()));
        failure
    }

    /// Applies the fail strategy of a plugin that cannot go on with this stream.
    pub(super) fn fail(&mut self, slot: usize, fault: PluginFault, reason: Arc<str>) {
        if std::mem::replace(&mut self.slots[slot].is_bypassed, true) {
            return;
        }
        match self.slots[slot].on_failure {
            OnFailure::Reject => drop(self.abort(slot, fault, reason)),
            OnFailure::Bypass => {
                let recorder = self.connection.facts().recorder;
                recorder.count_plugin_failure(&self.slots[slot].plugin, fault, OnFailure::Bypass);
            }
        }
        self.resume(slot, Direction::Request);
        self.resume(slot, Direction::Response);
    }
}
