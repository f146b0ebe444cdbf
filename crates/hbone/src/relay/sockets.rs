// SPDX-License-Identifier: Apache-2.0
//! The relay between two sockets, for untunneled traffic. It can be suspended, and continued in another process.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::net::TcpStream;

use super::from_socket::forward;
use super::reader::SocketReader;
use super::sink::TcpSink;
use super::{
    RelayEnd, RelayOutcome, RelayProgress, Side, SocketGuard, flushed_while_moving, outcome,
    run_both,
};
use crate::meter::{Direction, Meter};

/// All the state of a relay between two sockets. A half-close needs none: reading the socket reports it again.
pub struct SocketPair {
    pub near: TcpStream,
    pub far: TcpStream,
    /// The bytes that were read from the near and from the far socket, and not written yet.
    pub unsent: Option<Box<[Bytes; 2]>>,
}

/// The result of [`relay_socket_pair`].
pub enum TcpRelayEnd {
    Ended(RelayOutcome),
    /// Dropping the sockets resets both sides.
    Suspended(SocketPair),
}

/// Relays between two sockets, with the same semantics as [`Stream::relay_to`](crate::Stream::relay_to). A direction
/// with bulk traffic switches to splice(2), so its bytes stay in the kernel.
pub fn relay_tcp(
    near: TcpStream,
    far: TcpStream,
    meter: &Arc<Meter>,
) -> impl Future<Output = RelayOutcome> + Send + use<> {
    let unsent = None;
    relay_socket_pair(SocketPair { near, far, unsent }, meter, || false).map(|end| match end {
        TcpRelayEnd::Ended(outcome) => outcome,
        TcpRelayEnd::Suspended(_) => unreachable!("this relay is never suspended"),
    })
}

/// Like [`relay_tcp`]. If `is_suspended` is true when the future is polled, it returns the sockets at once, unless a side
/// was reset.
pub fn relay_socket_pair<S: Fn() -> bool + Send + Sync>(
    sockets: SocketPair,
    meter: &Arc<Meter>,
    is_suspended: S,
) -> impl Future<Output = TcpRelayEnd> + Send + use<S> {
    let meter = Arc::clone(meter);
    let SocketPair { near, far, unsent } = sockets;
    let mut near = SocketGuard::new(near);
    let mut far = SocketGuard::new(far);
    let progress = RelayProgress::default();
    async move {
        let end = {
            let (near_read, near_write) = near.socket.split();
            let (far_read, far_write) = far.socket.split();
            let (mut from_near, mut to_far) = (SocketReader::new(near_read), TcpSink(far_write));
            let (mut from_far, mut to_near) = (SocketReader::new(far_read), TcpSink(near_write));
            if let Some(unsent) = unsent {
                [from_near.buffer, from_far.buffer] = (*unsent).map(Into::into);
            }
            let up = forward(
                &mut from_near,
                &mut to_far,
                &meter,
                Direction::Sent,
                &progress,
            );
            let down = forward(
                &mut from_far,
                &mut to_near,
                &meter,
                Direction::Received,
                &progress,
            );
            match run_both(up, down, &progress, is_suspended).await {
                Some(end) => end,
                None => match (from_near.into_unsent(), from_far.into_unsent()) {
                    (Ok(from_near), Ok(from_far)) => {
                        return TcpRelayEnd::Suspended(SocketPair {
                            near: near.socket,
                            far: far.socket,
                            unsent: Some(Box::new([from_near, from_far])),
                        });
                    }
                    (Err(error), _) | (_, Err(error)) => RelayEnd::Failed {
                        side: Side::Near,
                        error: Arc::new(error),
                    },
                },
            }
        };
        match end {
            RelayEnd::Reset { by } => {
                let other = if by == Side::Near { &far } else { &near };
                flushed_while_moving(&other.socket, progress.grace_after(by)).await;
            }
            RelayEnd::Finished => {
                near.set_clean_close();
                far.set_clean_close();
            }
            _ => {}
        }
        TcpRelayEnd::Ended(outcome(&meter, end))
    }
}
