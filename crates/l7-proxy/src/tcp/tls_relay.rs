// SPDX-License-Identifier: Apache-2.0
//! TCP relay to an endpoint over TLS, which is either originated or Linkerd's. It behaves like the other relays, except
//! that the TLS stream decides what a clean upstream EOF is.

use hbone::{Meter, PeekedBytes, RESET_GRACE, Side, StopToken};
use proxy_core::relay::CopyError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::downstream::Transport;
use crate::failure::Failure;

/// Relays until both directions have ended or `stop` fires. Any error resets the client.
pub(super) async fn relay<T: Transport>(
    mut client: T::Stream,
    upstream: impl AsyncRead + AsyncWrite + Unpin,
    peeked: PeekedBytes,
    meter: &Meter,
    stop: &StopToken,
) -> Result<(), Failure> {
    let relaying = async {
        let result = copy_both(&mut client, upstream, &peeked, meter).await;
        if matches!(result, Err(Failure::UpstreamReset(_))) {
            let _ = timeout(RESET_GRACE, T::flushed(&mut client)).await;
        }
        result
    };
    let result = tokio::select! {
        result = relaying => result,
        reason = stop.stopped() => Err(Failure::PolicyChanged(reason)),
    };
    result.inspect_err(|_| T::reset(&mut client))
}

/// Copies until both directions have ended. The client is the near side.
pub(super) async fn copy_both(
    client: impl AsyncRead + AsyncWrite,
    upstream: impl AsyncRead + AsyncWrite,
    peeked: &PeekedBytes,
    meter: &Meter,
) -> Result<(), Failure> {
    let copied = proxy_core::relay::copy_both(client, upstream, peeked, meter).await;
    copied.map_err(|CopyError { side, error }| match side {
        Side::Near => Failure::client_gone(error),
        Side::Far => Failure::upstream_reset(error),
    })
}
