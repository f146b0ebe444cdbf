// SPDX-License-Identifier: Apache-2.0
//! Receive buffer of a tunnel: large socket reads, in-place record decryption, and handling of TLS alerts and
//! post-handshake messages.

use std::ops::Range;

use bytes::Bytes;

use super::buffer_pool;
use super::record::{self, ContentType, Opener, RECORD_HEADER_LEN, RecordError};

/// Range of the adaptive read size.
const MIN_READ_SIZE: usize = 32 * 1024;
const MAX_READ_SIZE: usize = 512 * 1024;

/// Maximum post-handshake message length. Session tickets are the longest, and are ignored.
const MAX_HANDSHAKE_MESSAGE: usize = 64 * 1024;

/// Maximum consecutive records without application data: empty ones, alerts, tickets and key updates.
const MAX_EMPTY_RECORDS: u32 = 1000;

/// Handshake message types (RFC 8446 §4).
const NEW_SESSION_TICKET: u8 = 4;
const KEY_UPDATE: u8 = 24;

pub(crate) struct RecvBuffer {
    opener: Opener,
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    read_size: usize,
    /// An incomplete handshake message.
    message: Vec<u8>,
    /// Whether session tickets are allowed. Only servers send them.
    allow_tickets: bool,
    empty_records: u32,
    closed: bool,
}

/// The result of decrypting one record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OpenedRecord {
    /// Application data; [`RecvBuffer::plaintext`] returns the bytes.
    Data(Range<usize>),
    /// A TLS message that needs no action.
    Ignored,
    /// The peer updated its key and requests that we update ours.
    UpdateRequested,
    /// The peer sent close_notify.
    Closed,
}

impl RecvBuffer {
    /// `leftover` holds the bytes read beyond the end of the handshake.
    pub(super) fn new(opener: Opener, leftover: &[u8], allow_tickets: bool) -> Self {
        let mut reader = Self {
            opener,
            buffer: Vec::new(),
            start: 0,
            end: 0,
            read_size: MIN_READ_SIZE,
            message: Vec::new(),
            allow_tickets,
            empty_records: 0,
            closed: false,
        };
        if !leftover.is_empty() {
            reader.buffer = buffer_pool::acquire(leftover.len().max(MIN_READ_SIZE));
            reader.buffer[..leftover.len()].copy_from_slice(leftover);
            reader.end = leftover.len();
        }
        reader
    }

    /// The opener, the bytes that it has not opened yet, and the incomplete handshake message.
    pub(super) fn parts(&mut self) -> (&mut Opener, &[u8], &mut Vec<u8>) {
        let unopened = &self.buffer[self.start..self.end];
        (&mut self.opener, unopened, &mut self.message)
    }

    /// Returns the free space to read into. Invalidates all ranges returned so far.
    pub(super) fn space(&mut self) -> &mut [u8] {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
        }
        let buffered = self.end - self.start;
        if self.buffer.len() < self.read_size
            || buffered > 0 && self.buffer.len() > self.read_size * 4
        {
            let mut resized = buffer_pool::acquire(self.read_size.max(buffered + MIN_READ_SIZE));
            resized[..buffered].copy_from_slice(&self.buffer[self.start..self.end]);
            buffer_pool::release(std::mem::replace(&mut self.buffer, resized));
        } else if self.start > 0 {
            // Moves at most one partial record.
            self.buffer.copy_within(self.start..self.end, 0);
        }
        (self.start, self.end) = (0, buffered);
        let end = self.buffer.len().min(buffered + self.read_size);
        &mut self.buffer[buffered..end]
    }

    /// Records that `count` bytes were read into [`Self::space`], whose length was `capacity`.
    pub(super) fn filled(&mut self, count: usize, capacity: usize) {
        self.end += count;
        if count == capacity {
            self.read_size = (self.read_size * 2).min(MAX_READ_SIZE);
        } else if count < self.read_size / 8 {
            self.read_size = (self.read_size / 2).max(MIN_READ_SIZE);
        }
    }

    /// Decrypts the next record, if it is complete.
    pub(super) fn next_record(&mut self) -> Result<Option<OpenedRecord>, RecordError> {
        let Some(length) = record::record_len(&self.buffer[self.start..self.end])? else {
            return Ok(None);
        };
        if self.end - self.start < length {
            return Ok(None);
        }
        let start = self.start;
        self.start += length;
        if self.closed {
            // Data after close_notify is ignored (RFC 8446 §6.1).
            return Ok(Some(OpenedRecord::Ignored));
        }
        let (kind, content) = self.opener.open(&mut self.buffer[start..start + length])?;
        let range = start + RECORD_HEADER_LEN..start + RECORD_HEADER_LEN + content;
        if kind != ContentType::Handshake && !self.message.is_empty() {
            return Err(RecordError::UnexpectedMessage(
                "record interleaved with a handshake message",
            ));
        }
        if kind == ContentType::ApplicationData && content > 0 {
            self.empty_records = 0;
        } else {
            self.empty_records += 1;
            if self.empty_records > MAX_EMPTY_RECORDS {
                return Err(RecordError::UnexpectedMessage("too many empty records"));
            }
        }
        match kind {
            ContentType::ApplicationData => Ok(Some(OpenedRecord::Data(range))),
            ContentType::Alert => self.alert(range).map(Some),
            ContentType::Handshake => self.handshake(range).map(Some),
        }
    }

    /// The bytes of [`OpenedRecord::Data`].
    pub(super) fn plaintext(&self, range: Range<usize>) -> &[u8] {
        &self.buffer[range]
    }

    /// Gives the buffer away, and goes on with another. The ranges returned so far then refer to the result.
    pub(super) fn share(&mut self) -> Option<Bytes> {
        let shared = buffer_pool::share(&mut self.buffer)?;
        let unopened = &shared[self.start..self.end];
        if !unopened.is_empty() {
            self.buffer = buffer_pool::acquire(self.read_size.max(unopened.len() + MIN_READ_SIZE));
            self.buffer[..unopened.len()].copy_from_slice(unopened);
        }
        (self.start, self.end) = (0, unopened.len());
        Some(shared)
    }

    /// Whether the peer has sent close_notify.
    pub(super) fn closed_cleanly(&self) -> bool {
        self.closed
    }

    /// Releases the buffer if it is empty. Call when the read would block, so that an idle tunnel holds no buffer.
    pub(super) fn release_if_empty(&mut self) {
        if self.start == self.end {
            (self.start, self.end) = (0, 0);
            if !self.buffer.is_empty() {
                buffer_pool::release(std::mem::take(&mut self.buffer));
            }
        }
    }

    fn alert(&mut self, range: Range<usize>) -> Result<OpenedRecord, RecordError> {
        match self.buffer[range] {
            // close_notify; user_canceled is followed by it.
            [_, 0] => {
                self.closed = true;
                Ok(OpenedRecord::Closed)
            }
            [_, 90] => Ok(OpenedRecord::Ignored),
            [_, description] => Err(RecordError::PeerAlert(description)),
            [] => Err(RecordError::UnexpectedMessage("an empty alert")),
            _ => Err(RecordError::DecodeError("an alert")),
        }
    }

    /// Handles post-handshake messages (RFC 8446 §4.6): applies KeyUpdate, ignores tickets and rejects all others.
    fn handshake(&mut self, range: Range<usize>) -> Result<OpenedRecord, RecordError> {
        if range.is_empty() {
            return Err(RecordError::UnexpectedMessage("an empty handshake record"));
        }
        self.message.extend_from_slice(&self.buffer[range]);
        let mut opened = OpenedRecord::Ignored;
        while let Some([kind, a, b, c]) = self.message.first_chunk::<4>().copied() {
            let length = u32::from_be_bytes([0, a, b, c]) as usize;
            match kind {
                NEW_SESSION_TICKET if self.allow_tickets && length <= MAX_HANDSHAKE_MESSAGE => {}
                KEY_UPDATE if length == 1 => {}
                KEY_UPDATE => return Err(RecordError::DecodeError("a KeyUpdate")),
                _ => return Err(RecordError::UnexpectedMessage("a handshake message")),
            }
            let end = 4 + length;
            if self.message.len() < end {
                break;
            }
            if kind == KEY_UPDATE {
                opened = match self.message[4] {
                    0 => OpenedRecord::Ignored,
                    1 => OpenedRecord::UpdateRequested,
                    _ => return Err(RecordError::IllegalParameter("a KeyUpdate")),
                };
                // A key change must align with a record boundary (RFC 8446 §5.1).
                if self.message.len() > end {
                    return Err(RecordError::UnexpectedMessage(
                        "data after a KeyUpdate in the same record",
                    ));
                }
                self.opener.update();
            }
            self.message.drain(..end);
        }
        if self.message.is_empty() {
            self.message = Vec::new();
        }
        Ok(opened)
    }
}

impl Drop for RecvBuffer {
    fn drop(&mut self) {
        buffer_pool::release(std::mem::take(&mut self.buffer));
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::{MAX_PLAINTEXT, Sealer, TRAILER_LEN};
    use super::super::secrets::{Suite, TrafficSecret};
    use super::*;

    fn secret() -> TrafficSecret {
        TrafficSecret::new(Suite::Aes256GcmSha384, &[3; 48]).unwrap()
    }

    struct Peer(Sealer);

    impl Peer {
        fn record(&mut self, kind: ContentType, content: &[u8]) -> Vec<u8> {
            let mut record = vec![0; RECORD_HEADER_LEN];
            record.extend_from_slice(content);
            record.resize(record.len() + TRAILER_LEN, 0);
            self.0.seal(&mut record, kind);
            record
        }
    }

    fn pair() -> (Peer, RecvBuffer) {
        (
            Peer(Sealer::new(secret())),
            RecvBuffer::new(Opener::new(secret()), &[], true),
        )
    }

    fn feed(reader: &mut RecvBuffer, mut bytes: &[u8]) -> Result<Vec<OpenedRecord>, RecordError> {
        let mut opened = Vec::new();
        while !bytes.is_empty() {
            let space = reader.space();
            let (capacity, count) = (space.len(), space.len().min(bytes.len()));
            space[..count].copy_from_slice(&bytes[..count]);
            bytes = &bytes[count..];
            reader.filled(count, capacity);
            while let Some(record) = reader.next_record()? {
                opened.push(record);
            }
        }
        Ok(opened)
    }

    #[test]
    fn records_are_opened_for_any_read_size() {
        for size in [1, 7, 1000, 100_000] {
            let (mut peer, mut reader) = pair();
            let mut wire = peer.record(ContentType::ApplicationData, b"one");
            wire.extend(peer.record(ContentType::ApplicationData, &[2; MAX_PLAINTEXT]));
            let mut plain = Vec::new();
            for chunk in wire.chunks(size) {
                let space = reader.space();
                let capacity = space.len();
                space[..chunk.len().min(capacity)]
                    .copy_from_slice(&chunk[..chunk.len().min(capacity)]);
                reader.filled(chunk.len(), capacity);
                while let Some(OpenedRecord::Data(range)) = reader.next_record().unwrap() {
                    plain.extend_from_slice(reader.plaintext(range));
                }
            }
            assert_eq!(plain.len(), 3 + MAX_PLAINTEXT);
            reader.release_if_empty();
            assert!(reader.buffer.is_empty(), "an idle tunnel holds no buffer");
        }
    }

    #[test]
    fn a_partial_record_survives_the_sharing_of_its_buffer() {
        let (mut peer, mut reader) = pair();
        let wire = [b"one", b"two"]
            .map(|text| peer.record(ContentType::ApplicationData, text))
            .concat();
        let (start, end) = wire.split_at(wire.len() - 4);
        let content = RECORD_HEADER_LEN..RECORD_HEADER_LEN + 3;

        assert_eq!(
            feed(&mut reader, start).unwrap(),
            [OpenedRecord::Data(content.clone())]
        );
        // Other tests may hold all shared buffers for a moment.
        let shared = std::iter::repeat_with(|| reader.share())
            .flatten()
            .next()
            .unwrap();
        assert_eq!(
            feed(&mut reader, end).unwrap(),
            [OpenedRecord::Data(content.clone())]
        );
        assert_eq!(
            [&shared[content.clone()], reader.plaintext(content)],
            [b"one", b"two"]
        );
    }

    #[test]
    fn key_changes_at_the_record_after_a_key_update() {
        let (mut peer, mut reader) = pair();
        let mut wire = peer.record(ContentType::Handshake, &[24, 0, 0, 1, 1]);
        peer.0.update();
        wire.extend(peer.record(ContentType::ApplicationData, b"new"));
        let opened = feed(&mut reader, &wire).unwrap();
        assert_eq!(opened[0], OpenedRecord::UpdateRequested);
        assert!(matches!(opened[1], OpenedRecord::Data(_)));
    }

    #[test]
    fn each_protocol_error_maps_to_its_alert() {
        let check = |records: &[(ContentType, &[u8])], alert: u8| {
            let (mut peer, mut reader) = pair();
            let mut wire = Vec::new();
            for (kind, content) in records {
                wire.extend(peer.record(*kind, content));
            }
            let error = feed(&mut reader, &wire).unwrap_err();
            assert_eq!(error.alert(), Some(alert), "{records:?}: {error}");
        };
        use ContentType::{Alert, ApplicationData, Handshake};
        check(&[(Handshake, &[24, 0, 0, 1, 2])], 47);
        check(&[(Handshake, &[24, 0, 0, 2, 0, 0])], 50);
        check(&[(Handshake, &[24, 0, 0, 1, 0, 24])], 10);
        check(&[(Handshake, &[13, 0, 0, 0])], 10);
        check(&[(Handshake, &[])], 10);
        check(&[(Handshake, &[4, 0, 0, 9]), (ApplicationData, b"x")], 10);
        check(&[(Alert, &[])], 10);
        check(&[(Alert, &[1, 0, 0])], 50);
        let (mut peer, mut reader) = pair();
        let fatal = peer.record(Alert, &[2, 20]);
        assert_eq!(feed(&mut reader, &fatal), Err(RecordError::PeerAlert(20)));
        let (_, mut reader) = pair();
        assert_eq!(
            feed(&mut reader, &[20, 3, 3, 0, 1, 1]).unwrap_err().alert(),
            Some(10)
        );
    }

    #[test]
    fn tickets_and_data_after_close_notify_are_ignored() {
        let (mut peer, mut reader) = pair();
        let mut ticket = vec![4, 0, 0, 200];
        ticket.resize(204, 1);
        let mut wire = peer.record(ContentType::Handshake, &ticket[..100]);
        wire.extend(peer.record(ContentType::Handshake, &ticket[100..]));
        wire.extend(peer.record(ContentType::Alert, &[1, 0]));
        wire.extend(peer.record(ContentType::ApplicationData, b"late"));
        let opened = feed(&mut reader, &wire).unwrap();
        assert_eq!(
            opened,
            [
                OpenedRecord::Ignored,
                OpenedRecord::Ignored,
                OpenedRecord::Closed,
                OpenedRecord::Ignored
            ]
        );
        assert!(reader.closed_cleanly());
    }

    #[test]
    fn ignored_alerts_and_tickets_are_bounded() {
        for (kind, content) in [
            (ContentType::Alert, &[1, 90][..]),
            (ContentType::Handshake, &[NEW_SESSION_TICKET, 0, 0, 0]),
        ] {
            let (mut peer, mut reader) = pair();
            for _ in 0..MAX_EMPTY_RECORDS {
                feed(&mut reader, &peer.record(kind, content)).unwrap();
            }
            assert!(feed(&mut reader, &peer.record(kind, content)).is_err());
        }
    }

    #[test]
    fn empty_records_are_bounded() {
        let (mut peer, mut reader) = pair();
        let mut wire = Vec::new();
        for _ in 0..=MAX_EMPTY_RECORDS {
            wire.extend(peer.record(ContentType::ApplicationData, b""));
        }
        assert!(feed(&mut reader, &wire).is_err());
    }
}
