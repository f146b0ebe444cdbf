// SPDX-License-Identifier: Apache-2.0
//! Relay steps shared by the inbound and outbound paths: finding the original destination, running a relay until it
//! ends or is stopped or suspended, and recording the outcome.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use hbone::{
    Attachment, Meter, PeekedBytes, RESET_GRACE, RelayEnd, RelayOutcome, Side, SocketPair,
    TcpRelayEnd,
};
use prost::Message as _;
use proxy_core::relay::{CopyError, copy_both};
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::connections::{Signal, TrackedConnection};
use super::suspended::{ConnectionState, RelayCollector, SameNodeState};
use crate::endpoints::EndpointGuard;
use crate::failure::Failure;
use crate::telemetry::ConnectionRecord;

/// How a relay ended in this process.
pub(crate) enum Ending {
    Closed(Result<(), Failure>),
    /// A tunnel's stream was suspended.
    Stream(Attachment),
    /// A relay between two sockets was suspended.
    Sockets(Box<SuspendedSockets>),
}

pub(crate) struct SuspendedSockets {
    collector: Arc<RelayCollector>,
    sockets: SocketPair,
    pub same_node: Option<SameNodeState>,
}

/// The original destination of a captured connection, or the local address if it was not redirected.
pub(crate) fn original_destination(socket: &TcpStream) -> io::Result<SocketAddr> {
    // Without a redirect rule there may be no conntrack entry.
    capture::socket::original_dst(socket).or_else(|_| socket.local_addr())
}

/// Runs a tunnel stream's relay until it ends or its connection is stopped; dropping the relay then resets both sides.
/// Returns `tracked`, so that the connection stays registered until its record is closed.
pub(crate) fn until_stopped(
    mut relay: impl Future<Output = RelayOutcome> + Unpin,
    tracked: TrackedConnection,
) -> impl Future<Output = (Ending, TrackedConnection)> {
    let mut tracked = Some(tracked);
    poll_fn(move |cx| {
        let ending = match tracked.as_mut().map(|tracked| tracked.poll_stopped(cx)) {
            Some(Poll::Ready(failure)) => Ending::Closed(Err(failure)),
            _ => ready!(relay.poll_unpin(cx)).end.into(),
        };
        Poll::Ready((
            ending,
            tracked
                .take()
                .expect("broken invariant: polled after completion"),
        ))
    })
}

/// How a relay between two sockets ended.
pub(crate) enum SocketsEnd {
    /// Both sides were reset.
    Stopped(Failure),
    Ended(RelayEnd),
    Suspended(Box<SuspendedSockets>),
}

/// Relays between two sockets until the connection ends, or is stopped or suspended.
pub(crate) async fn relay_sockets(
    sockets: SocketPair,
    meter: &Arc<Meter>,
    tracked: &mut TrackedConnection,
) -> SocketsEnd {
    let suspend = AtomicBool::new(false);
    let is_suspended = || suspend.load(Ordering::Relaxed);
    let mut relay = pin!(hbone::relay_socket_pair(sockets, meter, is_suspended));
    poll_fn(|cx| {
        let collector = match tracked.poll_signal(cx) {
            Poll::Ready(Signal::Stop(failure)) => return Poll::Ready(SocketsEnd::Stopped(failure)),
            Poll::Ready(Signal::Suspend(collector)) => Some(collector),
            Poll::Pending => None,
        };
        suspend.store(collector.is_some(), Ordering::Relaxed);
        relay.as_mut().poll(cx).map(|end| match end {
            TcpRelayEnd::Ended(outcome) => SocketsEnd::Ended(outcome.end),
            TcpRelayEnd::Suspended(sockets) => SocketsEnd::Suspended(Box::new(SuspendedSockets {
                collector: collector.expect("broken invariant: suspended without a request"),
                sockets,
                same_node: None,
            })),
        })
    })
    .await
}

/// Relays between the pod's socket and a Linkerd connection. Unless both directions end cleanly, both are reset.
pub(crate) async fn relay_linkerd(
    mut near: TcpStream,
    mut far: Box<linkerd_bridge::Stream>,
    meter: &Meter,
    tracked: &mut TrackedConnection,
) -> Ending {
    // Set up front, so that it also applies if this future is dropped or the process is killed.
    let _ = (near.set_zero_linger(), far.socket().set_zero_linger());
    let peeked = PeekedBytes::default();
    let copied = tokio::select! {
        biased;
        failure = poll_fn(|cx| tracked.poll_stopped(cx)) => return Ending::Closed(Err(failure)),
        copied = copy_both(&mut near, &mut far, &peeked, meter) => copied,
    };
    let Err(CopyError { side, error }) = copied else {
        for socket in [&near, far.socket()] {
            let _ = SockRef::from(socket).set_linger(None);
        }
        return Ending::Closed(Ok(()));
    };
    if let Some(reason) = far.revoked() {
        return Ending::Closed(Err(Failure::Revoked(Arc::clone(reason))));
    }
    // A reset discards the data that the kernel has yet to send.
    let other = if side == Side::Near {
        far.socket()
    } else {
        &near
    };
    let _ = timeout(RESET_GRACE, async {
        while capture::socket::unsent(other).is_ok_and(|bytes| bytes > 0)
            && other.peer_addr().is_ok()
        {
            sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    Ending::Closed(match error.kind() {
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::NotConnected
            if error.get_ref().is_none() =>
        {
            Ok(())
        }
        _ => Err(Failure::Relay(error.to_string())),
    })
}

/// A reset by either side was propagated to the other, so it is not a mesh failure.
impl From<RelayEnd> for Ending {
    fn from(end: RelayEnd) -> Self {
        Self::Closed(match end {
            RelayEnd::Finished | RelayEnd::Reset { .. } => Ok(()),
            RelayEnd::Failed { error, .. } => Err(Failure::Relay(error.to_string())),
            RelayEnd::Stopped { reason } => Err(Failure::PolicyChanged(reason)),
            RelayEnd::Revoked { reason } => Err(Failure::Revoked(reason)),
            RelayEnd::Suspended(attachment) => return Self::Stream(attachment),
        })
    }
}

impl From<SocketsEnd> for Ending {
    fn from(end: SocketsEnd) -> Self {
        match end {
            SocketsEnd::Stopped(failure) => Self::Closed(Err(failure)),
            SocketsEnd::Ended(end) => end.into(),
            SocketsEnd::Suspended(suspended) => Self::Sockets(suspended),
        }
    }
}

impl Ending {
    /// Closes the record, or passes it on with a suspended connection. `original` is the original destination of an
    /// outbound connection.
    pub(crate) fn finish(
        self,
        record: ConnectionRecord,
        tracked: &TrackedConnection,
        original: Option<SocketAddr>,
        guard: Option<EndpointGuard>,
    ) {
        let endpoint = guard.as_ref().map(EndpointGuard::endpoint);
        let export = |record| ConnectionState::export(record, tracked, original, endpoint);
        match self {
            Self::Closed(result) => {
                drop(guard);
                record.close(result);
            }
            Self::Stream(attachment) => attachment.set(export(record).encode_to_vec().into()),
            Self::Sockets(suspended) => {
                let SuspendedSockets {
                    collector,
                    sockets,
                    same_node,
                } = *suspended;
                collector.add(export(record), same_node, sockets);
            }
        }
    }
}
