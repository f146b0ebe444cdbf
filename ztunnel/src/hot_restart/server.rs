// SPDX-License-Identifier: Apache-2.0
//! The old process's side of a hot restart: serves the successor's requests, stops accepting once the successor serves,
//! and resumes if it fails.
//!
//! Only one successor is handled at a time; others are rejected. Nothing changes until the successor reports that it is
//! serving. Then accepting is paused, and all state is kept for the probation period.

use std::convert::Infallible;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use capture::NetnsId;
use capture::seqpacket::{SeqPacket, SeqPacketListener};
use futures_util::future::OptionFuture;
use mesh::PodUid;
use ops::shutdown::DrainSignal;
use proto::handover::{Hello, response};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use super::NamedSockets;
use super::wire::{self, HandoverError, HandoverRequest, malformed};

/// The probation of a successor in the same network namespace, unless one is configured.
const DEFAULT_PROBATION: Duration = Duration::from_secs(10);

/// The listeners that a [`HandoverServer`] hands over, and control over accepting on them.
pub(crate) trait HandoverSource: Send + Sync {
    /// Duplicates the listeners of a pod in this network namespace. Empty if the pod is not served here.
    fn listeners(&self, uid: &PodUid, netns: NetnsId) -> io::Result<NamedSockets>;
    /// Duplicates the admin listeners and the channels to earlier processes, and adds a channel for connections.
    fn admin_listeners(&self) -> io::Result<NamedSockets>;
    /// The identities for which this process has a valid certificate.
    fn certified(&self) -> Vec<spiffe::SpiffeId>;
    /// Stops accepting on the pods' listeners.
    fn pause_pods(&self);
    /// Stops accepting on the admin listeners.
    fn pause_admin(&self);
    /// Resumes accepting.
    fn resume(&self);
}

/// Listens on the handover socket for a successor.
pub(crate) struct HandoverServer {
    path: PathBuf,
    listener: SeqPacketListener,
    hello: Hello,
    probation: Option<Duration>,
}

/// The process that has taken over from this one.
pub(crate) struct Successor {
    pub pid: u32,
    pub(super) channel: SeqPacket,
}

/// Why a successor did not take over.
enum HandoverFailure {
    /// It failed before this process stopped accepting.
    BeforeTakeover(HandoverError),
    /// It failed after taking over.
    DuringProbation(HandoverError),
}

impl HandoverServer {
    /// Listens at `path`, replacing any existing socket. Only this process's user may connect.
    ///
    /// # Errors
    /// The socket cannot be bound.
    pub(crate) fn bind(path: &Path, hello: Hello, probation: Option<Duration>) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            listener: SeqPacketListener::bind_private(path)?,
            hello,
            probation,
        })
    }

    /// Serves successors until one has taken over and passed its probation. Once this process is `terminating`, it could
    /// not resume anyway, so the probation ends; without a successor, the result is `None`.
    ///
    /// `has_successor` is true from a successor's first contact until it fails.
    pub(crate) async fn until_replaced(
        mut self,
        source: &dyn HandoverSource,
        has_successor: &watch::Sender<bool>,
        terminating: &DrainSignal,
    ) -> Option<Successor> {
        loop {
            has_successor.send_replace(false);
            let accepted = tokio::select! {
                biased;
                () = terminating.requested() => return None,
                accepted = self.listener.accept() => accepted,
            };
            let channel = match accepted {
                Ok(channel) => channel,
                Err(error) => {
                    // Most likely out of file descriptors, which is transient.
                    warn!(%error, "failed to accept a handover connection");
                    sleep(Duration::from_secs(1)).await;
                    continue;
                }
            };
            has_successor.send_replace(true);
            let result = tokio::select! {
                biased;
                result = self.serve_successor(&channel, source, terminating) => result,
                () = terminating.requested() => return None,
                never = reject_others(&self.listener) => match never {},
            };
            match result {
                Ok(pid) => return Some(Successor { pid, channel }),
                Err(HandoverFailure::BeforeTakeover(HandoverError::Closed)) => {
                    info!("the successor disconnected before it was serving")
                }
                Err(HandoverFailure::BeforeTakeover(error)) => warn!(%error, "handover rejected"),
                Err(HandoverFailure::DuringProbation(error)) => {
                    error!(%error, "the successor failed, resuming service");
                    source.resume();
                    // The successor may have replaced our socket.
                    match SeqPacketListener::bind_private(&self.path) {
                        Ok(listener) => self.listener = listener,
                        Err(error) => {
                            warn!(%error, socket = %self.path.display(), "failed to rebind the handover socket; hot restart is unavailable")
                        }
                    }
                }
            }
        }
    }

    async fn serve_successor(
        &self,
        channel: &SeqPacket,
        source: &dyn HandoverSource,
        terminating: &DrainSignal,
    ) -> Result<u32, HandoverFailure> {
        let Hello {
            pid, build, netns, ..
        } = match self.handshake(channel, source).await {
            Ok(hello) => hello,
            Err(error) => {
                // Best effort: send the reason to the peer.
                let _ = wire::respond(channel, wire::rejection(&error)).await;
                return Err(HandoverFailure::BeforeTakeover(error));
            }
        };
        info!(pid, build, "handover to a successor started");
        loop {
            let packet = wire::receive(channel)
                .await
                .map_err(HandoverFailure::BeforeTakeover)?;
            let request = wire::read_request(&packet).map_err(HandoverFailure::BeforeTakeover)?;
            let sent = match request {
                HandoverRequest::Hello(_) => Err(malformed("a second hello")),
                HandoverRequest::Pod { uid, netns } => {
                    send_sockets(channel, source.listeners(&uid, netns)).await
                }
                HandoverRequest::AdminSockets => {
                    send_sockets(channel, source.admin_listeners()).await
                }
                HandoverRequest::Serving => {
                    source.pause_pods();
                    let mut probation = self.probation;
                    // A successor in another pod has its own admin ports. This process then waits for its pod to be
                    // deleted: if it exited, the kubelet would start it again, and it would take over in turn.
                    if netns == self.hello.netns {
                        source.pause_admin();
                        probation.get_or_insert(DEFAULT_PROBATION);
                    }
                    info!(
                        pid,
                        ?probation,
                        "the successor is serving, stopped accepting connections"
                    );
                    let done = wire::respond(channel, wire::done()).await;
                    done.map_err(HandoverFailure::DuringProbation)?;
                    return tokio::select! {
                        biased;
                        packet = wire::receive(channel) => {
                            let unexpected = || malformed("unexpected message during probation");
                            let error = packet.err().unwrap_or_else(unexpected);
                            Err(HandoverFailure::DuringProbation(error))
                        }
                        Some(()) = OptionFuture::from(probation.map(sleep)) => Ok(pid),
                        () = terminating.requested() => Ok(pid),
                    };
                }
            };
            sent.map_err(HandoverFailure::BeforeTakeover)?;
        }
    }

    async fn handshake(
        &self,
        channel: &SeqPacket,
        source: &dyn HandoverSource,
    ) -> Result<Hello, HandoverError> {
        let own_uid = nix::unistd::geteuid().as_raw();
        let peer_uid = channel.peer_uid().map_err(|cause| HandoverError::Io {
            operation: "reading the peer's credentials",
            cause,
        })?;
        if peer_uid != own_uid {
            return Err(HandoverError::WrongUser { peer_uid, own_uid });
        }
        let packet = wire::receive_with_timeout(channel).await?;
        let HandoverRequest::Hello(peer) = wire::read_request(&packet)? else {
            return Err(malformed("expected a hello"));
        };
        let hello = response::Kind::Hello(Hello {
            certified: source
                .certified()
                .iter()
                .take(wire::MAX_CERTIFIED)
                .map(wire::identity_hash)
                .collect(),
            ..self.hello.clone()
        });
        wire::respond(channel, hello).await?;
        Ok(peer)
    }
}

async fn send_sockets(
    channel: &SeqPacket,
    sockets: io::Result<NamedSockets>,
) -> Result<(), HandoverError> {
    match sockets {
        Ok(sockets) => wire::respond_with_sockets(channel, &sockets).await,
        Err(error) => {
            warn!(%error, "failed to duplicate sockets for the handover");
            wire::respond(channel, wire::rejection(error)).await
        }
    }
}

/// Rejects other processes that connect during a handover.
async fn reject_others(listener: &SeqPacketListener) -> Infallible {
    loop {
        if let Ok(channel) = listener.accept().await {
            let reason = wire::rejection("another process is taking over just now");
            // Read the hello first: closing a channel with unread data resets it before the peer can read the reason.
            let _hello = timeout(Duration::from_secs(1), channel.recv(4096)).await;
            let _ = wire::respond(&channel, reason).await;
        } else {
            sleep(Duration::from_secs(1)).await;
        }
    }
}
