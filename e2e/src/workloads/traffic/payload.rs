// SPDX-License-Identifier: Apache-2.0
//! Test payloads, and the checksum with which both ends verify them.

use xxhash_rust::xxh64::Xxh64;

/// An endless, reproducible byte stream.
#[derive(Debug, Clone)]
pub(super) enum Payload {
    /// Pseudo-random, so that nothing on the path can predict it. Made of numbered blocks copied from a random pool,
    /// which is fast in debug builds too.
    Random { pool: Vec<u8>, position: u64 },
    /// A repeated text, which a packet capture finds if the traffic is not encrypted.
    Marker { text: Vec<u8>, position: usize },
    /// A repeated text with a sequence number after each copy, so that misplaced data is detected.
    Numbered { text: Vec<u8>, position: u64 },
}

impl Payload {
    pub(super) fn random(seed: u64) -> Self {
        let mut state = seed | 1;
        let mut pool = Vec::with_capacity(2 * RANDOM_BLOCK);
        while pool.len() < 2 * RANDOM_BLOCK {
            // xorshift64
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            pool.extend_from_slice(&state.to_le_bytes());
        }
        Self::Random { pool, position: 0 }
    }

    pub(super) fn marker(text: &str) -> Self {
        Self::Marker {
            text: text.as_bytes().to_vec(),
            position: 0,
        }
    }

    pub(crate) fn numbered(text: &str) -> Self {
        Self::Numbered {
            text: text.as_bytes().to_vec(),
            position: 0,
        }
    }

    /// Fills a buffer with the next bytes.
    pub(crate) fn fill(&mut self, buffer: &mut [u8]) {
        match self {
            Self::Random { pool, position } => fill_random(pool, position, buffer),
            Self::Marker { text, position } => {
                for byte in buffer {
                    *byte = text.get(*position).copied().unwrap_or(b'.');
                    *position = if *position + 1 >= text.len() {
                        0
                    } else {
                        *position + 1
                    };
                }
            }
            Self::Numbered { text, position } => fill_numbered(text, position, buffer),
        }
    }
}

const RANDOM_BLOCK: usize = 4096;

/// Each block starts at a different pool offset and contains its number, so all blocks differ.
fn fill_random(pool: &[u8], position: &mut u64, buffer: &mut [u8]) {
    const LENGTH: u64 = RANDOM_BLOCK as u64;
    let mut block = [0; RANDOM_BLOCK];
    let mut rest = buffer;
    while !rest.is_empty() {
        let (number, offset) = (*position / LENGTH, (*position % LENGTH) as usize);
        let start = (number.wrapping_mul(2_654_435_761) % LENGTH) as usize;
        block.copy_from_slice(&pool[start..start + RANDOM_BLOCK]);
        block[RANDOM_BLOCK - 8..].copy_from_slice(&number.to_le_bytes());
        let piece = rest.len().min(RANDOM_BLOCK - offset);
        let (head, tail) = rest.split_at_mut(piece);
        head.copy_from_slice(&block[offset..offset + piece]);
        *position += piece as u64;
        rest = tail;
    }
}

/// Copies whole blocks, because a bytewise copy would dominate the CPU time.
fn fill_numbered(text: &[u8], position: &mut u64, buffer: &mut [u8]) {
    let length = text.len() as u64 + 8;
    let mut rest = buffer;
    while !rest.is_empty() {
        let mut block = text.to_vec();
        block.extend((*position / length).to_be_bytes());
        let offset = usize::try_from(*position % length).unwrap_or_default();
        let piece = rest.len().min(block.len() - offset);
        let (head, tail) = rest.split_at_mut(piece);
        head.copy_from_slice(&block[offset..offset + piece]);
        *position += piece as u64;
        rest = tail;
    }
}

/// Length and order-sensitive checksum of a byte stream.
#[derive(Clone)]
pub(super) struct Receipt {
    hash: Xxh64,
    bytes: u64,
}

impl Default for Receipt {
    fn default() -> Self {
        Self {
            hash: Xxh64::new(0),
            bytes: 0,
        }
    }
}

impl Receipt {
    pub(super) fn add(&mut self, bytes: &[u8]) {
        self.hash.update(bytes);
        self.bytes += bytes.len() as u64;
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Formats the length and checksum, as both ends print them.
    pub(super) fn text(&self) -> String {
        format!("{} bytes, xxh64 {:016x}", self.bytes, self.hash.digest())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_repeats_across_buffers() {
        let mut payload = Payload::marker("abc");
        let mut buffer = [0; 4];
        payload.fill(&mut buffer);
        assert_eq!(&buffer, b"abca");
        payload.fill(&mut buffer);
        assert_eq!(&buffer, b"bcab");
    }

    #[test]
    fn numbered_payload_is_independent_of_buffer_sizes() {
        let mut whole = [0; 100];
        Payload::numbered("abc").fill(&mut whole);
        assert_eq!(&whole[..14], b"abc\0\0\0\0\0\0\0\0abc");
        assert_eq!(whole[21], 1);
        let mut chunked = Payload::numbered("abc");
        let mut pieces = Vec::new();
        for size in [1, 10, 11, 3, 40, 35] {
            let mut piece = vec![0; size];
            chunked.fill(&mut piece);
            pieces.extend(piece);
        }
        assert_eq!(pieces, whole);
    }

    #[test]
    fn random_blocks_differ_and_are_independent_of_buffer_sizes() {
        let mut whole = vec![0; 100 * RANDOM_BLOCK];
        Payload::random(7).fill(&mut whole);
        let blocks: std::collections::BTreeSet<_> = whole.chunks(RANDOM_BLOCK).collect();
        assert_eq!(blocks.len(), 100);
        let (mut chunked, mut pieces) = (Payload::random(7), vec![0; whole.len()]);
        pieces
            .chunks_mut(4093)
            .for_each(|piece| chunked.fill(piece));
        assert!(pieces == whole);
    }

    #[test]
    fn receipts_depend_on_order() {
        let (mut a, mut b) = (Receipt::default(), Receipt::default());
        a.add(b"12");
        b.add(b"21");
        assert_ne!(a.text(), b.text());
    }
}
