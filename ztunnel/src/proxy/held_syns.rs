// SPDX-License-Identifier: Apache-2.0
//! A pod's outbound SYNs that wait for their upstream, so that `connect()` succeeds only if the server accepts.
//!
//! ```text
//!  queue ─► hold ─► the outbound path connects ─┬─ release: the SYN reaches the listener, whose socket is claimed
//!                                               └─ refuse: a reset, "host unreachable", or no answer
//! ```
//!
//! A SYN that is not held, and a socket that nothing claims, take the normal outbound path. So holding changes only when
//! the application learns the result, and never a route or a decision.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use capture::contract::{SYN_REFUSED_MARK, SYN_UNREACHABLE_MARK};
use hbone::OpenError;
use nftables::packet_queue::{PacketId, PacketQueue, QueuedPacket, Verdict};
use ops::workers::WorkerId;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::debug;

use crate::failure::Failure;

/// How long an upstream waits for the socket of its released SYN. It allows for one retransmission at a full backlog.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) const REFUSE: Verdict = Verdict::Repeat(SYN_REFUSED_MARK.value);

/// Whether a pod's SYNs are held.
#[derive(Default)]
pub(crate) enum HoldState {
    #[default]
    Off,
    On(Weak<HeldSyns>),
    /// They should be, and this is why they are not.
    Failed(String),
}

/// Dropping it closes the queue, and the clients then retransmit their held SYNs.
pub(crate) struct HeldSyns {
    pub queue: PacketQueue,
    held: Mutex<BTreeMap<Ends, Stage>>,
}

/// Ordered so that the connections from one address to one destination are adjacent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Ends {
    destination: SocketAddr,
    source: SocketAddr,
}

enum Stage {
    AwaitingUpstream(PacketId),
    /// `None` once the socket is on its way.
    AwaitingSocket(Option<Claim>),
}

/// The task of a released SYN, which waits for the accepted socket.
pub(crate) struct Claim {
    pub worker: WorkerId,
    pub socket: oneshot::Sender<TcpStream>,
}

impl HeldSyns {
    pub(crate) fn new(queue: PacketQueue) -> Self {
        Self {
            queue,
            held: Mutex::default(),
        }
    }

    /// Holds the SYN of a new connection. `None` for a retransmission, which needs nothing further.
    pub(crate) fn hold(self: &Arc<Self>, packet: &QueuedPacket) -> Option<HeldSyn> {
        let ends = Ends {
            destination: packet.destination,
            source: packet.source,
        };
        let (id, verdict) = match self.held.lock().entry(ends) {
            Entry::Vacant(entry) => {
                entry.insert(Stage::AwaitingUpstream(packet.id));
                return Some(HeldSyn {
                    syns: Arc::downgrade(self),
                    ends,
                    verdict: REFUSE,
                });
            }
            Entry::Occupied(entry) => match entry.into_mut() {
                // The newest is kept, because it may come from a new socket with the same port.
                Stage::AwaitingUpstream(held) => {
                    (std::mem::replace(held, packet.id), Verdict::Drop)
                }
                Stage::AwaitingSocket(_) => (packet.id, Verdict::Accept),
            },
        };
        self.decide(id, verdict);
        None
    }

    /// The task that waits for an accepted socket, if any.
    ///
    /// NAT changes the source port if another connection to the listener has it. Any upstream for the same source address
    /// and destination serves equally well then.
    pub(crate) fn claim(&self, source: SocketAddr, destination: SocketAddr) -> Option<Claim> {
        let from = |port| Ends {
            destination,
            source: SocketAddr::new(source.ip(), port),
        };
        let take = |stage: &mut Stage| match stage {
            Stage::AwaitingSocket(claim) => claim.take(),
            Stage::AwaitingUpstream(_) => None,
        };

        let mut held = self.held.lock();
        let own = held.get_mut(&from(source.port())).and_then(take);
        own.or_else(|| {
            held.range_mut(from(0)..=from(u16::MAX))
                .find_map(|(_, stage)| take(stage))
        })
    }

    pub(crate) fn decide(&self, packet: PacketId, verdict: Verdict) {
        if let Err(error) = self.queue.decide(packet, verdict) {
            debug!(%error, "failed to answer a held SYN");
        }
    }
}

/// One connection's SYN. Dropping it refuses the connection.
pub(crate) struct HeldSyn {
    syns: Weak<HeldSyns>,
    ends: Ends,
    verdict: Verdict,
}

impl HeldSyn {
    /// Lets the handshake complete, and returns the accepted socket, registered with `worker`.
    pub(super) async fn release(self, worker: WorkerId) -> io::Result<TcpStream> {
        let (socket, accepted) = oneshot::channel();
        if let Some(syns) = self.syns.upgrade() {
            let next = Stage::AwaitingSocket(Some(Claim { worker, socket }));
            let previous = syns.held.lock().insert(self.ends, next);
            if let Some(Stage::AwaitingUpstream(packet)) = previous {
                syns.decide(packet, Verdict::Accept);
            }
        } else {
            drop(socket);
        }

        match timeout(HANDSHAKE_TIMEOUT, accepted).await {
            Ok(Ok(socket)) => Ok(socket),
            Ok(Err(_)) => Err(io::Error::other(
                "its held SYN was dropped, so the client sends it again",
            )),
            Err(_) => Err(io::Error::other(
                "the client gave up while its SYN was held",
            )),
        }
    }

    /// Tells the client what it would have learnt from the network.
    pub(super) fn refuse(mut self, verdict: Verdict) {
        self.verdict = verdict;
    }
}

impl Drop for HeldSyn {
    fn drop(&mut self) {
        let Some(syns) = self.syns.upgrade() else {
            return;
        };
        let stage = syns.held.lock().remove(&self.ends);
        if let Some(Stage::AwaitingUpstream(packet)) = stage {
            syns.decide(packet, self.verdict);
        }
    }
}

/// The answer to a SYN whose upstream has failed.
pub(super) fn verdict_for(failure: &Failure) -> Verdict {
    let kind = match failure {
        Failure::Connect { error, .. } => error.kind(),
        Failure::Tunnel(OpenError::Dial { source, .. }) => source.kind(),
        Failure::ConnectTimeout { .. } | Failure::Tunnel(OpenError::DialTimeout { .. }) => {
            ErrorKind::TimedOut
        }
        _ => ErrorKind::ConnectionRefused,
    };
    match kind {
        // The client's next retransmission starts another attempt, so its own timeout decides.
        ErrorKind::TimedOut => Verdict::Drop,
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => {
            Verdict::Repeat(SYN_UNREACHABLE_MARK.value)
        }
        _ => REFUSE,
    }
}
