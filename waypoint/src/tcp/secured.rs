// SPDX-License-Identifier: Apache-2.0
//! Copies between a client and an endpoint with whom TLS was begun here: by the rules of other relays, but that the far end
//! is one only where TLS says so.

use std::io;
use std::pin::pin;

use futures_util::future::{Either, select};
use hbone::{Heard, Meter, RESET_GRACE, Stop, Stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::time::timeout;

use crate::failure::Failure;

/// Bytes read at once in each direction.
const BUFFER: usize = 8 * 1024;

/// Until both directions have ended, or `stop` says so. Whatever doesn't end in order resets the client.
pub(super) async fn relay(
    mut client: Stream,
    far: impl AsyncRead + AsyncWrite + Unpin,
    heard: Heard,
    meter: &Meter,
    stop: &Stop,
) -> Result<(), Failure> {
    let relaying = async {
        let result = copy_both(&mut client, far, &heard, meter).await;
        if matches!(result, Err(Failure::Broken(_))) {
            let _ = timeout(RESET_GRACE, client.flushed()).await;
        }
        result
    };
    let result = tokio::select! {
        result = relaying => result,
        reason = stop.stopped() => Err(Failure::PolicyChanged(reason)),
    };
    result.inspect_err(|_| client.reset())
}

async fn copy_both(
    client: &mut Stream,
    far: impl AsyncRead + AsyncWrite,
    heard: &Heard,
    meter: &Meter,
) -> Result<(), Failure> {
    let client_gone: fn(io::Error) -> Failure =
        |error| Failure::ClientGone(error.to_string().into());
    let broken: fn(io::Error) -> Failure = |error| Failure::Broken(error.to_string().into());
    let ((from_client, to_client), (from_far, to_far)) = (split(client), split(far));
    let up = pin!(async {
        let from = (&heard.near[..]).chain(from_client);
        let copied = copy(from, to_far, |count| meter.moved_before(count, 0)).await;
        copied.map_err(|error| error.blame(client_gone, broken))
    });
    let down = pin!(async {
        let from = (&heard.far[..]).chain(from_far);
        let copied = copy(from, to_client, |count| meter.moved_before(0, count)).await;
        copied.map_err(|error| error.blame(broken, client_gone))
    });
    // After a failed write, the opposite direction still forwards what that side had sent.
    match select(up, down).await {
        Either::Left((Ok(()), down)) => down.await,
        Either::Right((Ok(()), up)) => up.await,
        Either::Left((Err(failure @ Failure::Broken(_)), down)) => {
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
    fn blame(self, reader: fn(io::Error) -> Failure, writer: fn(io::Error) -> Failure) -> Failure {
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
    let mut buffer = vec![0; BUFFER];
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
