// SPDX-License-Identifier: Apache-2.0
//! Ordered queue of bytes received from a tunnel and not yet written to the application.
//!
//! Large chunks are kept as they are and small ones are merged, so memory use stays close to the byte count even if
//! each byte arrives in its own frame.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

/// Chunks below this size are merged when they are queued.
const MERGE_THRESHOLD: usize = 4 * 1024;

/// A merged chunk is closed at this size.
const MAX_MERGED_SIZE: usize = 64 * 1024;

/// Maximum number of slices in one vectored write.
pub(crate) const MAX_IO_SLICES: usize = 32;

#[derive(Default)]
pub(crate) struct Chunks {
    queue: VecDeque<Bytes>,
    /// Logically follows the last element of `queue`.
    merged: BytesMut,
    len: usize,
}

impl Chunks {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn push(&mut self, chunk: Bytes) {
        if chunk.is_empty() {
            return;
        }
        let first = self.is_empty();
        self.len += chunk.len();
        if first {
            self.queue.push_back(chunk);
        } else if chunk.len() < MERGE_THRESHOLD {
            self.merge(&chunk);
        } else {
            self.close_merged();
            self.queue.push_back(chunk);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let last = (!self.merged.is_empty()).then_some(&self.merged[..]);
        self.queue.iter().map(|chunk| &chunk[..]).chain(last)
    }

    /// Fills `slices` from the front of the queue and returns how many it filled.
    pub(crate) fn slices<'s>(&'s self, slices: &mut [IoSlice<'s>; MAX_IO_SLICES]) -> usize {
        let mut filled = 0;
        for (slice, chunk) in slices.iter_mut().zip(self.iter()) {
            *slice = IoSlice::new(chunk);
            filled += 1;
        }
        filled
    }

    /// All chunks, in order.
    pub(crate) fn into_vec(mut self) -> Vec<Bytes> {
        self.close_merged();
        self.queue.into()
    }

    /// The first chunk, or an empty slice.
    pub(crate) fn front(&self) -> &[u8] {
        self.queue
            .front()
            .map_or(&self.merged[..], |chunk| &chunk[..])
    }

    pub(crate) fn advance(&mut self, mut count: usize) {
        debug_assert!(count <= self.len);
        self.len -= count;
        while count > 0 {
            let Some(front) = self.queue.front_mut() else {
                self.merged.advance(count);
                break;
            };
            if front.len() > count {
                front.advance(count);
                break;
            }
            count -= front.len();
            self.queue.pop_front();
        }
        if self.is_empty() {
            // Free the capacity left by a burst: the connection may stay idle for days.
            self.merged = BytesMut::new();
            if self.queue.capacity() > MAX_IO_SLICES {
                self.queue = VecDeque::new();
            }
        }
    }

    /// Call when the write blocks. Copies a lone small chunk so that it does not pin the large buffer it came from.
    pub(crate) fn compact(&mut self) {
        if let [only] = self.queue.make_contiguous()
            && only.len() < MERGE_THRESHOLD
            && self.merged.len() < MAX_MERGED_SIZE
        {
            let mut merged = BytesMut::with_capacity(only.len() + self.merged.len());
            merged.extend_from_slice(only);
            merged.extend_from_slice(&self.merged);
            self.merged = merged;
            self.queue.clear();
        }
    }

    fn merge(&mut self, chunk: &[u8]) {
        self.merged.extend_from_slice(chunk);
        if self.merged.len() >= MAX_MERGED_SIZE {
            self.close_merged();
        }
    }

    fn close_merged(&mut self) {
        if !self.merged.is_empty() {
            self.queue
                .push_back(std::mem::take(&mut self.merged).freeze());
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn drain(chunks: &mut Chunks, count: usize) -> Vec<u8> {
        let mut out = Vec::new();
        let mut slices = [IoSlice::new(&[]); MAX_IO_SLICES];
        let filled = chunks.slices(&mut slices);
        for slice in &slices[..filled] {
            out.extend_from_slice(slice);
        }
        out.truncate(count);
        chunks.advance(out.len());
        out
    }

    #[test]
    fn a_million_single_bytes_are_merged_into_few_chunks() {
        let mut chunks = Chunks::default();
        for _ in 0..1_000_000 {
            chunks.push(Bytes::from_static(b"x"));
        }
        assert_eq!(chunks.len(), 1_000_000);
        assert!(chunks.queue.len() <= 1_000_000 / MAX_MERGED_SIZE + 2);
    }

    proptest! {
        #[test]
        fn order_and_length_are_preserved(
            steps in proptest::collection::vec((0usize..10_000, 0usize..20_000, any::<bool>()), 1..60)
        ) {
            let mut chunks = Chunks::default();
            let mut expected = VecDeque::new();
            let mut next = 0u8;
            for (push, pull, compact) in steps {
                let piece: Vec<u8> = (0..push).map(|_| { next = next.wrapping_add(1); next }).collect();
                expected.extend(piece.iter().copied());
                chunks.push(piece.into());
                if compact {
                    chunks.compact();
                }
                prop_assert_eq!(chunks.len(), expected.len());
                prop_assert_eq!(chunks.front().first(), expected.front());
                for byte in drain(&mut chunks, pull) {
                    prop_assert_eq!(Some(byte), expected.pop_front());
                }
                prop_assert_eq!(chunks.len(), expected.len());
            }
            while !chunks.is_empty() {
                for byte in drain(&mut chunks, usize::MAX) {
                    prop_assert_eq!(Some(byte), expected.pop_front());
                }
            }
            prop_assert!(expected.is_empty());
        }
    }
}
