// SPDX-License-Identifier: Apache-2.0
//! One listener of a pod: accepts connections, applies the limits, and starts each one's handler on a worker.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::Either;
use hbone::BoxFuture;
use ops::serve::TcpAcceptor;
use ops::workers::{Throughput, WorkerId, WorkerSlot};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tracing::{debug, warn};

use super::listener_kind::ListenerKind;
use crate::limits::{ConnectionPermit, HandshakePermit, LimitExceeded};
use crate::proxy::context::{PodContext, reset};
use crate::proxy::held_syns::{Claim, HoldState};
use crate::proxy::outbound::ClientSocket;
use crate::proxy::relay::original_destination;
use crate::proxy::{inbound, outbound, passthrough, socks5};
use crate::route::canonical;

/// The kind of an accepted connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ConnectionKind {
    /// With the original destination.
    Outbound(SocketAddr),
    Hbone,
    /// With the original destination.
    Plaintext(SocketAddr),
    Socks5,
}

/// The permits of an accepted socket.
struct SocketPermits {
    /// Held until the socket is closed.
    _connection: ConnectionPermit,
    /// Only for tunnels; held until the handshake completes.
    half_open: Option<HandshakePermit>,
}

pub(super) struct Listener {
    pub(super) pod: Arc<PodContext>,
    pub(super) kind: ListenerKind,
    pub(super) socket: Arc<TcpListener>,
}

impl Listener {
    /// The accept loop. Runs on the home worker until the pod drains, then releases the port. While `accept_switch` is
    /// false, connections wait in the backlog.
    pub(super) async fn run(self, mut accept_switch: watch::Receiver<bool>) {
        let drain = self.pod.drain_signal();
        let mut incoming = TcpAcceptor::new(&self.socket, self.kind.name());
        loop {
            let accepting = *accept_switch.borrow_and_update();
            let accepted = tokio::select! {
                biased;
                () = drain.requested() => return,
                changed = accept_switch.changed() => match changed {
                    Ok(()) => continue,
                    Err(_) => return,
                },
                accepted = incoming.accept(), if accepting => accepted,
            };
            match accepted {
                Ok((socket, peer)) => self.dispatch(socket, canonical(peer)),
                Err(error) => return warn!(listener = self.kind.name(), %error, "listener failed"),
            }
        }
    }

    /// Admits a connection and assigns it to a worker, where it stays until it ends.
    fn dispatch(&self, socket: TcpStream, peer: SocketAddr) {
        let (kind, expected) = match self.classify(&socket) {
            Ok(classified) => classified,
            Err(error) => return debug!(%peer, %error, "connection ended before it was served"),
        };
        if let Some(claim) = self.claim(kind, peer) {
            // Without its receiver, the socket is reset.
            let _sent = self
                .move_to(claim.worker, socket)
                .map(|socket| claim.socket.send(socket));
            return;
        }

        let permits = match self.admit(peer) {
            Ok(permits) => permits,
            Err(error) => return self.reject_socket(socket, peer, error),
        };
        let (pod, workers) = (&self.pod, &self.pod.shared.workers);
        let client_worker =
            (kind == ConnectionKind::Hbone).then(|| pod.shared.local_tunnels.take(peer));
        let assignment = match client_worker.flatten() {
            Some(client_worker) => workers.assign_apart(pod.home, client_worker),
            None => workers.assign(pod.home, expected),
        };
        let worker = assignment.worker;
        let connection = match self.move_to(worker, socket) {
            Ok(socket) => self.serve_connection(kind, socket, peer, assignment, permits),
            Err(error) => return debug!(%peer, %error, "failed to move connection to its worker"),
        };
        workers.spawn(worker, pod.tasks.track_future(connection));
    }

    /// The task that has opened this connection's upstream while its SYN was held.
    fn claim(&self, kind: ConnectionKind, peer: SocketAddr) -> Option<Claim> {
        match (kind, &*self.pod.hold_state.lock()) {
            (ConnectionKind::Outbound(to), HoldState::On(syns)) => syns.upgrade()?.claim(peer, to),
            _ => None,
        }
    }

    fn move_to(&self, worker: WorkerId, socket: TcpStream) -> io::Result<TcpStream> {
        if worker == self.pod.home {
            return Ok(socket);
        }
        let socket = socket.into_std()?;
        let _runtime_guard = self.pod.shared.workers.enter(worker);
        TcpStream::from_std(socket)
    }

    /// Determines the kind of an accepted connection and its expected throughput.
    fn classify(&self, socket: &TcpStream) -> io::Result<(ConnectionKind, Throughput)> {
        let original = || original_destination(socket).map(canonical);
        Ok(match self.kind {
            ListenerKind::Outbound => {
                let to = original()?;
                (ConnectionKind::Outbound(to), self.pod.hints.expected(to))
            }
            ListenerKind::Plaintext => {
                let to = original()?;
                (ConnectionKind::Plaintext(to), self.pod.hints.expected(to))
            }
            ListenerKind::Hbone => (ConnectionKind::Hbone, Throughput::High),
            ListenerKind::Socks5 => (ConnectionKind::Socks5, Throughput::Low),
        })
    }

    // Not an async function: its future would store the arguments in addition to the state built from them.
    fn serve_connection(
        &self,
        kind: ConnectionKind,
        socket: TcpStream,
        peer: SocketAddr,
        assignment: WorkerSlot,
        permits: SocketPermits,
    ) -> impl Future<Output = ()> + Send + use<> {
        let SocketPermits {
            _connection,
            half_open,
        } = permits;
        let socket_guard = self.pod.shared.recorder.track_socket(self.kind.reporter());
        let worker = assignment.worker;
        let pod = Arc::clone(&self.pod);
        let served = match kind {
            ConnectionKind::Outbound(to) => Either::Left(outbound::serve(
                pod,
                worker,
                ClientSocket::Captured(socket),
                peer,
                to,
            )),
            ConnectionKind::Plaintext(to) => {
                Either::Right(self.boxed(passthrough::serve(pod, worker, socket, peer, to)))
            }
            ConnectionKind::Hbone => {
                Either::Right(self.boxed(inbound::serve(pod, worker, socket, peer, half_open)))
            }
            ConnectionKind::Socks5 => {
                Either::Right(self.boxed(socks5::serve(pod, worker, socket, peer)))
            }
        };
        served.map(move |()| drop((socket_guard, _connection, assignment)))
    }

    /// Boxes the future of a rare or large connection kind, which would otherwise enlarge the futures of all kinds.
    fn boxed(&self, future: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
        Box::pin(self.pod.until_aborted(future))
    }

    fn admit(&self, peer: SocketAddr) -> Result<SocketPermits, LimitExceeded> {
        let connection = self.pod.limiters.connections.try_acquire(Instant::now())?;
        Ok(SocketPermits {
            _connection: connection,
            half_open: match self.kind {
                ListenerKind::Hbone => Some(self.pod.limiters.half_open_tunnels.acquire(peer.ip())),
                ListenerKind::Outbound | ListenerKind::Plaintext | ListenerKind::Socks5 => None,
            },
        })
    }

    /// Records and resets an accepted socket that exceeds the limit.
    fn reject_socket(&self, socket: TcpStream, peer: SocketAddr, error: LimitExceeded) {
        let destination = match self.kind {
            ListenerKind::Hbone => socket.local_addr(),
            _ => original_destination(&socket),
        };
        if let Ok(destination) = destination.map(canonical) {
            self.pod
                .record_limit_exceeded(self.kind.reporter(), peer, destination, None, error);
        }
        reset(socket);
    }
}
