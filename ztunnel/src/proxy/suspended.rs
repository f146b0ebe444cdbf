// SPDX-License-Identifier: Apache-2.0
//! The state of suspended connections, as one process passes it to another in a hot restart.
//!
//! The messages are a format between different versions of the program: never reuse a tag or change its meaning. Those
//! that hold application data do not implement `Debug`.

mod connection;

use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::Bytes;
use hbone::{SocketPair, TunnelKeys, TunnelState, ValidityState};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;
use tracing::warn;

pub(crate) use self::connection::{ConnectionState, InvalidState, SuspendedConnection};
use super::context::PodContext;

/// Connections move only between processes with the same version. Increment it if one could misinterpret the other's
/// state, which includes [`TunnelState`] and [`TunnelKeys`]. A new field that is safe to ignore needs no increment.
pub(crate) const STATE_VERSION: u32 = 1;

/// Connections of one pod and worker that move together. Dropping the last copy of the sockets resets them.
pub(crate) struct Batch {
    pub state: BatchState,
    pub keys: Option<TunnelKeys>,
    /// Those of the tunnel, then the near and the far socket of each relay.
    pub sockets: Vec<OwnedFd>,
}

#[derive(Message)]
#[prost(skip_debug)]
pub(crate) struct BatchState {
    #[prost(message, required, tag = 1)]
    pub pod: PodId,
    /// The worker, counted from the pod's home worker.
    #[prost(uint32, tag = 2)]
    pub worker: u32,
    /// The attachment of each stream is a [`ConnectionState`].
    #[prost(message, optional, tag = 3)]
    pub tunnel: Option<TunnelState>,
    #[prost(message, repeated, tag = 4)]
    pub relays: Vec<RelayState>,
}

impl BatchState {
    /// The number of connections. A same-node connection counts once in each pod.
    pub(crate) fn connections(&self) -> usize {
        let streams = self.tunnel.iter().flat_map(TunnelState::attachments);
        let same_node = self.relays.iter().filter(|relay| relay.same_node.is_some());
        streams.flatten().count() + self.relays.len() + same_node.count()
    }
}

/// A pod's UID and network namespace.
#[derive(PartialEq, Eq, Message)]
pub(crate) struct PodId {
    #[prost(string, tag = 1)]
    pub uid: String,
    #[prost(uint64, tag = 2)]
    netns_dev: u64,
    #[prost(uint64, tag = 3)]
    netns_ino: u64,
}

impl PodId {
    pub(crate) fn of(pod: &PodContext) -> Self {
        let netns = pod.netns.id();
        Self {
            uid: pod.uid.to_string(),
            netns_dev: netns.dev,
            netns_ino: netns.ino,
        }
    }
}

/// A relay between two sockets.
#[derive(Message)]
#[prost(skip_debug)]
pub(crate) struct RelayState {
    #[prost(message, required, tag = 1)]
    pub connection: ConnectionState,
    /// Read from the near socket and not written yet.
    #[prost(bytes = "bytes", tag = 2)]
    pub from_near: Bytes,
    #[prost(bytes = "bytes", tag = 3)]
    pub from_far: Bytes,
    #[prost(message, optional, tag = 4)]
    pub same_node: Option<SameNodeState>,
}

/// The destination's side of a same-node connection.
#[derive(Message)]
pub(crate) struct SameNodeState {
    #[prost(message, required, tag = 1)]
    pub pod: PodId,
    #[prost(message, required, tag = 2)]
    pub connection: ConnectionState,
    #[prost(message, required, tag = 3)]
    pub client: ValidityState,
    #[prost(message, required, tag = 4)]
    pub server: ValidityState,
}

/// Suspended relays, and the near and the far socket of each.
type Relays = (Vec<RelayState>, Vec<OwnedFd>);

/// Gathers relays as their tasks suspend them, and delivers them when it is dropped.
pub(crate) struct RelayCollector {
    relays: Mutex<Relays>,
    reply: Option<oneshot::Sender<Relays>>,
}

impl RelayCollector {
    pub(crate) fn new() -> (Arc<Self>, oneshot::Receiver<Relays>) {
        let (reply, relays) = oneshot::channel();
        let collector = Self {
            relays: Mutex::default(),
            reply: Some(reply),
        };
        (Arc::new(collector), relays)
    }

    pub(super) fn add(
        &self,
        connection: ConnectionState,
        same_node: Option<SameNodeState>,
        sockets: SocketPair,
    ) {
        let (near, far) = match (sockets.near.into_std(), sockets.far.into_std()) {
            (Ok(near), Ok(far)) => (near, far),
            (Err(error), _) | (_, Err(error)) => {
                return warn!(%error, "failed to suspend a connection, which was reset");
            }
        };
        let [from_near, from_far] = *sockets.unsent.unwrap_or_default();
        let (relays, descriptors) = &mut *self.relays.lock();
        descriptors.extend([OwnedFd::from(near), OwnedFd::from(far)]);
        relays.push(RelayState {
            connection,
            from_near,
            from_far,
            same_node,
        });
    }
}

impl Drop for RelayCollector {
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take() {
            // If the receiver is gone, dropping the sockets resets the connections.
            let _ = reply.send(std::mem::take(self.relays.get_mut()));
        }
    }
}
