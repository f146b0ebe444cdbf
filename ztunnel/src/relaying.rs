// SPDX-License-Identifier: Apache-2.0
//! What the lives of connections share: where one wanted to go, and how it ended.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::{Poll, ready};

use futures_util::FutureExt as _;
use hbone::{End, Outcome};
use tokio::net::TcpStream;

use crate::connections::Tracked;
use crate::failure::Failure;

/// Where a captured connection wanted to go; where it was not redirected, the address it reached.
pub fn original_destination(socket: &TcpStream) -> io::Result<SocketAddr> {
    // Without a redirecting rule there may be no connection tracking to ask.
    capture::socket::original_dst(socket).or_else(|_| socket.local_addr())
}

/// Runs a relay until it ends or its connection is stopped; dropping it then resets both sides. The connection comes back,
/// to stay on the register until its record is closed.
pub fn until_stopped(
    mut relay: impl Future<Output = Outcome> + Unpin,
    tracked: Tracked,
) -> impl Future<Output = (Result<(), Failure>, Tracked)> {
    let mut tracked = Some(tracked);
    poll_fn(move |cx| {
        let result = match tracked.as_mut().map(|tracked| tracked.poll_stopped(cx)) {
            Some(Poll::Ready(failure)) => Err(failure),
            _ => result_of(ready!(relay.poll_unpin(cx)).end),
        };
        Poll::Ready((
            result,
            tracked
                .take()
                .expect("broken invariant: polled after its end"),
        ))
    })
}

/// What the end of a relay means for the record. An abort by either side was mirrored to the other: as far as the mesh
/// is concerned, all went well.
pub fn result_of(end: End) -> Result<(), Failure> {
    match end {
        End::Finished | End::Reset { .. } => Ok(()),
        End::Failed { error, .. } => Err(Failure::Copy(error.to_string())),
        End::Stopped { reason } => Err(Failure::PolicyChanged(reason)),
        End::Withdrawn { reason } => Err(Failure::Revoked(reason)),
    }
}
