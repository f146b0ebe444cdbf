// SPDX-License-Identifier: Apache-2.0
//! Socket reader with an adaptive read size and an on-demand buffer.
//!
//! The read size grows while reads fill the buffer and shrinks while they do not. An idle connection holds no buffer:
//! each worker keeps one spare, which its connections share.

use std::cell::Cell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::AsyncRead;
use tokio::net::TcpStream;
use tokio::net::tcp::ReadHalf;
use tokio_util::io::poll_read_buf;

use super::splice::PipeLease;

/// Initial and minimum read size.
const MIN_READ_SIZE: usize = 16 * 1024;

/// Maximum read size, and so the most that a stalled direction buffers here.
const MAX_READ_SIZE: usize = 256 * 1024;

/// A read of at least this size counts towards bulk detection.
pub(super) const LARGE_READ: usize = MIN_READ_SIZE;

/// A read below this size resets bulk detection.
pub(super) const SMALL_READ: usize = MIN_READ_SIZE / 4;

/// A direction is bulk after this many bytes of large reads with no small read between them.
const BULK_THRESHOLD: usize = 1024 * 1024;

thread_local! {
    static SPARE: Cell<Option<BytesMut>> = const { Cell::new(None) };
}

pub(crate) struct SocketReader<'s> {
    pub(crate) half: ReadHalf<'s>,
    pub(crate) buffer: RelayBuffer,
    /// Holds the bytes that were spliced from the socket and not yet forwarded. The buffer is empty meanwhile.
    pub(super) pipe: Option<PipeLease>,
    read_size: usize,
    /// Bytes of large reads since the last small one.
    bulk_bytes: usize,
}

impl<'s> SocketReader<'s> {
    pub(crate) fn new(half: ReadHalf<'s>) -> Self {
        Self {
            half,
            buffer: RelayBuffer::default(),
            pipe: None,
            read_size: MIN_READ_SIZE,
            bulk_bytes: 0,
        }
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        self.half.as_ref()
    }

    /// The bytes that were read and not yet forwarded.
    pub(super) fn into_unsent(self) -> io::Result<Bytes> {
        match self.pipe {
            Some(pipe) => pipe.into_bytes(),
            None => Ok(self.buffer.0.freeze()),
        }
    }

    /// Whether enough large reads have occurred to expect more.
    pub(crate) fn is_bulk(&self) -> bool {
        self.bulk_bytes >= BULK_THRESHOLD
    }

    /// Restarts bulk detection.
    pub(crate) fn reset_bulk(&mut self) {
        self.bulk_bytes = 0;
    }

    /// Reads the available data, up to the current read size. `Ok(0)` is EOF.
    ///
    /// The buffer must be empty.
    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        debug_assert!(self.buffer.is_empty());
        ready!(self.half.as_ref().poll_read_ready(cx))?;
        let result = self
            .buffer
            .poll_fill(Pin::new(&mut self.half), self.read_size, cx);
        let Poll::Ready(Ok(count @ 1..)) = result else {
            return result;
        };
        if count == self.read_size {
            self.read_size = (self.read_size * 2).min(MAX_READ_SIZE);
        } else if count < self.read_size / 4 {
            self.read_size = (self.read_size / 2).max(MIN_READ_SIZE);
        }
        if count >= LARGE_READ {
            self.bulk_bytes = self.bulk_bytes.saturating_add(count);
        } else if count < SMALL_READ {
            self.bulk_bytes = 0;
        }
        Poll::Ready(Ok(count))
    }
}

/// Bytes that were read and not yet forwarded.
#[derive(Default)]
pub(crate) struct RelayBuffer(BytesMut);

impl From<Bytes> for RelayBuffer {
    fn from(bytes: Bytes) -> Self {
        Self(bytes.into())
    }
}

impl RelayBuffer {
    /// Reads the available data, up to `size` bytes. `Ok(0)` is EOF.
    ///
    /// The buffer must be empty.
    pub(crate) fn poll_fill<R: AsyncRead>(
        &mut self,
        reader: Pin<&mut R>,
        size: usize,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        debug_assert!(self.is_empty());
        let mut buffer = acquire(size);
        let result = poll_read_buf(reader, cx, &mut (&mut buffer).limit(size));
        match result {
            Poll::Ready(Ok(1..)) => self.0 = buffer,
            _ => release(buffer),
        }
        result
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn as_slice(&self) -> &[u8] {
        &self.0
    }

    /// Discards `count` bytes that were written.
    pub(crate) fn advance(&mut self, count: usize) {
        bytes::Buf::advance(&mut self.0, count);
        self.release_if_empty();
    }

    /// Takes the first `count` bytes. Copies them if they fill less than 25 % of the buffer, so that a few queued bytes
    /// never pin a large allocation.
    pub(crate) fn take(&mut self, count: usize) -> Bytes {
        if count * 4 < self.0.capacity() {
            let copy = Bytes::copy_from_slice(&self.0[..count]);
            self.advance(count);
            return copy;
        }
        let taken = self.0.split_to(count).freeze();
        if self.0.is_empty() {
            self.0 = BytesMut::new();
        }
        taken
    }

    /// Call when the write blocks. Moves the bytes out of a mostly empty buffer.
    pub(crate) fn compact(&mut self) {
        if self.0.len() * 4 < self.0.capacity() {
            let small = BytesMut::from(&self.0[..]);
            release(std::mem::replace(&mut self.0, small));
        }
    }

    fn release_if_empty(&mut self) {
        if self.0.is_empty() {
            release(std::mem::take(&mut self.0));
        }
    }
}

fn acquire(size: usize) -> BytesMut {
    match SPARE.take() {
        Some(mut spare) => {
            spare.clear();
            // Reclaims the whole allocation if it is large enough.
            spare.reserve(size);
            spare
        }
        None => BytesMut::with_capacity(size),
    }
}

fn release(buffer: BytesMut) {
    if buffer.capacity() <= MAX_READ_SIZE {
        SPARE.set(Some(buffer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn buffer_with(capacity: usize, bytes: &[u8]) -> RelayBuffer {
        let mut buffer = BytesMut::with_capacity(capacity);
        buffer.extend_from_slice(bytes);
        RelayBuffer(buffer)
    }

    #[test]
    fn a_few_bytes_do_not_keep_a_large_buffer_alive() {
        let mut few = buffer_with(MAX_READ_SIZE, b"few");
        assert_eq!(few.take(3), "few");
        assert!(
            SPARE.take().is_some(),
            "the buffer became the worker's spare"
        );

        let mut waiting = buffer_with(MAX_READ_SIZE, b"waiting");
        waiting.compact();
        assert!(waiting.0.capacity() < 64);
        assert_eq!(waiting.as_slice(), b"waiting");
    }

    #[test]
    fn full_buffer_is_taken_without_a_copy() {
        let bytes = vec![7; MIN_READ_SIZE];
        let mut bulk = buffer_with(MIN_READ_SIZE, &bytes);
        let start = bulk.as_slice().as_ptr();
        let taken = bulk.take(MIN_READ_SIZE);
        assert_eq!(taken.as_ptr(), start);
        assert!(bulk.is_empty() && bulk.0.capacity() == 0);
    }

    #[test]
    fn the_spare_buffer_is_reused_whole() {
        let mut first = acquire(MAX_READ_SIZE);
        first.extend_from_slice(&[1; 1000]);
        let start = first.as_ptr();
        let mut partly = RelayBuffer(first);
        partly.advance(1000);
        let reused = acquire(MAX_READ_SIZE);
        assert_eq!((reused.as_ptr(), reused.len()), (start, 0));
        assert!(reused.capacity() >= MAX_READ_SIZE);
    }
}
