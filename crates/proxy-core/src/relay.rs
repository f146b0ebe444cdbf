// SPDX-License-Identifier: Apache-2.0
//! Bidirectional copy with half-close between any two streams, for TLS connections that `hbone` has no relay for.

use std::io;
use std::pin::pin;

use hbone::{Meter, PeekedBytes, RESET_GRACE, Side};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::time::timeout;

/// Buffer size per direction.
const BUFFER_BYTES: usize = 8 * 1024;

/// A failed read or write.
#[derive(Debug)]
pub struct CopyError {
    pub side: Side,
    pub error: io::Error,
}

/// Copies until both directions have ended.
///
/// # Errors
/// The first failure of either side. The caller resets the other one.
pub async fn copy_both(
    near: impl AsyncRead + AsyncWrite,
    far: impl AsyncRead + AsyncWrite,
    peeked: &PeekedBytes,
    meter: &Meter,
) -> Result<(), CopyError> {
    let ((from_near, to_near), (from_far, to_far)) = (split(near), split(far));
    let (from_near, from_far) = (
        (&peeked.near[..]).chain(from_near),
        (&peeked.far[..]).chain(from_far),
    );
    let mut up = pin!(copy(
        (from_near, Side::Near),
        (to_far, Side::Far),
        |count| meter.add_forwarded(count, 0)
    ));
    let mut down = pin!(copy(
        (from_far, Side::Far),
        (to_near, Side::Near),
        |count| meter.add_forwarded(0, count)
    ));
    // After a failed write, the opposite direction still forwards what that side had sent.
    tokio::select! {
        biased;
        result = &mut up => match result {
            Ok(()) => down.await,
            Err(error) if error.side == Side::Far => {
                let _ = timeout(RESET_GRACE, down).await;
                Err(error)
            }
            Err(error) => Err(error),
        },
        result = &mut down => match result {
            Ok(()) => up.await,
            Err(error) if error.side == Side::Near => {
                let _ = timeout(RESET_GRACE, up).await;
                Err(error)
            }
            Err(error) => Err(error),
        },
    }
}

/// Unlike tokio's `copy`, it never reads ahead, so a read error discards nothing.
async fn copy(
    (mut from, source): (impl AsyncRead + Unpin, Side),
    (mut to, sink): (impl AsyncWrite + Unpin, Side),
    count: impl Fn(usize),
) -> Result<(), CopyError> {
    let on = |side| move |error| CopyError { side, error };
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let length = from.read(&mut buffer).await.map_err(on(source))?;
        if length == 0 {
            return to.shutdown().await.map_err(on(sink));
        }
        to.write_all(&buffer[..length]).await.map_err(on(sink))?;
        count(length);
        to.flush().await.map_err(on(sink))?;
    }
}
