// SPDX-License-Identifier: Apache-2.0
//! Counts the gRPC messages and bytes in a streamed body. No I/O.
//!
//! Each message starts with one flag byte and a 4-byte length (gRPC over HTTP/2, "Length-Prefixed-Message"), regardless
//! of frame boundaries.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::failure::Failure;

/// Counts the messages in one direction.
#[derive(Debug, Default)]
pub(crate) struct MessageCounter {
    count: u64,
    /// The prefix of the next message, of which `prefix_len` bytes have arrived.
    prefix: [u8; PREFIX_LEN],
    prefix_len: usize,
    /// Remaining payload bytes of the current message.
    remaining: u64,
}

const PREFIX_LEN: usize = 5;

impl MessageCounter {
    /// The number of messages whose prefix is complete.
    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Consumes the next chunk of the body.
    pub(crate) fn feed(&mut self, mut chunk: &[u8]) {
        while !chunk.is_empty() {
            let skipped = usize::try_from(self.remaining)
                .map_or(chunk.len(), |remaining| remaining.min(chunk.len()));
            self.remaining -= skipped as u64;
            chunk = &chunk[skipped..];
            let consumed = chunk.len().min(PREFIX_LEN - self.prefix_len);
            let (prefix, rest) = chunk.split_at(consumed);
            self.prefix[self.prefix_len..self.prefix_len + consumed].copy_from_slice(prefix);
            self.prefix_len += consumed;
            chunk = rest;
            if self.prefix_len == PREFIX_LEN {
                let [_flags, a, b, c, d] = self.prefix;
                (self.remaining, self.prefix_len) = (u32::from_be_bytes([a, b, c, d]).into(), 0);
                self.count += 1;
            }
        }
    }
}

/// Counters of a request body. The body updates them, and the request's record reads them.
#[derive(Debug, Default)]
pub(crate) struct RequestBodyStats {
    bytes: AtomicU64,
    messages: AtomicU64,
    is_grpc: bool,
    failure: OnceLock<Box<Failure>>,
}

impl RequestBodyStats {
    /// Messages are counted only if `is_grpc` is set.
    pub(crate) fn new(is_grpc: bool) -> Self {
        Self {
            is_grpc,
            ..Self::default()
        }
    }

    /// Adds bytes that were counted elsewhere.
    pub(crate) fn add(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts the next chunk of the body.
    pub(crate) fn feed(&self, chunk: &[u8], messages: &mut MessageCounter) {
        self.add(chunk.len() as u64);
        if self.is_grpc {
            messages.feed(chunk);
            self.messages.store(messages.count(), Ordering::Relaxed);
        }
    }

    /// Records that reading the body failed.
    pub(crate) fn set_failure(&self, failure: Failure) {
        self.failure.get_or_init(|| Box::new(failure));
    }

    /// Why reading the client's body failed, if it did. A subsequent upstream failure is then not the endpoint's fault.
    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure.get().map(|failure| Failure::clone(failure))
    }

    /// Body bytes received so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Messages received so far.
    pub(crate) fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn body(sizes: &[usize]) -> Vec<u8> {
        let messages = sizes.iter().flat_map(|size| {
            let mut message = vec![0];
            message.extend_from_slice(&u32::try_from(*size).unwrap().to_be_bytes());
            message.resize(PREFIX_LEN + size, 7);
            message
        });
        messages.collect()
    }

    proptest! {
        #[test]
        fn messages_are_counted_however_the_body_is_split(
            sizes in prop::collection::vec(0usize..40, 0..12),
            chunk_size in 1usize..30,
        ) {
            let mut messages = MessageCounter::default();
            for chunk in body(&sizes).chunks(chunk_size) {
                messages.feed(chunk);
            }
            prop_assert_eq!(messages.count(), sizes.len() as u64);
        }

        #[test]
        fn arbitrary_bytes_never_panic_or_overcount(chunks in prop::collection::vec(any::<Vec<u8>>(), 0..8)) {
            let mut messages = MessageCounter::default();
            for chunk in &chunks {
                messages.feed(chunk);
            }
            let bytes: usize = chunks.iter().map(Vec::len).sum();
            prop_assert!(messages.count() <= (bytes / PREFIX_LEN) as u64);
        }
    }
}
