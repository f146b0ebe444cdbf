// SPDX-License-Identifier: Apache-2.0
//! TCP relay to an endpoint with TLS origination. It behaves like the other relays, except that only a TLS
//! `close_notify` counts as a clean upstream EOF.

use std::io;
use std::pin::pin;

use futures_util::future::{Either, select};
use hbone::{Meter, PeekedBytes, RESET_GRACE, StopToken};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::time::timeout;

use crate::downstream::Transport;
use crate::failure::Failure;

/// Buffer size per direction.
const BUFFER_BYTES: usize = 8 * 1024;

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
    let ((from_client, to_client), (from_upstream, to_upstream)) = (split(client), split(upstream));
    let up = pin!(async {
        let from = (&peeked.near[..]).chain(from_client);
        let copied = copy(from, to_upstream, |count| meter.add_forwarded(count, 0)).await;
        copied.map_err(|error| error.into_failure(Failure::client_gone, Failure::upstream_reset))
    });
    let down = pin!(async {
        let from = (&peeked.far[..]).chain(from_upstream);
        let copied = copy(from, to_client, |count| meter.add_forwarded(0, count)).await;
        copied.map_err(|error| error.into_failure(Failure::upstream_reset, Failure::client_gone))
    });
    // After a failed write, the opposite direction still forwards what that side had sent.
    match select(up, down).await {
        Either::Left((Ok(()), down)) => down.await,
        Either::Right((Ok(()), up)) => up.await,
        Either::Left((Err(failure @ Failure::UpstreamReset(_)), down)) => {
            let _ = timeout(RESET_GRACE, down).await;
            Err(failure)
        }
        Either::Right((Err(failure @ Failure::ClientGone(_)), up)) => {
            let _ = timeout(RESET_GRACE, up).await;
            Err(failure)
        }
        Either::Left((result, _)) | Either::Right((result, _)) => result,
    }
}

enum CopyError {
    Read(io::Error),
    Write(io::Error),
}

impl CopyError {
    fn into_failure(
        self,
        reader: fn(io::Error) -> Failure,
        writer: fn(io::Error) -> Failure,
    ) -> Failure {
        match self {
            Self::Read(error) => reader(error),
            Self::Write(error) => writer(error),
        }
    }
}

/// Unlike tokio's `copy`, it never reads ahead, so a read error discards nothing.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    count: impl Fn(usize),
) -> Result<(), CopyError> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = from.read(&mut buffer).await.map_err(CopyError::Read)?;
        if length == 0 {
            return to.shutdown().await.map_err(CopyError::Write);
        }
        to.write_all(&buffer[..length])
            .await
            .map_err(CopyError::Write)?;
        count(length);
        to.flush().await.map_err(CopyError::Write)?;
    }
}
