// SPDX-License-Identifier: Apache-2.0
//! The new process's side of a hot restart: requests the old process's listeners, then makes it stop accepting.
//!
//! If the old process does not respond, this process opens its own listeners, as if there were no predecessor.

use std::io::ErrorKind::{ConnectionRefused, NotFound};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use capture::NetnsId;
use capture::seqpacket::SeqPacket;
use mesh::PodUid;
use proto::handover::{Hello, request, response};
use spiffe::SpiffeId;
use tokio::sync::Mutex;
use tracing::{info, warn};

use super::NamedSockets;
use super::wire::{self, HandoverError, malformed, read_response};

pub(crate) struct Predecessor {
    channel: Arc<SeqPacket>,
    /// Allows one request at a time.
    request_lock: Mutex<()>,
    pid: u32,
    netns: Option<NetnsId>,
    /// See [`wire::identity_hash`].
    certified: Vec<u64>,
    replaced: AtomicBool,
}

impl Predecessor {
    /// Connects to the process that listens at `path` and exchanges hellos. Returns `None` if there is no such process.
    ///
    /// # Errors
    /// A process is listening, but the handshake fails or is rejected.
    pub(crate) async fn connect(path: &Path, hello: Hello) -> Result<Option<Self>, HandoverError> {
        let channel = match SeqPacket::connect(path) {
            Ok(channel) => channel,
            // No process ever listened there, or it exited and left the socket behind.
            Err(error) if matches!(error.kind(), NotFound | ConnectionRefused) => return Ok(None),
            Err(cause) => {
                return Err(HandoverError::Io {
                    operation: "connecting",
                    cause,
                });
            }
        };
        let (reply, _) = match round_trip(&channel, request::Kind::Hello(hello)).await {
            Ok(reply) => reply,
            // It exited just now.
            Err(HandoverError::Closed) => return Ok(None),
            Err(error) => return Err(error),
        };
        let response::Kind::Hello(peer) = reply else {
            return Err(malformed("expected a hello"));
        };
        info!(pid = peer.pid, build = peer.build, socket = %path.display(), "taking over from another process");
        Ok(Some(Self {
            channel: Arc::new(channel),
            request_lock: Mutex::new(()),
            pid: peer.pid,
            netns: wire::netns_of(peer.netns),
            certified: peer.certified,
            replaced: AtomicBool::new(false),
        }))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.pid
    }

    /// Whether it had a valid certificate of this identity when this process started.
    pub(crate) fn has_certificate(&self, identity: &SpiffeId) -> bool {
        self.certified.contains(&wire::identity_hash(identity))
    }

    /// Waits until it closes the channel. Before the takeover, it sends nothing without a request.
    pub(crate) async fn exited(&self) {
        let _lock = self.request_lock.lock().await;
        let _closed = wire::receive(&self.channel).await;
    }

    /// Whether the predecessor runs in `netns`, and so has the same admin ports.
    pub(crate) fn is_in(&self, netns: NetnsId) -> bool {
        self.netns == Some(netns)
    }

    /// Requests a pod's listeners. Empty if the predecessor has none, on any error, and after the takeover.
    pub(crate) async fn listeners(&self, uid: &PodUid, netns: NetnsId) -> NamedSockets {
        if self.replaced.load(Ordering::Relaxed) {
            return NamedSockets::default();
        }
        let kind = wire::pod(uid, netns);
        match self.request_sockets(kind).await {
            Ok(sockets) => sockets,
            Err(error) => {
                warn!(%uid, %error, "failed to get the pod's listeners from the predecessor");
                NamedSockets::default()
            }
        }
    }

    /// Requests the predecessor's admin listeners and its channels to earlier processes.
    ///
    /// # Errors
    /// The request fails or is rejected.
    pub(crate) async fn admin_sockets(&self) -> Result<NamedSockets, HandoverError> {
        self.request_sockets(wire::admin_sockets()).await
    }

    /// Makes the predecessor stop accepting. Once this returns, only this process accepts.
    ///
    /// # Errors
    /// The predecessor did not confirm.
    pub(crate) async fn take_over(&self) -> Result<(), HandoverError> {
        let _lock = self.request_lock.lock().await;
        self.replaced.store(true, Ordering::Relaxed);
        match round_trip(&self.channel, wire::serving()).await?.0 {
            response::Kind::Done(_) => Ok(()),
            _ => Err(malformed("expected a confirmation")),
        }
    }

    /// Reports that this process stops serving. A predecessor that is still in its probation then resumes.
    pub(crate) fn release(&self) {
        // It fails only if the predecessor has exited.
        let _ = socket2::SockRef::from(&*self.channel).shutdown(std::net::Shutdown::Both);
    }

    /// The channel on which the predecessor sends drain reports after the takeover.
    pub(crate) fn channel(&self) -> Arc<SeqPacket> {
        Arc::clone(&self.channel)
    }

    async fn request_sockets(&self, kind: request::Kind) -> Result<NamedSockets, HandoverError> {
        let _lock = self.request_lock.lock().await;
        match round_trip(&self.channel, kind).await? {
            (response::Kind::Sockets(_), sockets) => Ok(sockets),
            _ => Err(malformed("expected sockets")),
        }
    }
}

async fn round_trip(
    channel: &SeqPacket,
    kind: request::Kind,
) -> Result<(response::Kind, NamedSockets), HandoverError> {
    match wire::send(channel, &wire::request(kind), &NamedSockets::default()).await {
        // It may already have sent a rejection and closed the channel.
        Ok(()) | Err(HandoverError::Closed) => {}
        Err(error) => return Err(error),
    }
    read_response(wire::receive_with_timeout(channel).await?)
}
