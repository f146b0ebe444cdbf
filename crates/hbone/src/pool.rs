// SPDX-License-Identifier: Apache-2.0
//! Connection pool of HBONE tunnels for one worker and pod. Connections with the same [`PoolKey`] share a tunnel.
//!
//! ```text
//!   open ─► tunnel of this key with capacity? ─ yes ─────────────► CONNECT ─► stream
//!              │ no                              ▲                    │ tunnel was dead, nothing delivered:
//!              ├─ connect in progress: wait ─────┤                    └─ retry once
//!              └─ connect (others wait for it) ──┘
//! ```
//!
//! When the last tunnel of a key is 75 % full, a spare is opened in the background so that no connection has to wait.
//! Where the network limits a tunnel, [`spread`] chooses instead. The map is locked only for lookups, never across an await.

mod spread;

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Weak};

use identity::{CertificateSource, RevocationChecker};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;

use self::spread::{Choice, OwnTunnel, Spread};
use crate::bridge;
use crate::client::{Dial, RequestError, TunnelInfo, connect};
use crate::config::Config;
use crate::engine::driver::Driver;
use crate::error::{OpenError, TunnelError};
use crate::handover::{ResumedStream, TunnelEnd, TunnelRegistry};
use crate::role::Role;
use crate::stream::{EngineStream, Stream};
use crate::suspended::{ResumeError, SuspendedTunnel};
use crate::tunnel::{Checkout, EngineHandle, PoolKey, StreamLease, Tunnel};
use crate::wire::ConnectRequest;

/// Maximum retries of a stream that the peer refused with REFUSED_STREAM.
const MAX_REFUSED_RETRIES: usize = 3;

/// Opens streams over pooled tunnels. Clones share the pool. After the last clone is dropped, each tunnel closes when
/// its last stream ends.
#[derive(Clone)]
pub struct Pool(Arc<Inner>);

struct Inner {
    config: Config,
    certificates: Arc<dyn CertificateSource>,
    registry: TunnelRegistry,
    entries: Mutex<PoolEntries>,
}

#[derive(Default)]
struct PoolEntries {
    by_key: HashMap<PoolKey, PoolEntry>,
    closed: bool,
}

#[derive(Default)]
struct PoolEntry {
    tunnels: Vec<Arc<Tunnel>>,
    /// Set while a tunnel is connecting. Delivers the error on failure; if it closes without one, waiters retry the
    /// lookup.
    connecting: Option<watch::Receiver<Option<OpenError>>>,
    spread: Spread,
}

enum LeaseStep {
    /// Includes a permit if a spare tunnel should be opened.
    Use(StreamLease, Option<ConnectPermit>),
    Wait(watch::Receiver<Option<OpenError>>),
    Connect(ConnectPermit),
    ConnectOwn(OwnTunnel),
}

impl Pool {
    /// An empty pool. Its tunnels run on the runtime in which they are opened.
    pub fn new(config: Config, certificates: Arc<dyn CertificateSource>) -> Self {
        Self::with_registry(config, certificates, TunnelRegistry::default())
    }

    /// Like [`Self::new`], with the registry through which its tunnels can be suspended.
    pub fn with_registry(
        config: Config,
        certificates: Arc<dyn CertificateSource>,
        registry: TunnelRegistry,
    ) -> Self {
        Self(Arc::new(Inner {
            config,
            certificates,
            registry,
            entries: Mutex::default(),
        }))
    }

    /// Continues a suspended client tunnel on the current runtime, as a member of this pool. Returns its streams.
    ///
    /// # Errors
    /// The tunnel and its connections were reset.
    pub fn resume(
        &self,
        suspended: SuspendedTunnel,
        revocation: Option<&RevocationChecker>,
    ) -> Result<Vec<ResumedStream>, ResumeError> {
        let (peer, TunnelEnd::Client(key)) = suspended.state.ends()? else {
            return Err(ResumeError::Invalid("role"));
        };
        let is_retired = suspended.state.retired;
        let bridges = Vec::from_iter(suspended.state.relayed().map(|stream| stream.is_bridge));
        let (driver, streams) = Driver::resume(Role::Client, suspended, revocation, self.config())?;
        let opened = connect::open_native(driver, peer, self.config());
        let tunnel = Arc::clone(&opened.tunnel);
        let streams = streams.into_iter().map(|(stream, socket)| ResumedStream {
            stream: Stream {
                inner: EngineStream::Native(stream),
                _slot: Some(tunnel.adopt_stream()),
            },
            socket,
        });
        let mut owned = Vec::new();
        for (resumed, is_bridge) in streams.zip(bridges) {
            match is_bridge {
                true => bridge::spawn(resumed.stream, resumed.socket, self.registry()),
                false => owned.push(resumed),
            }
        }

        tunnel.mark_spare();
        if is_retired {
            tunnel.retire();
        } else {
            // A closed pool retires the tunnel, and its streams continue.
            let _closed = self.insert(&key, tunnel);
        }
        self.spawn_driver(key, opened);
        Ok(owned)
    }

    /// Opens a stream to the authority of `request`, over a tunnel for `key`.
    ///
    /// If a pooled tunnel turns out to be dead before the response, the request is retried once on another tunnel. No
    /// connection data has been sent by then.
    ///
    /// # Errors
    /// Each variant names the party or step at fault. Connections that waited for the same tunnel share its error.
    pub async fn open(
        &self,
        key: &PoolKey,
        dial: &dyn Dial,
        request: ConnectRequest,
    ) -> Result<(Stream, TunnelInfo), OpenError> {
        let authority = || -> Arc<str> { request.authority.to_string().into() };
        let mut replaced = false;
        let mut retries = 0;
        loop {
            let lease = self.lease(key, dial).await?;
            let tunnel = Arc::clone(&lease.tunnel);
            let reused = lease.reused;
            let http = request.to_http().map_err(|error| OpenError::Request {
                authority: authority(),
                reason: error.to_string().into(),
            })?;
            let source = match lease.request(http, &self.0.config).await {
                Ok(opened) => return Ok(opened),
                Err(RequestError::Rejected(status)) => {
                    return Err(OpenError::Rejected {
                        address: key.address,
                        authority: authority(),
                        status: status.as_u16(),
                    });
                }
                Err(RequestError::TimedOut) => {
                    return Err(OpenError::ResponseTimeout {
                        address: key.address,
                        authority: authority(),
                        after: self.0.config.response_timeout,
                    });
                }
                Err(RequestError::Tunnel(error)) => error,
            };
            if source.is_fatal_to_tunnel() {
                tunnel.retire();
                if reused && !replaced {
                    self.retire_idle(key);
                    replaced = true;
                    continue;
                }
            } else if source.was_not_processed() && retries < MAX_REFUSED_RETRIES {
                // The peer's stream limit is known by now. Retire a tunnel that keeps refusing.
                if retries > 0 {
                    tunnel.retire();
                }
                retries += 1;
                continue;
            }
            return Err(OpenError::Tunnel {
                address: key.address,
                source,
            });
        }
    }

    /// Checks that the peer is reachable and trusted, with a new tunnel that is closed at once.
    ///
    /// # Errors
    /// As [`Self::open`], up to the handshake.
    pub async fn probe(&self, key: &PoolKey, dial: &dyn Dial) -> Result<(), OpenError> {
        let dialing = dial.dial(key.address);
        let opened = connect::connect(key, dialing, self.certificates(), self.config()).await?;
        opened.tunnel.retire();
        self.spawn_driver(key.clone(), opened);
        Ok(())
    }

    /// Stops opening streams. Idle tunnels close now, and the others when their last stream ends.
    pub fn close(&self) {
        for tunnel in self.0.entries.lock().close() {
            tunnel.retire();
        }
    }

    /// Stops opening streams and immediately terminates all tunnels and their streams.
    pub fn abort(&self) {
        for tunnel in self.0.entries.lock().close() {
            tunnel.abort();
        }
    }

    /// Number of pooled tunnels.
    pub fn tunnels(&self) -> usize {
        self.0.entries.lock().tunnels().count()
    }

    /// Number of open streams on the pooled tunnels.
    pub fn streams(&self) -> usize {
        self.0.entries.lock().tunnels().map(|t| t.streams()).sum()
    }

    pub(crate) fn config(&self) -> &Config {
        &self.0.config
    }

    pub(crate) fn registry(&self) -> &TunnelRegistry {
        &self.0.registry
    }

    pub(crate) fn certificates(&self) -> &dyn CertificateSource {
        &*self.0.certificates
    }

    /// Retires the idle tunnels of `key`: if one tunnel to a peer died silently, the others did too.
    fn retire_idle(&self, key: &PoolKey) {
        if let Some(entry) = self.0.entries.lock().by_key.get(key) {
            let idle = entry.tunnels.iter().filter(|tunnel| tunnel.streams() == 0);
            idle.for_each(|tunnel| tunnel.retire());
        }
    }

    async fn lease(&self, key: &PoolKey, dial: &dyn Dial) -> Result<StreamLease, OpenError> {
        let mut may_open_own = true;
        loop {
            match self.next_step(key, may_open_own)? {
                LeaseStep::Use(lease, spare) => {
                    if let Some(permit) = spare {
                        self.spawn_spare(permit, dial);
                    }
                    return Ok(lease);
                }
                LeaseStep::Wait(mut connecting) => {
                    if let Ok(outcome) = connecting.wait_for(Option::is_some).await
                        && let Some(error) = &*outcome
                    {
                        return Err(error.clone());
                    }
                }
                // Boxed: rare, and far larger than the rest.
                LeaseStep::Connect(permit) => {
                    return Box::pin(self.connect_and_lease(permit, dial)).await;
                }
                LeaseStep::ConnectOwn(_permit) => {
                    let connecting = Box::pin(self.connect_own(key, dial));
                    match tokio::time::timeout(spread::CONNECT_TIMEOUT, connecting).await {
                        Ok(Ok(lease)) => return Ok(lease),
                        // The peer may be at its limit of tunnels, and the open ones still work.
                        Ok(Err(_)) | Err(_) => may_open_own = false,
                    }
                }
            }
        }
    }

    fn next_step(&self, key: &PoolKey, may_open_own: bool) -> Result<LeaseStep, OpenError> {
        let mut entries = self.0.entries.lock();
        if entries.closed {
            return Err(OpenError::PoolClosed);
        }
        let mut entry = match entries.by_key.get_mut(key) {
            Some(entry) => entry,
            None => entries.by_key.entry(key.clone()).or_default(),
        };
        let config = &self.0.config;
        if !entry.tunnels.is_empty()
            && (config.pool_always_spreads || entry.spread.is_needed(key.address, &entry.tunnels))
        {
            // Spreading must not evict the tunnels of other destinations.
            let may_open = may_open_own && entries.tunnels().count() < config.pool_max_tunnels / 2;
            entry = entries.by_key.entry(key.clone()).or_default();
            match entry.spread.choose(&entry.tunnels, may_open) {
                Some(Choice::Use(lease)) => return Ok(LeaseStep::Use(lease, None)),
                Some(Choice::Open(permit)) => return Ok(LeaseStep::ConnectOwn(permit)),
                None => {}
            }
        }

        let mut found = None;
        entry.tunnels.retain(|tunnel| {
            if found.is_some() {
                return true;
            }
            match tunnel.checkout() {
                Checkout::Ready(lease) => found = Some(lease),
                Checkout::Full => {}
                Checkout::Dead => return false,
            }
            true
        });
        if let Some(lease) = found {
            let is_last = |last| Arc::ptr_eq(last, &lease.tunnel);
            let needs_spare = lease.nearly_full
                && entry.connecting.is_none()
                && entry.tunnels.last().is_some_and(is_last);
            let spare = needs_spare.then(|| self.begin_connect(key, entry));
            return Ok(LeaseStep::Use(lease, spare));
        }
        Ok(match &entry.connecting {
            Some(connecting) => LeaseStep::Wait(connecting.clone()),
            None => LeaseStep::Connect(self.begin_connect(key, entry)),
        })
    }

    fn begin_connect(&self, key: &PoolKey, entry: &mut PoolEntry) -> ConnectPermit {
        let (sender, receiver) = watch::channel(None);
        entry.connecting = Some(receiver);
        ConnectPermit {
            pool: Arc::downgrade(&self.0),
            key: key.clone(),
            sender,
        }
    }

    /// Connects a tunnel and leases its first stream slot.
    async fn connect_and_lease(
        &self,
        permit: ConnectPermit,
        dial: &dyn Dial,
    ) -> Result<StreamLease, OpenError> {
        let address = permit.key.address;
        let tunnel = self
            .connect(&permit, async { dial.dial(address).await })
            .await?;
        self.lease_and_insert(&permit.key, tunnel)
    }

    /// The same for a tunnel that no other stream waits for.
    async fn connect_own(&self, key: &PoolKey, dial: &dyn Dial) -> Result<StreamLease, OpenError> {
        let dialing = async { dial.dial(key.address).await };
        let opened = connect::connect(key, dialing, self.certificates(), self.config()).await?;
        let tunnel = Arc::clone(&opened.tunnel);
        self.spawn_driver(key.clone(), opened);
        self.lease_and_insert(key, tunnel)
    }

    fn lease_and_insert(
        &self,
        key: &PoolKey,
        tunnel: Arc<Tunnel>,
    ) -> Result<StreamLease, OpenError> {
        let Checkout::Ready(lease) = tunnel.checkout() else {
            let (address, source) = (key.address, TunnelError::closed());
            return Err(OpenError::Tunnel { address, source });
        };
        self.insert(key, tunnel)?;
        Ok(lease)
    }

    /// Opens a spare tunnel in the background, unless that would evict another.
    fn spawn_spare(&self, permit: ConnectPermit, dial: &dyn Dial) {
        if self.tunnels() >= self.0.config.pool_max_tunnels {
            return;
        }
        let (pool, peer) = (self.clone(), permit.key.address);
        let dial_future = dial.dial(peer);
        tokio::spawn(async move {
            let result = tokio::select! {
                result = pool.connect(&permit, dial_future) => result,
                () = permit.sender.closed() => Err(OpenError::PoolClosed),
            };
            let result = result.inspect(|tunnel| tunnel.mark_spare());
            if let Err(error) = result.and_then(|tunnel| pool.insert(&permit.key, tunnel)) {
                tracing::debug!(%peer, %error, "failed to open a spare tunnel");
            }
        });
    }

    /// Connects a tunnel and spawns its driver. A failure is also reported to the waiters.
    async fn connect(
        &self,
        permit: &ConnectPermit,
        dial_future: impl Future<Output = io::Result<TcpStream>>,
    ) -> Result<Arc<Tunnel>, OpenError> {
        let connecting =
            connect::connect(&permit.key, dial_future, self.certificates(), self.config());
        let opened = Box::pin(connecting)
            .await
            .inspect_err(|error| _ = permit.sender.send_replace(Some(error.clone())))?;
        let tunnel = Arc::clone(&opened.tunnel);
        self.spawn_driver(permit.key.clone(), opened);
        Ok(tunnel)
    }

    pub(crate) fn spawn_driver(&self, key: PoolKey, opened: connect::NewTunnel) {
        let connect::NewTunnel {
            tunnel,
            driver,
            is_inner,
        } = opened;
        let registration = match &tunnel.engine {
            EngineHandle::Native(handle) => {
                let (peer, end) = (tunnel.peer.clone(), TunnelEnd::Client(key.clone()));
                Some(
                    self.0
                        .registry
                        .register(handle.clone(), peer, end, is_inner),
                )
            }
            EngineHandle::H2(_) => None,
        };
        let pool = Arc::downgrade(&self.0);
        tokio::spawn(async move {
            let peer = key.address;
            match driver.await {
                Ok(()) => tracing::debug!(%peer, "tunnel closed"),
                Err(error) => tracing::debug!(%peer, %error, "tunnel ended"),
            }
            drop(registration);
            tunnel.retire();
            if let Some(pool) = pool.upgrade() {
                pool.entries.lock().remove(&key, &tunnel);
            }
        });
    }

    fn insert(&self, key: &PoolKey, tunnel: Arc<Tunnel>) -> Result<(), OpenError> {
        let mut entries = self.0.entries.lock();
        if entries.closed {
            tunnel.retire();
            return Err(OpenError::PoolClosed);
        }
        let evicted = entries.evict(self.0.config.pool_max_tunnels);
        let tunnels = &mut entries.by_key.entry(key.clone()).or_default().tunnels;
        if !tunnels.is_empty() {
            tunnel.set_additional();
        }
        tunnels.push(tunnel);
        drop(entries);
        for tunnel in evicted {
            tunnel.retire();
        }
        Ok(())
    }
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pool")
            .field("tunnels", &self.tunnels())
            .field("streams", &self.streams())
            .finish_non_exhaustive()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        for tunnel in self.entries.get_mut().close() {
            tunnel.retire();
        }
    }
}

impl PoolEntries {
    fn tunnels(&self) -> impl Iterator<Item = &Arc<Tunnel>> {
        self.by_key.values().flat_map(|entry| &entry.tunnels)
    }

    fn close(&mut self) -> Vec<Arc<Tunnel>> {
        self.closed = true;
        let entries = std::mem::take(&mut self.by_key);
        entries.into_values().flat_map(|e| e.tunnels).collect()
    }

    /// Removes tunnels in eviction order until one more fits, and returns them.
    fn evict(&mut self, max_tunnels: usize) -> Vec<Arc<Tunnel>> {
        let mut evicted = Vec::new();
        while self.tunnels().count() >= max_tunnels.max(1) {
            let victim = self
                .by_key
                .iter()
                .flat_map(|(key, entry)| entry.tunnels.iter().map(move |tunnel| (key, tunnel)))
                .min_by_key(|(_, tunnel)| tunnel.eviction_key())
                .map(|(key, tunnel)| (key.clone(), Arc::clone(tunnel)));
            let Some((key, tunnel)) = victim else {
                break;
            };
            self.remove(&key, &tunnel);
            evicted.push(tunnel);
        }
        evicted
    }

    fn remove(&mut self, key: &PoolKey, tunnel: &Arc<Tunnel>) {
        if let Some(entry) = self.by_key.get_mut(key) {
            entry.spread.remember(tunnel);
            entry.tunnels.retain(|kept| !Arc::ptr_eq(kept, tunnel));
        }
        self.drop_if_empty(key);
    }

    fn drop_if_empty(&mut self, key: &PoolKey) {
        if let Some(entry) = self.by_key.get(key)
            && entry.tunnels.is_empty()
            && entry.connecting.is_none()
        {
            self.by_key.remove(key);
        }
    }
}

/// The exclusive permit to connect a tunnel for a key. On success, failure or cancellation the waiters are woken, to
/// receive the error or to retry the lookup.
struct ConnectPermit {
    pool: Weak<Inner>,
    key: PoolKey,
    sender: watch::Sender<Option<OpenError>>,
}

impl Drop for ConnectPermit {
    fn drop(&mut self) {
        if let Some(pool) = self.pool.upgrade() {
            let mut entries = pool.entries.lock();
            if let Some(entry) = entries.by_key.get_mut(&self.key) {
                entry.connecting = None;
            }
            entries.drop_if_empty(&self.key);
        }
    }
}
