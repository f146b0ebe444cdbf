// SPDX-License-Identifier: Apache-2.0
//! One relay direction that reads from a socket: forwards its data to a sink and mirrors its close.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::Poll;

use capture::in_transit::Marker;
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

use super::drain::flushed;
use super::reader::{RelayBuffer, SocketReader};
use super::sink::Sink;
use super::splice::{self, SpliceExit};
use super::{RESET_GRACE, RelayFault, RelayProgress, Side, SideError};
use crate::meter::{Direction, Meter};
use crate::poll_budget::POLL_BUDGET_BYTES;

/// TCP_NOTSENT_LOWAT of a socket that is written. Its sender takes these bytes for delivered, and the kernel's default is 4 MiB or
/// more. Bytes in flight do not count, so it does not limit a path with a long round trip.
const MAX_UNSENT: u32 = 128 * 1024;

/// A direction that has carried less than this is spared the system calls that watch the kernel's queue.
const MIN_WATCHED_BYTES: u64 = 32 * 1024;

/// Which end of the direction failed.
pub(super) enum CopyFault {
    /// The socket that is read.
    Source(io::Error),
    /// The side that is written.
    Sink(SideError),
}

/// Returns only on failure. After forwarding EOF, it records that in `progress` and watches for a reset.
pub(crate) async fn forward<S: Sink>(
    reader: &mut SocketReader<'_>,
    sink: &mut S,
    meter: &Meter,
    direction: Direction,
    progress: &RelayProgress,
) -> RelayFault {
    let (source_side, sink_side) = Side::ends_of(direction);
    match copy(reader, sink, meter, direction, progress).await {
        Ok(()) => {}
        Err(CopyFault::Source(error)) => return RelayFault::new(source_side, error),
        Err(CopyFault::Sink(error)) => return RelayFault::new(sink_side, error),
    }
    // Nobody could reset a closed socket, so its peer would hang if the pod's network went before the last bytes.
    if let Some(to) = sink
        .socket()
        .filter(|_| meter.of(direction) >= MIN_WATCHED_BYTES)
    {
        Box::pin(flushed_or_reset(to, reader.socket())).await;
    }
    progress.set_done(direction);
    RelayFault::new(source_side, Box::pin(wait_reset(reader.socket())).await)
}

async fn flushed_or_reset(sink: &TcpStream, source: &TcpStream) {
    tokio::select! {
        biased;
        () = flushed(sink) => {}
        _ = wait_reset(source) => {}
    }
}

async fn copy<S: Sink>(
    reader: &mut SocketReader<'_>,
    sink: &mut S,
    meter: &Meter,
    direction: Direction,
    progress: &RelayProgress,
) -> Result<(), CopyFault> {
    let mut moved = 0;
    let mut is_limited = false;
    loop {
        if !is_limited && meter.of(direction) >= MIN_WATCHED_BYTES {
            is_limited = true;
            // If this fails, the kernel's queue only stays longer.
            let _ = sink
                .socket()
                .map(|to| SockRef::from(to).set_tcp_notsent_lowat(MAX_UNSENT));
        }
        // First, because a resumed relay may start with buffered bytes.
        while !reader.buffer.is_empty() {
            let attempt = poll_fn(|cx| Poll::Ready(sink.poll_send(cx, &mut reader.buffer)));
            let sent = if let Poll::Ready(result) = attempt.await {
                result.map_err(CopyFault::Sink)?
            } else {
                // Boxed: the future is large, and most connections never block.
                Box::pin(send_when_ready(
                    reader.half.as_ref(),
                    &mut reader.buffer,
                    sink,
                    progress,
                ))
                .await?
            };
            meter.add(direction, sent);
            moved += sent;
        }
        if moved >= POLL_BUDGET_BYTES {
            moved = 0;
            tokio::task::yield_now().await;
        }
        if reader.is_bulk()
            && let Some(to) = sink.socket()
        {
            // Boxed: the future is large, and most connections never splice.
            let (from, pipe) = (reader.half.as_ref(), &mut reader.pipe);
            match Box::pin(splice::forward(from, pipe, to, meter, direction)).await? {
                SpliceExit::Copy => reader.reset_bulk(),
                SpliceExit::Eof => return finish(sink, progress).await,
            }
        }
        let count = poll_fn(|cx| {
            // The far side is no longer read once its direction has ended, so check it for a reset here.
            if progress.is_done(Direction::Received)
                && let Poll::Ready(error) = sink.poll_error(cx)
            {
                return Poll::Ready(Err(CopyFault::Sink(error)));
            }
            reader.poll_read(cx).map_err(CopyFault::Source)
        })
        .await?;
        if count == 0 {
            return finish(sink, progress).await;
        }
    }
}

async fn finish<S: Sink>(sink: &mut S, progress: &RelayProgress) -> Result<(), CopyFault> {
    progress.check_eof().map_err(CopyFault::Source)?;
    poll_fn(|cx| sink.poll_finish(cx))
        .await
        .map_err(CopyFault::Sink)
}

/// Sends some of the buffered bytes to a sink that is blocked. The source is not read meanwhile, so it is watched for a reset.
async fn send_when_ready<S: Sink>(
    source: &TcpStream,
    buffer: &mut RelayBuffer,
    sink: &mut S,
    progress: &RelayProgress,
) -> Result<usize, CopyFault> {
    buffer.compact();
    let mut reset = pin!(wait_reset_and_grace(source));
    let mut marker = None;
    poll_fn(|cx| {
        if let Poll::Ready(result) = sink.poll_send(cx, buffer) {
            return Poll::Ready(result.map_err(CopyFault::Sink));
        }
        // A blocked socket shows its queue in the kernel's table, but a blocked stream does not.
        if marker.is_none() && sink.socket().is_none() && progress.is_done(Direction::Received) {
            marker = Marker::new(source).ok();
        }
        reset
            .as_mut()
            .poll(cx)
            .map(|error| Err(CopyFault::Source(error)))
    })
    .await
}

/// Waits for the socket to be reset, and then for the grace period in which the receiver can still accept its data.
pub(super) async fn wait_reset_and_grace(source: &TcpStream) -> io::Error {
    let error = wait_reset(source).await;
    Box::pin(tokio::time::sleep(RESET_GRACE)).await;
    error
}

/// Waits for the socket to be reset, without reading it. Callers box it, because it is large and rarely needed.
async fn wait_reset(source: &TcpStream) -> io::Error {
    match source.ready(Interest::ERROR).await {
        Ok(_) => io::ErrorKind::ConnectionReset.into(),
        Err(error) => error,
    }
}
