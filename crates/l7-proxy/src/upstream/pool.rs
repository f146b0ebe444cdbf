// SPDX-License-Identifier: Apache-2.0
//! HTTP connection pool for upstream endpoints. Each worker has its own.
//!
//! ```text
//!             ┌ idle (HTTP/1) or free stream (HTTP/2) ─────────────────► Lease ─► response read ─► released ─┐
//!  checkout ──┼ none, few connecting ─► ConnectPermit ─► connect ──────► Lease                               │
//!             └ none, enough open or connecting ─► wait (FIFO) for either ◄──────────────────────────────────┘
//! ```
//!
//! Connecting costs more than a request, so a burst of connects could stall an endpoint. The pool therefore opens a few
//! connections at a time, and only as long as they raise throughput (`growth`).
//!
//! It limits active and waiting requests per endpoint, concurrent connects per endpoint, and the number and lifetime of
//! the worker's idle connections. Reuse is LIFO, so surplus connections age out.

mod connect;
mod entry;
mod growth;
mod lease;

use std::hash::{Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use l7_rules::detect::HttpVersion;
use l7_rules::traffic::tls::TlsSettings;
use parking_lot::Mutex;
use tokio::sync::oneshot;

pub(crate) use self::connect::ConnectPermit;
use self::entry::{PoolEntry, Slot};
pub(crate) use self::lease::{Lease, SendError};
use crate::endpoints::{DestinationState, ResolvedEndpoint, UpstreamTransport};
use crate::failure::Failure;
use crate::local::HeaderLimits;

/// Requests with equal keys may share a connection.
#[derive(Debug, PartialEq, Eq)]
struct ConnectionKey {
    /// The address of the destination's state. A connection counts toward one destination's limit, wakes only that
    /// destination's waiters and follows its settings, so services with the same pods do not share connections.
    destination: usize,
    workload: Arc<str>,
    address: SocketAddr,
    transport: UpstreamTransport,
    tls: Option<Arc<TlsSettings>>,
    proxy_header: Option<Arc<[u8]>>,
    version: HttpVersion,
}

impl ConnectionKey {
    fn new(
        destination: &DestinationState,
        endpoint: &ResolvedEndpoint,
        version: HttpVersion,
    ) -> Self {
        Self {
            destination: std::ptr::from_ref(destination).addr(),
            workload: endpoint.workload.uid.clone(),
            address: endpoint.address,
            transport: endpoint.transport.clone(),
            tls: endpoint.tls.clone(),
            proxy_header: endpoint.proxy_header.clone(),
            version,
        }
    }
}

/// Hashes only the address, client and version: few endpoints share an address, and identities are long.
impl Hash for ConnectionKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.address.hash(state);
        match &self.transport {
            UpstreamTransport::Tunnel {
                caller,
                caller_address,
                ..
            } => (caller, caller_address).hash(state),
            UpstreamTransport::Gateway(gateway) => gateway.caller.hash(state),
            _ => {}
        }
        self.proxy_header.hash(state);
        self.version.hash(state);
    }
}

struct PoolState {
    entries: HashMap<Arc<ConnectionKey>, PoolEntry>,
    /// The last HTTP/2 connection id that was assigned.
    last_id: u64,
    /// Each idle connection holds a clone, so the reference count gives their number.
    idle: Arc<()>,
    max_idle: usize,
    headers: HeaderLimits,
}

/// The connection pool of one worker.
#[derive(Clone)]
pub(crate) struct HttpPool(Arc<Mutex<PoolState>>);

/// The result of [`HttpPool::checkout`].
pub(crate) enum Checkout {
    /// A pooled connection.
    Ready(Lease),
    /// A permit to open a connection.
    Connect(ConnectPermit),
    /// The request is queued for a connection or a permit.
    Wait(oneshot::Receiver<Grant>),
}

/// What a queued request receives.
pub(crate) enum Grant {
    Lease(Lease),
    Permit(ConnectPermit),
    /// Connecting to the endpoint failed.
    Failed(Failure),
}

impl HttpPool {
    /// Creates an empty pool that keeps at most `max_idle` idle connections.
    pub(crate) fn new(max_idle: usize, headers: HeaderLimits) -> Self {
        Self(Arc::new(Mutex::new(PoolState {
            entries: HashMap::default(),
            last_id: 0,
            idle: Arc::default(),
            max_idle,
            headers,
        })))
    }

    /// Returns a connection, a permit to open one, or a position in the queue for either. `bounds` is the maximum
    /// number of requests to the endpoint and the target maximum queue time.
    ///
    /// # Errors
    /// The endpoint's limit on active and waiting requests is reached.
    pub(crate) fn checkout(
        &self,
        destination: &DestinationState,
        endpoint: &ResolvedEndpoint,
        version: HttpVersion,
        bounds: (usize, Duration),
    ) -> Result<Checkout, Failure> {
        let key = ConnectionKey::new(destination, endpoint, version);
        let mut inner = self.0.lock();
        let entries = &mut inner.entries;
        let entry = match entries.get_mut(&key) {
            Some(entry) => entry,
            None => {
                let key = Arc::new(key);
                let entry = PoolEntry::new(Arc::clone(&key));
                entries.entry(key).or_insert(entry)
            }
        };
        let key = Arc::clone(entry.key());
        let slot = entry.acquire(bounds, Instant::now())?;
        let start_ticker = entry.start_ticking();
        drop(inner);
        if start_ticker {
            tokio::spawn(self.clone().run_growth(Arc::clone(&key)));
        }
        Ok(match slot {
            Slot::Ready(connection) => {
                Checkout::Ready(Lease::new(self.clone(), key, connection, true))
            }
            Slot::Connect => Checkout::Connect(ConnectPermit::new(self.clone(), key)),
            Slot::Wait(receiver) => Checkout::Wait(receiver),
        })
    }

    /// Returns an idle connection or a free stream, if any. A request at the connection limit tries this on every
    /// worker's pool.
    pub(crate) fn try_reuse(
        &self,
        destination: &DestinationState,
        endpoint: &ResolvedEndpoint,
        version: HttpVersion,
        max: usize,
    ) -> Option<Lease> {
        let key = ConnectionKey::new(destination, endpoint, version);
        let mut inner = self.0.lock();
        let entry = inner.entries.get_mut(&key)?;
        let connection = entry.try_reuse(max, Instant::now())?;
        let key = Arc::clone(entry.key());
        drop(inner);
        Some(Lease::new(self.clone(), key, connection, true))
    }

    /// Closes connections that exceeded their idle timeout. Call it periodically.
    pub(crate) fn expire(&self) {
        let now = Instant::now();
        self.0.lock().entries.retain(|_, entry| {
            entry.expire(now);
            !entry.is_unused()
        });
    }

    /// Closes the idle connections that count toward a destination's limit.
    pub(crate) fn close_idle(&self, dest_state: &Arc<DestinationState>) {
        for entry in self.0.lock().entries.values_mut() {
            entry.close_idle(dest_state);
        }
    }

    /// Periodically adjusts an endpoint's connection limit while requests are waiting.
    async fn run_growth(self, key: Arc<ConnectionKey>) {
        let mut has_waiters = true;
        while std::mem::take(&mut has_waiters) {
            tokio::time::sleep(growth::TICK_INTERVAL).await;
            self.update(&key, |entry| has_waiters = entry.tick());
        }
    }

    /// Updates an endpoint's entry, then hands any available connections and permits to its waiters.
    fn update(&self, key: &Arc<ConnectionKey>, update: impl FnOnce(&mut PoolEntry)) {
        let mut inner = self.0.lock();
        let Some(entry) = inner.entries.get_mut(&**key) else {
            return;
        };
        update(entry);
        let grants = entry.grant();
        drop(inner);
        for (waiter, available) in grants {
            let grant = match available {
                Some(connection) => {
                    Grant::Lease(Lease::new(self.clone(), Arc::clone(key), connection, true))
                }
                None => Grant::Permit(ConnectPermit::new(self.clone(), Arc::clone(key))),
            };
            // If the waiter has given up, dropping the grant passes it to the next one.
            drop(waiter.send(grant));
        }
    }

    /// Records a connect failure that the endpoint caused.
    fn connect_failed(&self, key: &Arc<ConnectionKey>, failure: &Failure) {
        let mut waiters = Default::default();
        self.update(key, |entry| waiters = entry.connect_failed());
        for waiter in waiters {
            drop(waiter.send(Grant::Failed(failure.clone())));
        }
    }

    /// Returns a token for one more idle connection, or `None` if none is allowed. At the limit, first closes the older
    /// half of every endpoint's idle connections.
    fn idle_token(&self) -> Option<Arc<()>> {
        let inner = &mut *self.0.lock();
        let count = |idle: &Arc<()>| Arc::strong_count(idle) - 1;
        if count(&inner.idle) >= inner.max_idle {
            inner.entries.values_mut().for_each(PoolEntry::halve_idle);
        }
        (count(&inner.idle) < inner.max_idle).then(|| Arc::clone(&inner.idle))
    }

    fn next_id(&self) -> u64 {
        let mut inner = self.0.lock();
        inner.last_id += 1;
        inner.last_id
    }
}

#[cfg(test)]
mod tests;
