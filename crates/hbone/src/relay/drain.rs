// SPDX-License-Identifier: Apache-2.0
//! Orders a reset after the data that arrived before it.
//!
//! Closing a socket with RST discards its unsent data, and resetting an h2 stream discards its queued frames. A relay
//! therefore forwards the data from the side that was reset, waits for it to be sent, and only then resets the other
//! side. None of this runs before a reset.

use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// How long a reset is delayed for a receiver that does not accept the data ahead of it.
pub const RESET_GRACE: Duration = Duration::from_secs(2);

/// The same if the sender had ended its stream, like a Job that has exited. A receiver then expects all of the data.
pub(crate) const COMPLETE_GRACE: Duration = Duration::from_secs(30);

/// The kernel has no event for an empty send queue once FIN is queued, so it is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until the kernel has sent everything written to the socket, or the connection is gone.
pub(crate) async fn flushed(socket: &TcpStream) {
    while capture::socket::unsent(socket).is_ok_and(|bytes| bytes > 0) && socket.peer_addr().is_ok()
    {
        sleep(POLL_INTERVAL).await;
    }
}

/// Runs a step of draining for at most [`RESET_GRACE`]. Boxed, so that the timer adds nothing to a relay's size.
pub(crate) fn within_grace<F: Future>(step: F) -> impl Future {
    Box::pin(timeout(RESET_GRACE, step))
}
