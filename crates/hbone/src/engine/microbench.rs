// SPDX-License-Identifier: Apache-2.0
//! Repeatable, I/O-free workloads for the per-byte and per-stream hot paths. Used only by the instruction-count
//! benchmark, which detects performance regressions.

use super::frame::{
    END_STREAM, FrameEvent, FrameHeader, FrameReader, FrameType, HEADER_LEN as FRAME_HEADER,
};
use super::hpack::Decoder;
use super::record::{ContentType, Opener, RECORD_HEADER_LEN, Sealer, TRAILER_LEN};
use super::secrets::{Suite, TrafficSecret};
use super::session::fields;
use crate::wire::ConnectRequest;

/// Benchmark that seals and opens a TLS record in place.
pub struct RecordBench {
    sealer: Sealer,
    opener: Opener,
    record: Vec<u8>,
}

impl RecordBench {
    /// Creates a record with `content` bytes of plaintext, at most 16 KiB.
    pub fn new(content: usize) -> Self {
        Self {
            sealer: Sealer::new(secret()),
            opener: Opener::new(secret()),
            record: vec![7; RECORD_HEADER_LEN + content + TRAILER_LEN],
        }
    }

    /// Encrypts and decrypts the record, leaving its plaintext unchanged. Returns the plaintext length.
    pub fn seal_and_open(&mut self) -> usize {
        self.sealer
            .seal(&mut self.record, ContentType::ApplicationData);
        let opened = self.opener.open(&mut self.record);
        opened.expect("a freshly sealed record opens").1
    }
}

/// Benchmark that encodes and parses DATA frames.
pub struct FrameBench {
    reader: FrameReader,
    wire: Vec<u8>,
}

impl FrameBench {
    const COUNT: usize = 64;
    const PAYLOAD: usize = 1024;

    /// Starts with the state of a new tunnel.
    pub fn new() -> Self {
        Self {
            reader: FrameReader::new(1 << 20),
            wire: Vec::new(),
        }
    }

    /// Encodes and parses 64 frames of 1 KiB. Returns the total payload length.
    pub fn write_and_read(&mut self) -> usize {
        self.wire.clear();
        for number in 0..Self::COUNT {
            let stream = 1 + 2 * number as u32;
            let header = FrameHeader::new(FrameType::Data, END_STREAM, stream, Self::PAYLOAD);
            self.wire.extend_from_slice(&header.encode());
            self.wire.resize(self.wire.len() + Self::PAYLOAD, 7);
        }
        debug_assert_eq!(
            self.wire.len(),
            Self::COUNT * (FRAME_HEADER + Self::PAYLOAD)
        );
        let (mut at, mut payload) = (0, 0);
        while let Some(event) = self
            .reader
            .next_event(&self.wire, &mut at)
            .expect("well-formed")
        {
            if let FrameEvent::Data { length, .. } = event {
                payload += length;
            }
        }
        payload
    }
}

impl Default for FrameBench {
    fn default() -> Self {
        Self::new()
    }
}

/// Benchmark that encodes and decodes CONNECT requests.
pub struct RequestBench {
    decoder: Decoder,
    block: Vec<u8>,
}

impl RequestBench {
    /// Starts with the state of a new tunnel.
    pub fn new() -> Self {
        Self {
            decoder: Decoder::new(0),
            block: Vec::new(),
        }
    }

    /// Encodes a request as a field block and decodes it again.
    pub fn write_and_read(&mut self, request: &ConnectRequest) -> ConnectRequest {
        self.block.clear();
        let written = request.to_http().expect("valid request");
        fields::write_request(&written, &mut self.block);
        let read = fields::read_request(&mut self.decoder, &self.block, 16 * 1024);
        let fields::DecodedBlock::Valid(read) = read.expect("well-formed") else {
            unreachable!("the encoded request is well-formed and within the size limit");
        };
        ConnectRequest::from_http(&read).expect("a CONNECT")
    }
}

impl Default for RequestBench {
    fn default() -> Self {
        Self::new()
    }
}

fn secret() -> TrafficSecret {
    TrafficSecret::new(Suite::Aes128GcmSha256, &[7; 32]).expect("valid secret length")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_workloads_round_trip() {
        let mut records = RecordBench::new(1000);
        assert_eq!(
            (records.seal_and_open(), records.seal_and_open()),
            (1000, 1000)
        );
        assert!(
            records.record[RECORD_HEADER_LEN..RECORD_HEADER_LEN + 1000]
                .iter()
                .all(|byte| *byte == 7)
        );
        let mut frames = FrameBench::new();
        assert_eq!(frames.write_and_read(), 64 << 10);
        assert_eq!(frames.write_and_read(), 64 << 10);
        let request = ConnectRequest::new("10.0.0.1:80".parse().unwrap());
        let mut requests = RequestBench::new();
        assert_eq!(
            requests.write_and_read(&request).authority,
            request.authority
        );
    }
}
