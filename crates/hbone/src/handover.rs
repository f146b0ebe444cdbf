// SPDX-License-Identifier: Apache-2.0
//! Moves a native tunnel, with its streams and their application sockets, to another process.
//!
//! ```text
//!   TunnelRegistry ─► MovableTunnel::suspend ─► SuspendedTunnel ─► Pool::resume or Server::resume ─► ResumedStream
//!                        each relay ends with RelayEnd::Suspended      in either process, once
//! ```
//!
//! A tunnel is suspended between two iterations of its driver, once it has settled: every stream is relayed to a socket
//! or is a request that no handler has seen. Until then it keeps running and only holds back new requests. The peer
//! sees a KeyUpdate, a pause and a PING. Tunnels of the h2 engine cannot be moved. With double HBONE, the inner tunnels must move
//! first (`bridge`).

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::config::Config;
use crate::engine::driver::check_state;
use crate::engine::shared::TunnelHandle;
use crate::role::Role;
use crate::stream::Stream;
use crate::suspended::{
    PoolMembership, ResumeError, StreamState, SuspendedTunnel, TunnelState, require,
};
use crate::tunnel::PoolKey;

/// The open native tunnels of the pools and servers that share it. Clones share their state.
#[derive(Clone, Default)]
pub struct TunnelRegistry(Arc<Mutex<Entries>>);

#[derive(Default)]
struct Entries {
    tunnels: HashMap<u64, MovableTunnel>,
    next_id: u64,
    /// Each bridge holds a clone.
    bridges: Arc<()>,
}

/// Removes a tunnel from its registry on drop.
pub(crate) struct Registration {
    registry: TunnelRegistry,
    id: u64,
}

/// A running tunnel that can be suspended.
#[derive(Clone)]
pub struct MovableTunnel {
    handle: TunnelHandle,
    peer: SpiffeId,
    end: TunnelEnd,
    is_inner: bool,
}

/// This process's end of a tunnel.
#[derive(Clone)]
pub(crate) enum TunnelEnd {
    Client(PoolKey),
    /// With the client's address.
    Server(Option<SocketAddr>),
}

/// Why a tunnel was not suspended. Unless it is closed, it keeps running.
#[derive(Debug, thiserror::Error)]
pub enum SuspendError {
    #[error("the tunnel is closed")]
    Closed,
    #[error("a stream is being opened or reset, or is not relayed to a socket")]
    Unsettled,
    #[error("cannot duplicate a socket: {0}")]
    Socket(#[from] io::Error),
}

/// A stream of a resumed tunnel, to be relayed to its application socket again. Dropping it resets both.
#[derive(Debug)]
pub struct ResumedStream {
    pub stream: Stream,
    pub socket: TcpStream,
}

impl TunnelRegistry {
    /// The tunnels that are open now, in the order in which they can be suspended.
    pub fn tunnels(&self) -> Vec<MovableTunnel> {
        let mut tunnels = Vec::from_iter(self.0.lock().tunnels.values().cloned());
        tunnels.sort_by_key(|tunnel| !tunnel.is_inner);
        tunnels
    }

    /// Whether one of its tunnels carries an inner tunnel that has been suspended, and may now run in another process.
    pub fn has_bridges(&self) -> bool {
        Arc::strong_count(&self.0.lock().bridges) > 1
    }

    pub(crate) fn count_bridge(&self) -> Arc<()> {
        Arc::clone(&self.0.lock().bridges)
    }

    pub(crate) fn register(
        &self,
        handle: TunnelHandle,
        peer: SpiffeId,
        end: TunnelEnd,
        is_inner: bool,
    ) -> Registration {
        let mut entries = self.0.lock();
        entries.next_id += 1;
        let id = entries.next_id;
        entries.tunnels.insert(
            id,
            MovableTunnel {
                handle,
                peer,
                end,
                is_inner,
            },
        );
        let registry = self.clone();
        Registration { registry, id }
    }
}

impl std::fmt::Debug for TunnelRegistry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TunnelRegistry").finish_non_exhaustive()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.registry.0.lock().tunnels.remove(&self.id);
    }
}

impl MovableTunnel {
    /// Suspends the tunnel if it settles within `limit`. Cancelling the future may reset its connections.
    ///
    /// # Errors
    /// The tunnel was not suspended.
    pub async fn suspend(&self, limit: Duration) -> Result<SuspendedTunnel, SuspendError> {
        let (reply, mut suspended) = oneshot::channel();
        self.handle.request_suspend(reply);
        let result = match timeout(limit, &mut suspended).await {
            Ok(result) => result,
            Err(_) if self.handle.cancel_suspend() => return Err(SuspendError::Unsettled),
            // The driver has just taken the request.
            Err(_) => suspended.await,
        };
        let mut tunnel = result.map_err(|_| SuspendError::Closed)??;
        let state = &mut tunnel.state;
        state.peer = self.peer.to_string();
        match &self.end {
            TunnelEnd::Client(key) => {
                state.peer_address = key.address.to_string();
                state.pool = Some(PoolMembership {
                    source: key.source.to_string(),
                    destination: key.destination.iter().map(ToString::to_string).collect(),
                    source_ip: key.source_ip.to_string(),
                });
            }
            TunnelEnd::Server(address) => {
                state.peer_address = address.map(|to| to.to_string()).unwrap_or_default();
            }
        }
        Ok(tunnel)
    }
}

impl TunnelState {
    /// Whether it belongs to a [`Pool`](crate::Pool) and not to a [`Server`](crate::Server).
    pub fn is_client(&self) -> bool {
        self.pool.is_some()
    }

    /// The tunnel's remote address.
    pub fn peer_address(&self) -> Option<SocketAddr> {
        self.peer_address.parse().ok()
    }

    /// What the owner of each relayed stream attached, in the order in which the streams are resumed.
    pub fn attachments(&self) -> impl Iterator<Item = Option<&Bytes>> {
        let owned = self.relayed().filter(|stream| !stream.is_bridge);
        owned.map(|stream| stream.attachment.as_ref())
    }

    /// The number of its sockets: its own, and one for each relayed stream.
    pub fn socket_count(&self) -> usize {
        1 + self.relayed().count()
    }

    pub(crate) fn relayed(&self) -> impl Iterator<Item = &StreamState> {
        self.streams
            .iter()
            .filter(|stream| stream.request.is_none())
    }

    /// Checks that the state can be resumed with this number of sockets. Needs no keys and has no effect.
    ///
    /// # Errors
    /// Names the invalid field.
    pub fn check(&self, sockets: usize) -> Result<(), ResumeError> {
        require(sockets == self.socket_count(), "socket count")?;
        require(
            self.is_client() || !self.streams.iter().any(|stream| stream.is_bridge),
            "bridge",
        )?;
        let role = match self.ends()?.1 {
            TunnelEnd::Client(_) => Role::Client,
            TunnelEnd::Server(_) => Role::Server,
        };
        check_state(role, self, &Config::default())
    }

    /// The peer's identity and this process's end.
    pub(crate) fn ends(&self) -> Result<(SpiffeId, TunnelEnd), ResumeError> {
        let peer = parse(&self.peer, "peer")?;
        let Some(pool) = &self.pool else {
            return Ok((peer, TunnelEnd::Server(self.peer_address())));
        };
        let destination = pool.destination.iter();
        let destination = destination.map(|identity| parse::<SpiffeId>(identity, "destination"));
        let key = PoolKey {
            source: parse(&pool.source, "source")?,
            destination: destination.collect::<Result<_, _>>()?,
            address: parse(&self.peer_address, "peer address")?,
            source_ip: parse(&pool.source_ip, "source IP")?,
        };
        Ok((peer, TunnelEnd::Client(key)))
    }
}

fn parse<T: std::str::FromStr>(text: &str, field: &'static str) -> Result<T, ResumeError> {
    text.parse().map_err(|_| ResumeError::Invalid(field))
}
