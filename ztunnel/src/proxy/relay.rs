// SPDX-License-Identifier: Apache-2.0
//! Relay steps shared by the inbound and outbound paths: finding the original destination and mapping a relay's
//! outcome.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::{Poll, ready};

use futures_util::FutureExt as _;
use hbone::{RelayEnd, RelayOutcome};
use tokio::net::TcpStream;

use super::connections::TrackedConnection;
use crate::failure::Failure;

/// The original destination of a captured connection, or the local address if it was not redirected.
pub(crate) fn original_destination(socket: &TcpStream) -> io::Result<SocketAddr> {
    // Without a redirect rule there may be no conntrack entry.
    capture::socket::original_dst(socket).or_else(|_| socket.local_addr())
}

/// Runs a relay until it ends or its connection is stopped; dropping the relay then resets both sides. Returns
/// `tracked`, so that the connection stays registered until its record is closed.
pub(crate) fn until_stopped(
    mut relay: impl Future<Output = RelayOutcome> + Unpin,
    tracked: TrackedConnection,
) -> impl Future<Output = (Result<(), Failure>, TrackedConnection)> {
    let mut tracked = Some(tracked);
    poll_fn(move |cx| {
        let result = match tracked.as_mut().map(|tracked| tracked.poll_stopped(cx)) {
            Some(Poll::Ready(failure)) => Err(failure),
            _ => relay_result(ready!(relay.poll_unpin(cx)).end),
        };
        Poll::Ready((
            result,
            tracked
                .take()
                .expect("broken invariant: polled after completion"),
        ))
    })
}

/// Maps the end of a relay to the record's result. A reset by either side was propagated to the other, so it is not a
/// mesh failure.
pub(crate) fn relay_result(end: RelayEnd) -> Result<(), Failure> {
    match end {
        RelayEnd::Finished | RelayEnd::Reset { .. } => Ok(()),
        RelayEnd::Failed { error, .. } => Err(Failure::Relay(error.to_string())),
        RelayEnd::Stopped { reason } => Err(Failure::PolicyChanged(reason)),
        RelayEnd::Revoked { reason } => Err(Failure::Revoked(reason)),
    }
}
