// SPDX-License-Identifier: Apache-2.0
//! The transport of a client whose stream is already open.

use std::io;
use std::sync::Arc;

use hbone::{Meter, PeekedBytes, RelayEnd, RelayOutcome, Side, StopToken};
use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::downstream::Transport;
use crate::failure::Failure;
use crate::tcp::tls_relay::copy_both;

/// Any open stream, such as a TLS connection. A rejection or a reset drops it without a shutdown.
pub struct Accepted<S>(pub S);

impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Transport for Accepted<S> {
    type Stream = S;

    fn accept(self) -> Result<S, Failure> {
        Ok(self.0)
    }

    fn reject(self, _status: StatusCode) {}

    async fn cancelled(&mut self) -> Failure {
        std::future::pending().await
    }

    fn reset(_client: &mut S) {}

    async fn flushed(client: &mut S) {
        // The stream is dropped next, so the result does not matter.
        let _ = client.flush().await;
    }

    async fn relay_to_tunnel<'a>(
        client: S,
        mut upstream: hbone::Stream,
        peeked: PeekedBytes,
        meter: &'a Meter,
        stop: &'a StopToken,
    ) -> RelayOutcome {
        let outcome = relay(client, &mut upstream, peeked, meter, stop).await;
        if !matches!(outcome.end, RelayEnd::Finished) {
            upstream.reset();
        }
        outcome
    }

    async fn relay_to_socket(
        client: S,
        mut upstream: TcpStream,
        meter: &Arc<Meter>,
        stop: &StopToken,
    ) -> RelayOutcome {
        let outcome = relay(&mut upstream, client, PeekedBytes::default(), meter, stop).await;
        if !matches!(outcome.end, RelayEnd::Finished) {
            // If this fails, the endpoint sees a close instead of a reset.
            let _ = upstream.set_zero_linger();
        }
        outcome
    }
}

async fn relay(
    near: impl AsyncRead + AsyncWrite,
    far: impl AsyncRead + AsyncWrite,
    peeked: PeekedBytes,
    meter: &Meter,
    stop: &StopToken,
) -> RelayOutcome {
    let failed = |side, error: &str| RelayEnd::Failed {
        side,
        error: Arc::new(io::Error::other(error)),
    };
    let end = tokio::select! {
        result = copy_both(near, far, &peeked, meter) => match result {
            Ok(()) => RelayEnd::Finished,
            Err(Failure::ClientGone(error)) => failed(Side::Near, &error),
            Err(Failure::UpstreamReset(error)) => failed(Side::Far, &error),
            Err(other) => failed(Side::Far, &other.to_string()),
        },
        reason = stop.stopped() => RelayEnd::Stopped { reason },
    };
    RelayOutcome {
        sent: meter.sent(),
        received: meter.received(),
        end,
    }
}
