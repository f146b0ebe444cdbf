// SPDX-License-Identifier: Apache-2.0
//! The byte stream of a client, in any listener's protocol.

use std::sync::Arc;

use hbone::{Meter, PeekedBytes, RelayOutcome, StopToken};
use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use crate::failure::Failure;

/// A client connection that the proxy has yet to accept or reject, and the operations on its stream.
///
/// The relays belong to the listener, because their fastest form depends on its protocol.
pub trait Transport: Send {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// # Errors
    /// If the client is gone.
    fn accept(self) -> Result<Self::Stream, Failure>;

    /// Rejects the connection, with `status` if the protocol can carry one.
    fn reject(self, status: StatusCode);

    /// Completes if the client gives up before it is accepted.
    fn cancelled(&mut self) -> impl Future<Output = Failure> + Send;

    /// Aborts the stream, so that the client sees an error and not an EOF.
    fn reset(client: &mut Self::Stream);

    /// Waits until [`Self::reset`] would discard nothing that was written.
    fn flushed(client: &mut Self::Stream) -> impl Future<Output = ()> + Send;

    /// Relays to an upstream tunnel stream. The client is the near side.
    fn relay_to_tunnel<'a>(
        client: Self::Stream,
        upstream: hbone::Stream,
        peeked: PeekedBytes,
        meter: &'a Meter,
        stop: &'a StopToken,
    ) -> impl Future<Output = RelayOutcome> + Send;

    /// Relays to an upstream socket. The socket is the near side.
    fn relay_to_socket(
        client: Self::Stream,
        upstream: TcpStream,
        meter: &Arc<Meter>,
        stop: &StopToken,
    ) -> impl Future<Output = RelayOutcome> + Send;
}
