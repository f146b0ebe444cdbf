// SPDX-License-Identifier: Apache-2.0
//! The pool entry of one endpoint: its idle and HTTP/2 connections, pending connects and waiting requests.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::client::conn::http1;
use l7_rules::detect::HttpVersion;
use l7_rules::traffic::ConnectionSettings;
use proxy_core::telemetry::WorkloadLabels;
use tokio::sync::oneshot;

use super::growth::GrowthController;
use super::{ConnectionKey, Grant};
use crate::body::AnyBody;
use crate::endpoints::DestinationState;
use crate::failure::Failure;
use crate::http2::client::Client;

/// Default idle timeout. It is shorter than that of most servers, so they rarely close a connection as it is reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(50);

/// Concurrent requests on one HTTP/2 connection before another is opened.
pub(super) const MAX_STREAMS: usize = 100;

/// Concurrent connects allowed while few connections are open, for HTTP/1 and for HTTP/2, which multiplexes.
const MIN_CONCURRENT_CONNECTS: (usize, usize) = (16, 2);

/// With many open connections, the concurrent connects allowed are their number divided by this. A larger share would
/// make a burst spend most of its time connecting, because in a busy mesh one connect takes as long as many responses.
const CONNECT_DIVISOR: usize = 32;

pub(super) struct PoolEntry {
    key: Arc<ConnectionKey>,
    /// Requests that have a connection.
    busy: usize,
    /// Connects in progress, each for one request.
    connecting: usize,
    /// The most recently used is last.
    idle: VecDeque<IdleConnection>,
    shared: Vec<Http2Connection>,
    /// Upgraded connections, which never return to the pool. They are included in `busy`.
    upgraded: usize,
    /// Queued requests, oldest first. Requests wait only while connects are in progress or the growth limit is reached,
    /// so a finishing connect or request always serves the next ones.
    waiters: VecDeque<Waiter>,
    growth: GrowthController,
    /// Requests completed since the last growth tick.
    completed: usize,
    /// How long a request may wait in the queue.
    max_wait: Duration,
    /// Whether the growth task is running.
    ticking: bool,
}

pub(super) type Waiter = oneshot::Sender<Grant>;

/// An idle HTTP/1 connection.
struct IdleConnection {
    sender: http1::SendRequest<AnyBody>,
    expires: Instant,
    meta: ConnectionMeta,
    /// Counts this connection among the worker's idle ones.
    _idle_token: Arc<()>,
}

/// A connection's settings and usage.
#[derive(Clone)]
pub(super) struct ConnectionMeta {
    /// The destination whose connection limit it counts toward.
    pub(super) dest_state: Arc<DestinationState>,
    pub(super) settings: ConnectionSettings,
    /// Requests served, including the current one or, while idle, the next.
    pub(super) requests: u32,
    /// The peer that answered behind a network gateway.
    pub(super) behind_gateway: Option<Arc<WorkloadLabels>>,
    pub(super) socket: Option<Arc<l7_rules::attributes::UpstreamSocket>>,
}

impl ConnectionMeta {
    fn idle_timeout(&self) -> Duration {
        self.settings.idle_timeout.unwrap_or(IDLE_TIMEOUT)
    }

    /// Whether it may serve another request.
    pub(super) fn is_reusable(&self) -> bool {
        self.settings
            .max_requests
            .is_none_or(|max| self.requests < max)
    }
}

/// An HTTP/2 connection.
struct Http2Connection {
    id: u64,
    sender: Client,
    streams: usize,
    last_used: Instant,
    meta: ConnectionMeta,
}

/// The connection that a request is sent on.
pub(super) struct PooledConnection {
    pub(super) sender: Sender,
    pub(super) meta: ConnectionMeta,
}

pub(super) enum Sender {
    /// `None` after it was returned to the pool.
    Http1(Option<http1::SendRequest<AnyBody>>),
    Http2 {
        id: u64,
        sender: Client,
    },
}

/// How far the request on a leased connection has come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Usage {
    /// Nothing was sent.
    Unused,
    Started,
    /// The response was read.
    Completed,
}

/// What the entry can offer a new request.
pub(super) enum Slot {
    Ready(PooledConnection),
    /// A new connection may be opened.
    Connect,
    Wait(oneshot::Receiver<Grant>),
}

/// The number of concurrent connects allowed when `open` connections are open.
pub(super) fn max_concurrent_connects(version: HttpVersion, open: usize) -> usize {
    let min = match version {
        HttpVersion::Http1 => MIN_CONCURRENT_CONNECTS.0,
        HttpVersion::Http2 => MIN_CONCURRENT_CONNECTS.1,
    };
    min.max(open / CONNECT_DIVISOR)
}

impl PoolEntry {
    pub(super) fn new(key: Arc<ConnectionKey>) -> Self {
        Self {
            key,
            busy: 0,
            connecting: 0,
            idle: VecDeque::new(),
            shared: Vec::new(),
            upgraded: 0,
            waiters: VecDeque::new(),
            growth: GrowthController::new(),
            completed: 0,
            max_wait: Duration::MAX,
            ticking: false,
        }
    }

    pub(super) fn key(&self) -> &Arc<ConnectionKey> {
        &self.key
    }

    /// Admits a request, which then counts as in flight.
    ///
    /// # Errors
    /// `max` requests are already in flight.
    pub(super) fn acquire(
        &mut self,
        (max, max_wait): (usize, Duration),
        now: Instant,
    ) -> Result<Slot, Failure> {
        self.max_wait = max_wait;
        if self.in_flight() >= max {
            self.waiters.retain(|waiter| !waiter.is_closed());
            if self.in_flight() >= max {
                return Err(Failure::EndpointOverflow(max));
            }
        }
        Ok(if let Some(connection) = self.take_connection(now) {
            Slot::Ready(connection)
        } else if self.can_connect() {
            self.connecting += 1;
            Slot::Connect
        } else {
            let (waiter, receiver) = oneshot::channel();
            self.waiters.push_back(waiter);
            Slot::Wait(receiver)
        })
    }

    /// Returns a pooled connection if one is available and fewer than `max` requests are in flight.
    pub(super) fn try_reuse(&mut self, max: usize, now: Instant) -> Option<PooledConnection> {
        match self.in_flight() < max {
            true => self.take_connection(now),
            false => None,
        }
    }

    /// Serves waiters in FIFO order, each with a connection or with `None`, a permit to open one.
    pub(super) fn grant(&mut self) -> Vec<(Waiter, Option<PooledConnection>)> {
        let mut grants = Vec::new();
        while let Some(waiter) = self.waiters.pop_front() {
            if waiter.is_closed() {
                continue;
            }
            match self.take_connection(Instant::now()) {
                Some(connection) => grants.push((waiter, Some(connection))),
                None if self.can_connect() => {
                    self.connecting += 1;
                    grants.push((waiter, None));
                }
                None => {
                    self.waiters.push_front(waiter);
                    break;
                }
            }
        }
        grants
    }

    /// Requests that have a connection, are connecting, or are queued.
    fn in_flight(&self) -> usize {
        self.busy + self.connecting + self.waiters.len()
    }

    fn can_connect(&self) -> bool {
        let open = self.open();
        let below_limit = match self.key.version {
            HttpVersion::Http1 => {
                open - self.upgraded.min(open) + self.connecting < self.growth.limit()
            }
            HttpVersion::Http2 => true,
        };
        below_limit && self.connecting < max_concurrent_connects(self.key.version, open)
    }

    /// Returns true if the caller must start the growth task, and marks it as running.
    pub(super) fn start_ticking(&mut self) -> bool {
        let has_waiters = self.key.version == HttpVersion::Http1 && !self.waiters.is_empty();
        has_waiters && !std::mem::replace(&mut self.ticking, true)
    }

    /// Runs one growth tick. Returns whether another is needed.
    pub(super) fn tick(&mut self) -> bool {
        let completed = std::mem::take(&mut self.completed);
        self.ticking = !self.waiters.is_empty();
        match self.ticking {
            true => {
                let open = self.open();
                let waiting = (self.waiters.len(), self.max_wait);
                let open = open - self.upgraded.min(open);
                self.growth.tick(completed, open, waiting);
            }
            false => self.growth.reset_window(),
        }
        self.ticking
    }

    fn take_connection(&mut self, now: Instant) -> Option<PooledConnection> {
        let connection = match self.key.version {
            HttpVersion::Http1 => self.take_idle(now)?,
            HttpVersion::Http2 => self.take_stream(now)?,
        };
        self.busy += 1;
        Some(connection)
    }

    /// Takes the most recently used idle connection that is ready.
    fn take_idle(&mut self, now: Instant) -> Option<PooledConnection> {
        for index in (0..self.idle.len()).rev() {
            let idle = &self.idle[index];
            let is_expired = idle.sender.is_closed() || idle.expires <= now;
            if !is_expired && !idle.sender.is_ready() {
                continue;
            }
            let idle = self.idle.remove(index)?;
            if !is_expired {
                return Some(PooledConnection {
                    sender: Sender::Http1(Some(idle.sender)),
                    meta: idle.meta,
                });
            }
        }
        None
    }

    fn take_stream(&mut self, now: Instant) -> Option<PooledConnection> {
        self.shared
            .retain_mut(|shared| shared.sender.close_reason().is_none());
        let mut shared = self.shared.iter_mut();
        let shared = shared
            .find(|connection| connection.streams < MAX_STREAMS && connection.meta.is_reusable())?;
        shared.streams += 1;
        shared.last_used = now;
        shared.meta.requests += 1;
        Some(PooledConnection {
            sender: Sender::Http2 {
                id: shared.id,
                sender: shared.sender.clone(),
            },
            meta: shared.meta.clone(),
        })
    }

    /// Ends an HTTP/1 lease. `kept` holds its connection and an idle token if the connection is reusable.
    pub(super) fn release_http1(
        &mut self,
        usage: Usage,
        kept: Option<(http1::SendRequest<AnyBody>, ConnectionMeta, Arc<()>)>,
    ) {
        self.busy = self.busy.saturating_sub(1);
        self.completed += usize::from(usage == Usage::Completed);
        if let Some((sender, meta, token)) = kept {
            self.idle.push_back(IdleConnection {
                sender,
                expires: Instant::now() + meta.idle_timeout(),
                meta,
                _idle_token: token,
            });
        }
    }

    /// Records that a connection was upgraded from HTTP.
    pub(super) fn upgrade(&mut self) {
        self.upgraded += 1;
    }

    /// Records that an upgraded connection closed.
    pub(super) fn release_upgraded(&mut self) {
        self.busy = self.busy.saturating_sub(1);
        self.upgraded = self.upgraded.saturating_sub(1);
    }

    /// Ends an HTTP/2 lease.
    pub(super) fn release_http2(&mut self, usage: Usage, id: u64) {
        self.busy = self.busy.saturating_sub(1);
        let mut shared = self.shared.iter_mut();
        if let Some(shared) = shared.find(|connection| connection.id == id) {
            shared.streams = shared.streams.saturating_sub(1);
            if usage == Usage::Unused {
                shared.meta.requests = shared.meta.requests.saturating_sub(1);
            }
            self.expire(Instant::now());
        }
    }

    /// Records a successful connect. The connection starts with its first request.
    pub(super) fn connected(&mut self, connection: &PooledConnection) {
        self.connecting = self.connecting.saturating_sub(1);
        self.busy += 1;
        if let Sender::Http2 { id, sender } = &connection.sender {
            self.shared.push(Http2Connection {
                id: *id,
                sender: sender.clone(),
                streams: 1,
                last_used: Instant::now(),
                meta: connection.meta.clone(),
            });
        }
    }

    /// Records a connect that was abandoned or failed.
    pub(super) fn cancel_connect(&mut self) {
        self.connecting = self.connecting.saturating_sub(1);
    }

    /// Records a connect failure. If the endpoint has no open connection, returns all waiters so that they fail too.
    pub(super) fn connect_failed(&mut self) -> VecDeque<Waiter> {
        self.cancel_connect();
        match self.open() {
            0 => std::mem::take(&mut self.waiters),
            _ => VecDeque::new(),
        }
    }

    /// Number of open connections.
    fn open(&self) -> usize {
        match self.key.version {
            HttpVersion::Http1 => self.busy + self.idle.len(),
            HttpVersion::Http2 => self.shared.len(),
        }
    }

    /// Removes connections that are closed, past their idle timeout or used up.
    pub(super) fn expire(&mut self, now: Instant) {
        if self.waiters.is_empty() {
            self.growth.shrink(self.open());
        }
        self.idle
            .retain(|idle| !idle.sender.is_closed() && now < idle.expires);
        self.shared.retain_mut(|shared| {
            let is_recent = now.duration_since(shared.last_used) < shared.meta.idle_timeout();
            let is_usable = is_recent && shared.meta.is_reusable();
            shared.sender.close_reason().is_none() && (shared.streams > 0 || is_usable)
        });
    }

    /// Closes the idle connections that count toward a destination's limit.
    pub(super) fn close_idle(&mut self, dest_state: &Arc<DestinationState>) {
        let belongs = |meta: &ConnectionMeta| Arc::ptr_eq(&meta.dest_state, dest_state);
        self.idle.retain(|idle| !belongs(&idle.meta));
        let is_idle = |shared: &Http2Connection| shared.streams == 0 && belongs(&shared.meta);
        self.shared.retain(|shared| !is_idle(shared));
    }

    /// Closes the older half of the idle HTTP/1 connections.
    pub(super) fn halve_idle(&mut self) {
        self.idle.drain(..self.idle.len().div_ceil(2));
    }

    /// Whether the entry has no connections, requests or growth task.
    pub(super) fn is_unused(&self) -> bool {
        let is_empty = self.idle.is_empty() && self.shared.is_empty();
        is_empty && self.in_flight() == 0 && !self.ticking
    }
}
