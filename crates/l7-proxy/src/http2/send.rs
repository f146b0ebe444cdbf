// SPDX-License-Identifier: Apache-2.0
//! Sends the data of an HTTP/2 stream in batches. The next batch waits until h2 has written the last one.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, SendStream};
use hyper::body::Body;

use crate::body::Error;

const BATCH_BYTES: usize = 128 << 10;

/// What a frame counts at least, which bounds the frames of a batch.
const MIN_FRAME_BYTES: usize = 4 << 10;

pub(super) struct DataSender {
    stream: SendStream<Bytes>,
    batch_bytes: usize,
}

impl DataSender {
    pub(super) fn new(stream: SendStream<Bytes>) -> Self {
        Self {
            stream,
            batch_bytes: 0,
        }
    }

    /// Call it only with data in hand: it reserves a byte of the connection's window, which another stream may need.
    pub(super) fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        if self.batch_bytes >= BATCH_BYTES {
            self.stream.reserve_capacity(1);
            while self.stream.capacity() == 0 {
                ready!(self.stream.poll_capacity(cx)).ok_or(Reason::STREAM_CLOSED)??;
            }
            self.batch_bytes = 0;
        }
        Poll::Ready(Ok(()))
    }

    pub(super) fn send(&mut self, data: Bytes) -> Result<(), h2::Error> {
        self.batch_bytes += data.len().max(MIN_FRAME_BYTES);
        self.stream.send_data(data, false)
    }

    pub(super) fn send_last(&mut self, data: Bytes) -> Result<(), h2::Error> {
        self.stream.send_data(data, true)
    }

    /// Sends a body until it ends or the peer resets the stream. An error of the body resets the stream.
    pub(super) async fn send_body<B>(mut self, mut body: B) -> Result<(), h2::Error>
    where
        B: Body<Data = Bytes, Error = Error> + Unpin,
    {
        loop {
            let next = poll_fn(|cx| match self.stream.poll_reset(cx)? {
                Poll::Ready(reason) => Poll::Ready(Err(h2::Error::from(reason))),
                Poll::Pending => Pin::new(&mut body).poll_frame(cx).map(Ok),
            });
            let data = match next.await? {
                None => return self.send_last(Bytes::new()),
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => data,
                    Err(frame) => {
                        return self
                            .stream
                            .send_trailers(frame.into_trailers().unwrap_or_default());
                    }
                },
                Some(Err(error)) => {
                    let reason = super::find_error(&*error).and_then(h2::Error::reason);
                    self.stream
                        .send_reset(reason.unwrap_or(Reason::INTERNAL_ERROR));
                    return Ok(());
                }
            };

            if body.is_end_stream() {
                return self.send_last(data);
            }
            // A peer may take empty frames for a flood.
            if !data.is_empty() {
                poll_fn(|cx| self.poll_ready(cx)).await?;
                self.send(data)?;
            }
        }
    }
}
