// SPDX-License-Identifier: Apache-2.0
//! Orders a reset after the data that arrived before it.
//!
//! Closing a socket with RST discards its unsent data, and resetting an h2 stream discards its queued frames. A relay
//! therefore forwards the data from the side that was reset, waits for it to be sent, and only then resets the other
//! side. It waits for as long as the data keeps moving.

use std::pin::pin;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// How long a reset is delayed for a receiver that does not accept the data ahead of it.
pub const RESET_GRACE: Duration = Duration::from_secs(2);

/// The same if the sender had ended its stream, like a Job that has exited. A receiver then expects all of the data.
pub(crate) const COMPLETE_GRACE: Duration = Duration::from_secs(30);

/// The kernel has no event for an empty send queue once FIN is queued, so it is polled, at intervals that grow within this range.
const POLL_INTERVAL: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(2)..=Duration::from_millis(250);

/// Waits until the kernel has sent everything written to the socket, or the connection is gone.
pub(crate) async fn flushed(socket: &TcpStream) {
    let mut interval = *POLL_INTERVAL.start();
    while unsent(socket) > 0 && socket.peer_addr().is_ok() {
        sleep(interval).await;
        interval = (interval * 2).min(*POLL_INTERVAL.end());
    }
}

/// Like [`flushed`], but gives up once the kernel has sent nothing for `grace`.
pub(crate) fn flushed_while_moving(socket: &TcpStream, grace: Duration) -> impl Future {
    Box::pin(while_moving(flushed(socket), grace, move || {
        unsent(socket) as u64
    }))
}

pub(crate) fn unsent(socket: &TcpStream) -> usize {
    capture::socket::unsent(socket).unwrap_or_default()
}

/// Runs a step of draining until it ends, or until a whole `grace` passes in which `position` does not change.
pub(crate) async fn while_moving(step: impl Future, grace: Duration, position: impl Fn() -> u64) {
    let mut step = pin!(step);
    loop {
        let before = position();
        if timeout(grace, &mut step).await.is_ok() || position() == before {
            return;
        }
    }
}

/// Runs a step of draining for at most [`RESET_GRACE`]. Boxed, so that the timer adds nothing to a relay's size.
pub(crate) fn within_grace<F: Future>(step: F) -> impl Future {
    Box::pin(timeout(RESET_GRACE, step))
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_drain_lasts_until_its_data_has_stood_still_for_the_grace() {
        let start = Instant::now();
        let position = || start.elapsed().as_secs().min(300);
        while_moving(std::future::pending::<()>(), COMPLETE_GRACE, position).await;
        assert_eq!(start.elapsed(), Duration::from_secs(300) + COMPLETE_GRACE);
    }
}
