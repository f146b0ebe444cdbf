// SPDX-License-Identifier: Apache-2.0
//! Relay between two streams, for an intermediate hop, with the same semantics as the relay to a socket.
//!
//! Each direction buffers at most one read, and nothing while it is idle. A stream that is not being read is watched,
//! so that its reset is mirrored without further traffic.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncWrite as _, AsyncWriteExt as _};

use crate::error::TunnelError;
use crate::meter::{Direction, Meter};
use crate::poll_budget::{POLL_BUDGET_BYTES, yield_task};
use crate::relay::{
    RelayBuffer, RelayEnd, RelayFault, RelayOutcome, RelayProgress, Side, outcome, while_moving,
};
use crate::stop::StopToken;
use crate::stream::Stream;

const READ_SIZE: usize = 32 * 1024;

/// Bytes already read from the two streams before the relay starts. They are forwarded first.
#[derive(Debug, Clone, Default)]
pub struct PeekedBytes {
    /// From the near stream.
    pub near: Bytes,
    /// From the far stream.
    pub far: Bytes,
}

/// Copies between two streams until both directions have ended, one is reset, or `stop` fires. FIN and RST are
/// mirrored. Unless the relay finishes cleanly, both streams are reset, also when the future is dropped.
pub fn relay_streams<'a>(
    near: Stream,
    far: Stream,
    peeked: PeekedBytes,
    meter: &'a Meter,
    stop: &'a StopToken,
) -> impl Future<Output = RelayOutcome> + Send + use<'a> {
    let mut pair = StreamPair {
        near,
        far,
        progress: RelayProgress::default(),
        clean_close: false,
    };
    let mut up = RelayBuffer::from(peeked.near);
    let mut down = RelayBuffer::from(peeked.far);
    async move {
        let relaying = async {
            let Err(fault) = poll_fn(|cx| pair.poll(&mut up, &mut down, meter, cx)).await else {
                return RelayEnd::Finished;
            };
            if let Some(side) = fault.reset_by() {
                let (buffer, grace) = match side {
                    Side::Near => (&mut up, pair.near.reset_grace()),
                    Side::Far => (&mut down, pair.far.reset_grace()),
                };
                // Boxed, so that the timer adds nothing to the relay's size.
                let position = || meter.of(side.direction());
                Box::pin(while_moving(
                    pair.drain(side, buffer, meter),
                    grace,
                    position,
                ))
                .await;
            }
            fault.into_end(&pair.progress)
        };
        let end = tokio::select! {
            biased;
            reason = stop.stopped() => RelayEnd::Stopped { reason },
            end = relaying => end,
        };
        pair.clean_close = matches!(end, RelayEnd::Finished);
        drop(pair);
        outcome(meter, end)
    }
}

struct StreamPair {
    near: Stream,
    far: Stream,
    progress: RelayProgress,
    clean_close: bool,
}

impl StreamPair {
    fn poll(
        &mut self,
        up: &mut RelayBuffer,
        down: &mut RelayBuffer,
        meter: &Meter,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), RelayFault>> {
        let (near, far, progress) = (&mut self.near, &mut self.far, &self.progress);
        let to_far = CopyHalf {
            from: &mut *near,
            to: &mut *far,
            buffer: up,
            direction: Direction::Sent,
        };
        let mut fault = to_far.poll(meter, progress, cx);
        if fault.is_pending() {
            let to_near = CopyHalf {
                from: far,
                to: near,
                buffer: down,
                direction: Direction::Received,
            };
            fault = to_near.poll(meter, progress, cx);
        }
        if progress.is_done(Direction::Sent) && progress.is_done(Direction::Received) {
            return Poll::Ready(Ok(()));
        }
        fault.map(Err)
    }

    /// Forwards what a side had sent before its reset.
    async fn drain(
        &mut self,
        side: Side,
        buffer: &mut RelayBuffer,
        meter: &Meter,
    ) -> io::Result<()> {
        let (from, to) = match side {
            Side::Near => (&mut self.near, &mut self.far),
            Side::Far => (&mut self.far, &mut self.near),
        };
        let direction = side.direction();
        while !self.progress.is_done(direction) {
            while !buffer.is_empty() {
                let count = to.write(buffer.as_slice()).await?;
                meter.add(direction, count);
                buffer.advance(count);
            }
            match poll_fn(|cx| buffer.poll_fill(Pin::new(&mut *from), READ_SIZE, cx)).await {
                Ok(0) => {
                    to.shutdown().await?;
                    self.progress.set_done(direction);
                }
                Ok(_) => {}
                Err(_) => break,
            }
        }
        to.flushed().await;
        Ok(())
    }
}

impl Drop for StreamPair {
    fn drop(&mut self) {
        if !self.clean_close {
            self.near.reset();
            self.far.reset();
        }
    }
}

/// One direction of the relay, borrowed for one poll.
struct CopyHalf<'s> {
    from: &'s mut Stream,
    to: &'s mut Stream,
    /// Bytes that were read and not yet accepted by the other side.
    buffer: &'s mut RelayBuffer,
    direction: Direction,
}

impl CopyHalf<'_> {
    /// Ready only on failure.
    fn poll(
        self,
        meter: &Meter,
        progress: &RelayProgress,
        cx: &mut Context<'_>,
    ) -> Poll<RelayFault> {
        let Self {
            from,
            to,
            buffer,
            direction,
        } = self;
        let (source, sink) = Side::ends_of(direction);
        let mut moved = 0;
        while !progress.is_done(direction) {
            while !buffer.is_empty() {
                match Pin::new(&mut *to).poll_write(cx, buffer.as_slice()) {
                    Poll::Ready(Ok(count)) => {
                        meter.add(direction, count);
                        moved += count;
                        buffer.advance(count);
                    }
                    Poll::Ready(Err(_)) => return Poll::Ready(fault_of(to, sink, cx)),
                    Poll::Pending => return poll_fault(from, source, cx),
                }
            }
            if moved >= POLL_BUDGET_BYTES {
                yield_task(cx);
                return Poll::Pending;
            }
            match buffer.poll_fill(Pin::new(&mut *from), READ_SIZE, cx) {
                // END_STREAM is queued at once; a failure is detected where the stream is watched.
                Poll::Ready(Ok(0)) => {
                    let _ = Pin::new(&mut *to).poll_shutdown(cx);
                    progress.set_done(direction);
                }
                Poll::Ready(Ok(_)) => {}
                Poll::Ready(Err(_)) => return Poll::Ready(fault_of(from, source, cx)),
                // Watch the sink: the other direction stops reading it after its EOF.
                Poll::Pending => return poll_fault(to, sink, cx),
            }
        }
        poll_fault(from, source, cx)
    }
}

/// Waits for a stream to be reset.
fn poll_fault(stream: &mut Stream, side: Side, cx: &mut Context<'_>) -> Poll<RelayFault> {
    stream
        .poll_error(cx)
        .map(|error| RelayFault::new(side, error))
}

/// The cause of a failed read or write on a stream.
fn fault_of(stream: &mut Stream, side: Side, cx: &mut Context<'_>) -> RelayFault {
    match stream.poll_error(cx) {
        Poll::Ready(error) => RelayFault::new(side, error),
        Poll::Pending => RelayFault::new(side, TunnelError::closed()),
    }
}
