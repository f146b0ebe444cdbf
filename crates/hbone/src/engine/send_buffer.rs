// SPDX-License-Identifier: Apache-2.0
//! Send buffer of a tunnel: packs HTTP/2 frames into TLS records and encrypts them in place.
//!
//! ```text
//!   buffer: … sent │ sealed records │ header, content so far (one open record) │ free
//! ```
//!
//! Everything queued in one driver iteration goes into as few records as possible, and the last record is sealed when
//! the iteration ends. Application data is read directly into position, by a vectored read whose slices skip the record
//! headers, types and tags and the DATA frame headers.

use std::io::{self, IoSliceMut};

use bytes::Bytes;

use super::buffer_pool;
use super::frame::{self, FrameHeader, FrameType};
use super::record::{
    ContentType, MAX_PLAINTEXT, RECORD_HEADER_LEN, RECORD_OVERHEAD, Sealer, TRAILER_LEN,
};

/// The most application data that is queued.
pub(super) const SEND_LIMIT: usize = 512 * 1024;

/// Control frames may exceed [`SEND_LIMIT`] by this much. A peer that triggers more replies without reading is
/// disconnected.
const CONTROL_ALLOWANCE: usize = 64 * 1024;

/// Less free capacity than this is reported as none.
const MIN_CAPACITY: usize = 16 * 1024;

/// Maximum number of slices in one vectored read.
const MAX_SLICES: usize = 40;

/// A TLS KeyUpdate message with update_not_requested (RFC 8446 §4.6.3).
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];

pub(crate) struct SendBuffer {
    sealer: Sealer,
    /// Fully initialized. Empty while nothing is queued.
    buffer: Vec<u8>,
    sent: usize,
    sealed: usize,
    /// Plaintext length of the open record after `sealed`; always less than a full record.
    open: usize,
    /// The key is updated after this many records.
    records_per_key: u64,
    update_pending: bool,
    /// Applications are no longer read once this many bytes are queued.
    limit: usize,
}

/// Layout of one DATA frame: the plaintext position of its header after `sealed`, and its payload length.
#[derive(Clone, Copy, Default)]
struct FrameLayout {
    header: usize,
    payload: usize,
}

impl SendBuffer {
    pub(super) fn new(sealer: Sealer, records_per_key: u64) -> Self {
        Self {
            sealer,
            buffer: Vec::new(),
            sent: 0,
            sealed: 0,
            open: 0,
            records_per_key,
            update_pending: false,
            limit: SEND_LIMIT,
        }
    }

    /// Seals everything queued and a KeyUpdate. Returns the unsent records and the next secret, and forgets both.
    pub(super) fn export(&mut self) -> (Bytes, Bytes) {
        self.update_key();
        let unsent = Bytes::copy_from_slice(self.unsent());
        self.advance(unsent.len());
        (unsent, self.sealer.export())
    }

    /// A buffer that sends the sealed records `unsent` first.
    pub(super) fn import(sealer: Sealer, records_per_key: u64, unsent: &[u8]) -> Self {
        let mut out = Self::new(sealer, records_per_key);
        out.buffer = buffer_pool::acquire(unsent.len());
        out.buffer[..unsent.len()].copy_from_slice(unsent);
        out.sealed = unsent.len();
        out
    }

    /// Number of queued bytes.
    pub(super) fn queued(&self) -> usize {
        self.sealed - self.sent + self.open
    }

    /// Bytes of application data that can be queued now.
    pub(super) fn capacity(&self) -> usize {
        match self.limit.saturating_sub(self.queued()) {
            0..MIN_CAPACITY => 0,
            capacity => capacity,
        }
    }

    pub(super) fn limit(&self) -> usize {
        self.limit
    }

    /// Sets the limit to a power of two near `bytes`. Returns it if that is a change.
    pub(super) fn set_limit(&mut self, bytes: usize) -> Option<usize> {
        let limit = bytes
            .clamp(2 * MIN_CAPACITY, SEND_LIMIT)
            .next_power_of_two();
        (std::mem::replace(&mut self.limit, limit) != limit).then_some(limit)
    }

    /// Bytes that can be queued beyond a lowered limit.
    pub(super) fn reserve_capacity(&self) -> usize {
        match self.limit {
            SEND_LIMIT => 0,
            _ => SEND_LIMIT.saturating_sub(self.queued()),
        }
    }

    /// Whether unread replies to the peer have exceeded the control frame allowance.
    pub(super) fn overflows(&self) -> bool {
        self.queued() > SEND_LIMIT + CONTROL_ALLOWANCE
    }

    /// Queues a control frame.
    pub(super) fn frame(&mut self, header: FrameHeader, payload: &[u8]) {
        debug_assert_eq!(header.length as usize, payload.len());
        self.reserve(frame::HEADER_LEN + payload.len());
        self.put(&header.encode());
        self.put(payload);
    }

    /// Queues bytes without framing (the client preface).
    pub(super) fn raw(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        self.put(bytes);
    }

    /// Reads up to `max` bytes of application data into DATA frames of `stream`, each at most `max_frame` long.
    ///
    /// `read` fills the slices from the front and returns the byte count. If it returns 0 or fails, nothing is queued.
    pub(super) fn data(
        &mut self,
        stream: u32,
        max: usize,
        max_frame: usize,
        read: impl FnOnce(&mut [IoSliceMut<'_>]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        // Most writes are small, and preparing all slices would cost more than their data does.
        if max <= max_frame.min(MAX_PLAINTEXT) {
            self.data_in_slices::<2>(stream, max, max_frame, read)
        } else {
            self.data_in_slices::<MAX_SLICES>(stream, max, max_frame, read)
        }
    }

    fn data_in_slices<const SLICES: usize>(
        &mut self,
        stream: u32,
        max: usize,
        max_frame: usize,
        read: impl FnOnce(&mut [IoSliceMut<'_>]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let max_frames = max.div_ceil(max_frame);
        self.reserve(max + max_frames * frame::HEADER_LEN);
        let mut frames = [FrameLayout::default(); SLICES];
        let mut pieces = [(0, 0); SLICES];
        let (mut frame_count, mut piece_count) = (0, 0);
        let mut position = self.open;
        let mut left = max;
        while left > 0 && piece_count < SLICES {
            let payload = left.min(max_frame);
            frames[frame_count] = FrameLayout {
                header: position,
                payload: 0,
            };
            position += frame::HEADER_LEN;
            let mut rest = payload;
            while rest > 0 && piece_count < SLICES {
                let length = rest.min(MAX_PLAINTEXT - position % MAX_PLAINTEXT);
                pieces[piece_count] = (position, length);
                piece_count += 1;
                position += length;
                rest -= length;
                frames[frame_count].payload += length;
            }
            left -= frames[frame_count].payload;
            frame_count += 1;
        }
        let count = {
            let mut parts = [const { None }; SLICES];
            split(
                &mut self.buffer,
                self.sealed,
                &pieces[..piece_count],
                &mut parts,
            );
            let mut slices: [IoSliceMut<'_>; SLICES] =
                parts.map(|part| IoSliceMut::new(part.unwrap_or_default()));
            read(&mut slices[..piece_count])?
        };
        let mut rest = count;
        for layout in &frames[..frame_count] {
            if rest == 0 {
                break;
            }
            let length = layout.payload.min(rest);
            rest -= length;
            self.write_at(
                layout.header,
                &FrameHeader::new(FrameType::Data, 0, stream, length).encode(),
            );
            self.open = layout.header + frame::HEADER_LEN + length;
        }
        self.seal_full();
        Ok(count)
    }

    /// Seals the open record at the end of an iteration, so that [`Self::unsent`] covers everything queued.
    pub(super) fn seal_pending(&mut self) {
        self.seal_open();
        if self.update_pending {
            self.update_key();
        }
        // Release the buffer that an empty read may have acquired.
        self.advance(0);
    }

    /// Sealed bytes not yet written to the socket.
    pub(super) fn unsent(&self) -> &[u8] {
        &self.buffer[self.sent..self.sealed]
    }

    /// Records that `count` bytes were written to the socket.
    pub(super) fn advance(&mut self, count: usize) {
        self.sent += count;
        debug_assert!(self.sent <= self.sealed);
        if self.sent == self.sealed && self.open == 0 {
            self.sent = 0;
            self.sealed = 0;
            buffer_pool::release(std::mem::take(&mut self.buffer));
        }
    }

    /// Schedules the key update that the peer requested, ahead of the next application data.
    pub(super) fn schedule_key_update(&mut self) {
        self.update_pending = true;
    }

    /// Queues a TLS alert after all queued data.
    pub(super) fn alert(&mut self, level: u8, description: u8) {
        self.seal_pending();
        self.reserve(2);
        self.put(&[level, description]);
        self.seal(self.open, ContentType::Alert);
        self.open = 0;
    }

    /// Queues a KeyUpdate and switches to the next key.
    fn update_key(&mut self) {
        self.seal_open();
        self.update_pending = false;
        self.ensure_capacity(KEY_UPDATE.len());
        self.write_at(0, &KEY_UPDATE);
        self.seal(KEY_UPDATE.len(), ContentType::Handshake);
        self.sealer.update();
    }

    fn reserve(&mut self, plain: usize) {
        if self.update_pending || self.sealer.sealed() >= self.records_per_key {
            self.update_key();
        }
        self.ensure_capacity(plain);
    }

    /// Ensures capacity for `plain` more bytes of plaintext.
    fn ensure_capacity(&mut self, plain: usize) {
        let needed = buffer_offset(self.open + plain) + TRAILER_LEN;
        if self.sealed + needed <= self.buffer.len() {
            return;
        }
        let used = match self.open {
            0 => self.sent..self.sealed,
            open => self.sent..self.sealed + RECORD_HEADER_LEN + open,
        };
        let kept = self.sealed - self.sent;
        if self.sent > 0 && kept + needed <= self.buffer.len() {
            self.buffer.copy_within(used, 0);
        } else {
            let mut larger = buffer_pool::acquire(kept + needed);
            larger[..used.len()].copy_from_slice(&self.buffer[used]);
            buffer_pool::release(std::mem::replace(&mut self.buffer, larger));
        }
        self.sealed = kept;
        self.sent = 0;
    }

    fn put(&mut self, bytes: &[u8]) {
        self.write_at(self.open, bytes);
        self.open += bytes.len();
        self.seal_full();
    }

    /// Writes plaintext at a position after `sealed`, across record boundaries.
    fn write_at(&mut self, mut position: usize, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let length = bytes.len().min(MAX_PLAINTEXT - position % MAX_PLAINTEXT);
            let start = self.sealed + buffer_offset(position);
            self.buffer[start..start + length].copy_from_slice(&bytes[..length]);
            position += length;
            bytes = &bytes[length..];
        }
    }

    fn seal_open(&mut self) {
        if self.open > 0 {
            self.seal(self.open, ContentType::ApplicationData);
            self.open = 0;
        }
    }

    fn seal_full(&mut self) {
        while self.open >= MAX_PLAINTEXT {
            self.seal(MAX_PLAINTEXT, ContentType::ApplicationData);
            self.open -= MAX_PLAINTEXT;
        }
    }

    fn seal(&mut self, content: usize, kind: ContentType) {
        let end = self.sealed + RECORD_HEADER_LEN + content + TRAILER_LEN;
        self.sealer.seal(&mut self.buffer[self.sealed..end], kind);
        self.sealed = end;
    }
}

impl Drop for SendBuffer {
    fn drop(&mut self) {
        buffer_pool::release(std::mem::take(&mut self.buffer));
    }
}

/// Buffer offset of a plaintext position, relative to the start of the open record.
fn buffer_offset(position: usize) -> usize {
    RECORD_HEADER_LEN + position + position / MAX_PLAINTEXT * RECORD_OVERHEAD
}

/// Splits a buffer into one slice for each of `pieces`, which must be ordered and disjoint.
fn split<'b>(
    buffer: &'b mut [u8],
    base: usize,
    pieces: &[(usize, usize)],
    parts: &mut [Option<&'b mut [u8]>],
) {
    let mut rest = buffer;
    let mut start = 0;
    for ((position, length), slot) in pieces.iter().zip(parts) {
        let skip = base + buffer_offset(*position) - start;
        let (piece, tail) = rest[skip..].split_at_mut(*length);
        start += skip + length;
        rest = tail;
        *slot = Some(piece);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::record::{Opener, record_len};
    use super::super::secrets::{Suite, TrafficSecret};
    use super::*;

    fn secret() -> TrafficSecret {
        TrafficSecret::new(Suite::Aes128GcmSha256, &[1; 32]).unwrap()
    }

    fn send_buffer() -> SendBuffer {
        SendBuffer::new(Sealer::new(secret()), 1 << 24)
    }

    /// Decrypts all unsent bytes and returns the plaintext and the number of records.
    fn open(out: &mut SendBuffer, opener: &mut Opener) -> (Vec<u8>, usize) {
        out.seal_pending();
        let mut bytes = out.unsent().to_vec();
        out.advance(bytes.len());
        let (mut plain, mut records) = (Vec::new(), 0);
        let mut rest = &mut bytes[..];
        while let Some(size) = record_len(rest).unwrap() {
            let (record, tail) = rest.split_at_mut(size);
            let (kind, end) = opener.open(record).unwrap();
            match kind {
                ContentType::Handshake => {
                    assert_eq!(
                        record[RECORD_HEADER_LEN..RECORD_HEADER_LEN + end],
                        KEY_UPDATE
                    );
                    opener.update();
                }
                _ => plain.extend_from_slice(&record[RECORD_HEADER_LEN..RECORD_HEADER_LEN + end]),
            }
            records += 1;
            rest = tail;
        }
        (plain, records)
    }

    fn fill<'a>(data: &'a [u8]) -> impl FnOnce(&mut [IoSliceMut<'_>]) -> io::Result<usize> + 'a {
        move |slices| {
            let mut rest = data;
            for slice in slices {
                let count = rest.len().min(slice.len());
                slice[..count].copy_from_slice(&rest[..count]);
                rest = &rest[count..];
            }
            Ok(data.len() - rest.len())
        }
    }

    /// The concatenated payloads of a sequence of DATA frames, and the longest payload length.
    fn payloads(mut plain: &[u8]) -> (Vec<u8>, usize) {
        let (mut data, mut longest) = (Vec::new(), 0);
        while !plain.is_empty() {
            let header = FrameHeader::decode(plain.first_chunk().unwrap());
            let end = frame::HEADER_LEN + header.length as usize;
            data.extend_from_slice(&plain[frame::HEADER_LEN..end]);
            longest = longest.max(header.length as usize);
            plain = &plain[end..];
        }
        (data, longest)
    }

    #[test]
    fn bulk_data_is_one_frame_in_full_records() {
        let mut out = send_buffer();
        let data: Vec<u8> = (0..256 * 1024u32).map(|n| n as u8).collect();
        let count = out.data(1, data.len(), 1 << 20, fill(&data)).unwrap();
        assert_eq!(count, data.len());
        let (plain, records) = open(&mut out, &mut Opener::new(secret()));
        let (payload, longest) = payloads(&plain);
        assert!(payload == data);
        assert_eq!(longest, data.len());
        assert_eq!(records, 17);
        assert!(
            out.buffer.is_empty(),
            "the buffer is released once everything is sent"
        );
    }

    #[test]
    fn small_frames_of_one_iteration_share_a_record() {
        let mut out = send_buffer();
        for stream in [1, 3, 5] {
            out.data(stream, 4096, 16384, fill(b"abc")).unwrap();
        }
        let (plain, records) = open(&mut out, &mut Opener::new(secret()));
        assert_eq!((plain.len(), records), (3 * 12, 1));
    }

    #[test]
    fn empty_or_failed_read_queues_nothing() {
        let mut out = send_buffer();
        assert_eq!(out.data(1, 100, 100, |_| Ok(0)).unwrap(), 0);
        let blocked = out.data(1, 100, 100, |_| Err(io::ErrorKind::WouldBlock.into()));
        assert_eq!(blocked.unwrap_err().kind(), io::ErrorKind::WouldBlock);
        out.seal_pending();
        assert_eq!((out.queued(), out.unsent().len()), (0, 0));
        assert!(out.buffer.is_empty(), "an empty read retains no buffer");
    }

    #[test]
    fn keys_are_updated_even_if_the_buffer_never_drains() {
        let mut out = SendBuffer::new(Sealer::new(secret()), 4);
        for _ in 0..40 {
            out.data(1, 10_000, 1 << 20, fill(&[7; 10_000])).unwrap();
            assert!(out.sealer.sealed() <= 4);
        }
        let (plain, _) = open(&mut out, &mut Opener::new(secret()));
        assert_eq!(payloads(&plain).0.len(), 400_000);
    }

    #[test]
    fn capacity_is_zero_at_the_limit() {
        let mut out = send_buffer();
        let data = vec![0; SEND_LIMIT];
        while out.capacity() > 0 {
            let max = out.capacity().min(256 * 1024);
            out.data(1, max, 1 << 20, fill(&data)).unwrap();
        }
        assert!(!out.overflows());
        assert!(out.queued() <= SEND_LIMIT + SEND_LIMIT / 512);
        while !out.overflows() {
            out.frame(FrameHeader::new(FrameType::Ping, 1, 0, 8), &[0; 8]);
        }
        assert!(out.queued() < SEND_LIMIT + CONTROL_ALLOWANCE + 1024);
    }

    proptest! {
        #[test]
        fn every_byte_arrives_in_order_for_any_sizes(
            steps in proptest::collection::vec(
                (1usize..100_000, 1usize..70_000, prop_oneof![Just(16_384usize), Just(20_000), Just(1 << 20)],
                 0usize..200_000, any::<bool>()), 1..40),
            records_per_key in 3u64..40,
        ) {
            let mut out = SendBuffer::new(Sealer::new(secret()), records_per_key);
            let mut opener = Opener::new(secret());
            let (mut expected, mut wire, mut next) = (Vec::new(), Vec::new(), 0u8);
            for (available, max, max_frame, take, flush) in steps {
                let data: Vec<u8> = (0..available).map(|_| { next = next.wrapping_mul(31).wrapping_add(7); next }).collect();
                if out.capacity() > 0 {
                    let count = out.data(1, max.min(out.capacity()), max_frame, fill(&data)).unwrap();
                    expected.extend_from_slice(&data[..count]);
                }
                if flush {
                    out.seal_pending();
                    let count = take.min(out.unsent().len());
                    wire.extend_from_slice(&out.unsent()[..count]);
                    out.advance(count);
                }
            }
            out.seal_pending();
            wire.extend_from_slice(out.unsent());
            let mut plain = Vec::new();
            let mut rest = &mut wire[..];
            while let Some(size) = record_len(rest).unwrap() {
                let (record, tail) = rest.split_at_mut(size);
                let (kind, end) = opener.open(record).unwrap();
                match kind {
                    ContentType::Handshake => opener.update(),
                    _ => plain.extend_from_slice(&record[RECORD_HEADER_LEN..RECORD_HEADER_LEN + end]),
                }
                rest = tail;
            }
            prop_assert!(payloads(&plain).0 == expected);
        }
    }
}
