// SPDX-License-Identifier: Apache-2.0
//! One relay direction that reads from an h2 stream: takes frames on arrival and writes them in as few calls as
//! possible.

use std::future::{pending, poll_fn};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::tcp::WriteHalf;

use super::drain::within_grace;
use super::sink::poll_fin;
use super::{RelayFault, RelayProgress, Side};
use crate::chunks::MAX_IO_SLICES;
use crate::h2_stream::{RecvHalf, RecvStatus};
use crate::meter::{Direction, Meter};
use crate::poll_budget::{POLL_BUDGET_BYTES, yield_task};

/// Returns only on failure. After forwarding END_STREAM as FIN, it records that in `progress` and stays pending; the
/// other direction detects a later reset.
pub(crate) async fn deliver(
    receive: &mut RecvHalf,
    socket: &mut WriteHalf<'_>,
    meter: &Meter,
    progress: &RelayProgress,
) -> RelayFault {
    if let Err(fault) = poll_fn(|cx| poll_copy(receive, socket, meter, cx)).await {
        if fault.reset_by() == Some(Side::Far) {
            within_grace(write_rest(receive, socket, meter)).await;
        }
        return fault;
    }
    if let Err(error) = poll_fn(|cx| poll_fin(socket, cx)).await {
        return RelayFault::near(error);
    }
    progress.set_done(Direction::Received);
    pending().await
}

/// Writes what arrived before the stream's reset.
async fn write_rest(receive: &mut RecvHalf, socket: &mut WriteHalf<'_>, meter: &Meter) {
    while !receive.chunks.is_empty()
        && let Ok(written @ 1..) = socket.write(receive.chunks.front()).await
    {
        receive.consume(written);
        meter.add(Direction::Received, written);
    }
}

fn poll_copy(
    receive: &mut RecvHalf,
    socket: &mut WriteHalf<'_>,
    meter: &Meter,
    cx: &mut Context<'_>,
) -> Poll<Result<(), RelayFault>> {
    let mut moved = 0;
    loop {
        // Fill even while the socket is blocked, to merge small frames that would pile up in h2 and to detect a reset.
        let status = receive.fill(cx);
        if receive.chunks.is_empty() {
            return match status {
                Ok(RecvStatus::Open) => Poll::Pending,
                Ok(RecvStatus::Ended) => Poll::Ready(Ok(())),
                Err(error) => Poll::Ready(Err(RelayFault::far(error))),
            };
        }
        let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
        let filled = receive.chunks.slices(&mut slices);
        match Pin::new(&mut *socket).poll_write_vectored(cx, &slices[..filled]) {
            Poll::Ready(Ok(0)) => {
                let error = io::Error::from(io::ErrorKind::WriteZero);
                return Poll::Ready(Err(RelayFault::near(error)));
            }
            Poll::Ready(Ok(written)) => {
                receive.consume(written);
                meter.add(Direction::Received, written);
                moved += written;
            }
            Poll::Ready(Err(error)) => return Poll::Ready(Err(RelayFault::near(error))),
            Poll::Pending => {
                receive.chunks.compact();
                return match status {
                    Err(error) => Poll::Ready(Err(RelayFault::far(error))),
                    Ok(_) => Poll::Pending,
                };
            }
        }
        if moved >= POLL_BUDGET_BYTES {
            yield_task(cx);
            return Poll::Pending;
        }
    }
}
