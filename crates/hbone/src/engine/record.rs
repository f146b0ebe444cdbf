// SPDX-License-Identifier: Apache-2.0
//! TLS 1.3 record protection (RFC 8446 §5), in place.
//!
//! ```text
//!   ┌ header 5 ┬ content ≤ 16384 ┬ type 1 ┬ tag 16 ┐
//! ```
//!
//! Each sealer and opener owns its key and sequence number, so no nonce is reused. AWS-LC's TLS record keys, which are
//! the FIPS-approved form, also reject a nonce that does not increase.

use aws_lc_rs::aead::{
    Aad, NONCE_LEN, Nonce, TlsProtocolId, TlsRecordOpeningKey, TlsRecordSealingKey,
};

use bytes::Bytes;

use super::secrets::{IV_LEN, Suite, TrafficSecret};

/// Bytes before the content.
pub(super) const RECORD_HEADER_LEN: usize = 5;
/// Bytes after the content: the inner content type and the tag.
pub(super) const TRAILER_LEN: usize = 1 + TAG_LEN;
const TAG_LEN: usize = 16;
/// Maximum plaintext length of one record.
pub(super) const MAX_PLAINTEXT: usize = 16 * 1024;
/// Bytes between the contents of two full records.
pub(super) const RECORD_OVERHEAD: usize = TRAILER_LEN + RECORD_HEADER_LEN;
/// The longest record that may be received, header included (RFC 8446 §5.2).
pub(super) const MAX_RECORD_LEN: usize = RECORD_HEADER_LEN + MAX_PLAINTEXT + 256;

const VERSION: [u8; 2] = [3, 3];

/// The inner content type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContentType {
    Alert = 21,
    Handshake = 22,
    ApplicationData = 23,
}

/// A record layer error. Each local error maps to a TLS alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RecordError {
    #[error("TLS record authentication failed")]
    BadRecordMac,
    #[error("TLS record too long")]
    RecordOverflow,
    #[error("an unexpected TLS message: {0}")]
    UnexpectedMessage(&'static str),
    #[error("failed to decode a TLS message: {0}")]
    DecodeError(&'static str),
    #[error("an illegal parameter in a TLS message: {0}")]
    IllegalParameter(&'static str),
    #[error("the peer reports TLS alert {0}")]
    PeerAlert(u8),
}

impl RecordError {
    /// The alert to send (RFC 8446 §6), or `None` if the error is the peer's alert.
    pub(super) fn alert(self) -> Option<u8> {
        match self {
            Self::UnexpectedMessage(_) => Some(10),
            Self::BadRecordMac => Some(20),
            Self::RecordOverflow => Some(22),
            Self::IllegalParameter(_) => Some(47),
            Self::DecodeError(_) => Some(50),
            Self::PeerAlert(_) => None,
        }
    }
}

/// The IV and record sequence number of one key.
struct NonceSequence {
    iv: [u8; IV_LEN],
    sequence: u64,
}

impl NonceSequence {
    fn new(iv: [u8; IV_LEN]) -> Self {
        Self { iv, sequence: 0 }
    }

    /// Returns the next per-record nonce (RFC 8446 §5.3).
    fn next_nonce(&mut self) -> Nonce {
        let mut nonce: [u8; NONCE_LEN] = self.iv;
        if let Some(end) = nonce.last_chunk_mut() {
            *end = (u64::from_be_bytes(*end) ^ self.sequence).to_be_bytes();
        }
        self.sequence += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// The sending direction of one connection.
pub(super) struct Sealer {
    secret: TrafficSecret,
    key: TlsRecordSealingKey,
    nonces: NonceSequence,
}

impl Sealer {
    pub(super) fn new(secret: TrafficSecret) -> Self {
        let (key, iv) = secret.key_and_iv();
        let key = TlsRecordSealingKey::new(secret.suite().aead(), TlsProtocolId::TLS13, &key)
            .expect("broken invariant: the key was derived for its cipher");
        Self {
            secret,
            key,
            nonces: NonceSequence::new(iv),
        }
    }

    /// Number of records sealed with the current key.
    pub(super) fn sealed(&self) -> u64 {
        self.nonces.sequence
    }

    /// Seals `record`, which spans header, content, type and tag. The caller fills in only the content.
    pub(super) fn seal(&mut self, record: &mut [u8], kind: ContentType) {
        let body = record.len() - RECORD_HEADER_LEN;
        debug_assert!((TRAILER_LEN..=MAX_PLAINTEXT + TRAILER_LEN).contains(&body));
        let (header, body_and_tag) = record.split_at_mut(RECORD_HEADER_LEN);
        header[0] = ContentType::ApplicationData as u8;
        header[1..3].copy_from_slice(&VERSION);
        header[3..].copy_from_slice(&(body as u16).to_be_bytes());
        let (inner, tag_out) = body_and_tag.split_at_mut(body - TAG_LEN);
        if let Some(last) = inner.last_mut() {
            *last = kind as u8;
        }
        let tag = self
            .key
            .seal_in_place_separate_tag(self.nonces.next_nonce(), Aad::from(&*header), inner)
            .expect("broken invariant: a record is never too long to be sealed");
        tag_out.copy_from_slice(tag.as_ref());
    }

    /// Switches to the next generation of keys.
    pub(super) fn update(&mut self) {
        *self = Self::new(self.secret.next());
    }

    /// Gives up a secret that has sealed nothing. Whatever this sealer seals afterwards is meaningless.
    ///
    /// A used key cannot be continued elsewhere: AWS-LC requires the first nonce of a key to have sequence number 0.
    pub(super) fn export(&mut self) -> Bytes {
        assert_eq!(self.sealed(), 0, "broken invariant: exporting a used key");
        let secret = self.secret.export();
        self.update();
        secret
    }
}

/// The receiving direction of one connection.
pub(super) struct Opener {
    secret: TrafficSecret,
    key: TlsRecordOpeningKey,
    nonces: NonceSequence,
}

impl Opener {
    pub(super) fn new(secret: TrafficSecret) -> Self {
        let (key, iv) = secret.key_and_iv();
        let key = TlsRecordOpeningKey::new(secret.suite().aead(), TlsProtocolId::TLS13, &key)
            .expect("broken invariant: the key was derived for its cipher");
        Self {
            secret,
            key,
            nonces: NonceSequence::new(iv),
        }
    }

    /// An opener that has already opened `sequence` records.
    pub(super) fn import(secret: TrafficSecret, sequence: u64) -> Self {
        let mut opener = Self::new(secret);
        opener.nonces.sequence = sequence;
        opener
    }

    /// Gives up the secret, with its suite and the next sequence number. This opener opens nothing afterwards.
    pub(super) fn export(&mut self) -> (Suite, Bytes, u64) {
        let exported = (
            self.secret.suite(),
            self.secret.export(),
            self.nonces.sequence,
        );
        self.update();
        exported
    }

    /// Decrypts one complete record in place. Returns the type and length of its content, which follows the header.
    pub(super) fn open(&mut self, record: &mut [u8]) -> Result<(ContentType, usize), RecordError> {
        let (header, body) = record.split_at_mut(RECORD_HEADER_LEN);
        if body.len() < TRAILER_LEN {
            return Err(RecordError::BadRecordMac);
        }
        let inner = self
            .key
            .open_in_place(self.nonces.next_nonce(), Aad::from(&*header), body)
            .map_err(|_| RecordError::BadRecordMac)?;
        // Padding is zeros after the type (RFC 8446 §5.4).
        let last = inner
            .iter()
            .rposition(|byte| *byte != 0)
            .ok_or(RecordError::UnexpectedMessage("a record without type"))?;
        if inner.len() > MAX_PLAINTEXT + 1 {
            return Err(RecordError::RecordOverflow);
        }
        let kind = match inner[last] {
            21 => ContentType::Alert,
            22 => ContentType::Handshake,
            23 => ContentType::ApplicationData,
            _ => return Err(RecordError::UnexpectedMessage("a record of unknown type")),
        };
        Ok((kind, last))
    }

    /// Switches to the next generation of keys.
    pub(super) fn update(&mut self) {
        *self = Self::new(self.secret.next());
    }
}

/// The length of the record that starts here, header included; `None` if the header is not complete.
pub(super) fn record_len(bytes: &[u8]) -> Result<Option<usize>, RecordError> {
    let Some(header) = bytes.first_chunk::<RECORD_HEADER_LEN>() else {
        return Ok(None);
    };
    if header[0] != ContentType::ApplicationData as u8 {
        return Err(RecordError::UnexpectedMessage("an unencrypted record"));
    }
    let length = RECORD_HEADER_LEN + usize::from(u16::from_be_bytes([header[3], header[4]]));
    if length > MAX_RECORD_LEN {
        return Err(RecordError::RecordOverflow);
    }
    Ok(Some(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair() -> (Sealer, Opener) {
        let secret = || TrafficSecret::new(Suite::Aes256GcmSha384, &[7; 48]).unwrap();
        (Sealer::new(secret()), Opener::new(secret()))
    }

    fn record(content: &[u8]) -> Vec<u8> {
        let mut record = vec![0; RECORD_HEADER_LEN];
        record.extend_from_slice(content);
        record.resize(record.len() + TRAILER_LEN, 0);
        record
    }

    #[test]
    fn sealed_records_open_and_tampered_records_fail() {
        let (mut sealer, mut opener) = pair();
        for content in [&b""[..], b"hello", &[9; MAX_PLAINTEXT]] {
            let mut bytes = record(content);
            sealer.seal(&mut bytes, ContentType::ApplicationData);
            assert_eq!(record_len(&bytes), Ok(Some(bytes.len())));
            let (kind, end) = opener.open(&mut bytes).unwrap();
            assert_eq!(kind, ContentType::ApplicationData);
            assert_eq!(&bytes[RECORD_HEADER_LEN..RECORD_HEADER_LEN + end], content);
        }
        let mut bytes = record(b"forged");
        sealer.seal(&mut bytes, ContentType::ApplicationData);
        bytes[RECORD_HEADER_LEN] ^= 1;
        assert_eq!(opener.open(&mut bytes), Err(RecordError::BadRecordMac));
    }

    #[test]
    fn a_record_out_of_order_does_not_open() {
        let (mut sealer, mut opener) = pair();
        let (mut first, mut second) = (record(b"1"), record(b"2"));
        sealer.seal(&mut first, ContentType::ApplicationData);
        sealer.seal(&mut second, ContentType::ApplicationData);
        assert_eq!(opener.open(&mut second), Err(RecordError::BadRecordMac));
    }

    #[test]
    fn sealer_and_opener_agree_after_a_key_update() {
        let (mut sealer, mut opener) = pair();
        sealer.update();
        let mut bytes = record(b"new");
        sealer.seal(&mut bytes, ContentType::Alert);
        let mut copy = bytes.clone();
        assert_eq!(opener.open(&mut copy), Err(RecordError::BadRecordMac));
        opener.update();
        assert_eq!(opener.open(&mut bytes), Ok((ContentType::Alert, 3)));
        assert_eq!(sealer.sealed(), 1);
    }

    #[test]
    fn padding_is_stripped_and_a_padding_only_record_is_rejected() {
        let (mut sealer, mut opener) = pair();
        let mut padded = record(b"ab\x17\0\0");
        // The type byte is written last; a zero there is padding too.
        sealer.seal_raw(&mut padded, 0);
        assert_eq!(
            opener.open(&mut padded),
            Ok((ContentType::ApplicationData, 2))
        );
        let mut empty = record(b"\0\0\0");
        sealer.seal_raw(&mut empty, 0);
        assert!(matches!(
            opener.open(&mut empty),
            Err(RecordError::UnexpectedMessage(_))
        ));
        let mut odd = record(b"x");
        sealer.seal_raw(&mut odd, 20);
        assert!(matches!(
            opener.open(&mut odd),
            Err(RecordError::UnexpectedMessage(_))
        ));
    }

    #[test]
    fn oversized_and_unencrypted_records_are_rejected() {
        assert_eq!(record_len(&[23, 3, 3]), Ok(None));
        assert_eq!(record_len(&[23, 3, 3, 0x41, 0]), Ok(Some(MAX_RECORD_LEN)));
        assert_eq!(
            record_len(&[23, 3, 3, 0x41, 1]),
            Err(RecordError::RecordOverflow)
        );
        for clear in [20, 21, 22, 0] {
            assert!(record_len(&[clear, 3, 3, 0, 9]).is_err(), "{clear}");
        }
    }

    impl Sealer {
        /// Seals with an arbitrary content type byte.
        fn seal_raw(&mut self, record: &mut [u8], kind: u8) {
            let body = record.len() - RECORD_HEADER_LEN;
            record[..RECORD_HEADER_LEN].copy_from_slice(&[23, 3, 3, (body >> 8) as u8, body as u8]);
            let (header, rest) = record.split_at_mut(RECORD_HEADER_LEN);
            let (inner, tag_out) = rest.split_at_mut(body - TAG_LEN);
            *inner.last_mut().unwrap() = kind;
            let tag = self
                .key
                .seal_in_place_separate_tag(self.nonces.next_nonce(), Aad::from(&*header), inner)
                .unwrap();
            tag_out.copy_from_slice(tag.as_ref());
        }
    }
}
