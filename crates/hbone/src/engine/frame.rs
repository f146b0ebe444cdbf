// SPDX-License-Identifier: Apache-2.0
//! HTTP/2 frame codec (RFC 9113 §4, §6).
//!
//! The reader is incremental: a header or a small payload may span TLS records. DATA is returned in pieces without
//! copying. Every other payload is buffered, up to a limit, and returned whole.
//!
//! ```text
//!   Header ─ 9 bytes ─► DATA: Pad length ─► Data ─► Padding ─► Header
//!                       else: Whole ─────────────────────────► Header
//!                       unknown: Skip ───────────────────────► Header
//! ```

mod handover;

use super::hpack::HpackError;

/// Length of a frame header.
pub(super) const HEADER_LEN: usize = 9;

/// The client connection preface (RFC 9113 §3.4).
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Maximum payload of a known frame other than DATA.
pub(super) const MAX_BUFFERED_PAYLOAD: usize = 64 * 1024;

pub(super) const END_STREAM: u8 = 0x1;
pub(super) const ACK: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;
pub(super) const PRIORITY: u8 = 0x20;

/// Error codes (RFC 9113 §7).
pub(super) mod code {
    pub(crate) const NO_ERROR: u32 = 0x0;
    pub(crate) const PROTOCOL_ERROR: u32 = 0x1;
    pub(crate) const FLOW_CONTROL_ERROR: u32 = 0x3;
    pub(crate) const STREAM_CLOSED: u32 = 0x5;
    pub(crate) const FRAME_SIZE_ERROR: u32 = 0x6;
    pub(crate) const REFUSED_STREAM: u32 = 0x7;
    pub(crate) const COMPRESSION_ERROR: u32 = 0x9;
    pub(crate) const ENHANCE_YOUR_CALM: u32 = 0xb;
}

/// A connection error (RFC 9113 §5.4.1): the peer violated the protocol, and the tunnel is closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("HTTP/2: {0}")]
    Protocol(&'static str),
    #[error("HTTP/2: {0}")]
    FrameSize(&'static str),
    #[error("HTTP/2: {0}")]
    FlowControl(&'static str),
    #[error("HTTP/2: {0}")]
    Compression(#[from] HpackError),
    #[error("HTTP/2: flood: {0}")]
    Flood(&'static str),
}

impl Violation {
    pub(crate) fn code(&self) -> u32 {
        match self {
            Self::Protocol(_) => code::PROTOCOL_ERROR,
            Self::FrameSize(_) => code::FRAME_SIZE_ERROR,
            Self::FlowControl(_) => code::FLOW_CONTROL_ERROR,
            Self::Compression(_) => code::COMPRESSION_ERROR,
            Self::Flood(_) => code::ENHANCE_YOUR_CALM,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum FrameType {
    Data = 0,
    Headers = 1,
    Priority = 2,
    RstStream = 3,
    Settings = 4,
    PushPromise = 5,
    Ping = 6,
    GoAway = 7,
    WindowUpdate = 8,
    Continuation = 9,
}

impl FrameType {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            0 => Self::Data,
            1 => Self::Headers,
            2 => Self::Priority,
            3 => Self::RstStream,
            4 => Self::Settings,
            5 => Self::PushPromise,
            6 => Self::Ping,
            7 => Self::GoAway,
            8 => Self::WindowUpdate,
            9 => Self::Continuation,
            _ => return None,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FrameHeader {
    pub(super) length: u32,
    /// `None`: an extension, to be ignored (RFC 9113 §5.5).
    pub(super) kind: Option<FrameType>,
    pub(super) flags: u8,
    pub(super) stream: u32,
}

impl FrameHeader {
    pub(super) fn new(kind: FrameType, flags: u8, stream: u32, length: usize) -> Self {
        debug_assert!(length < 1 << 24);
        Self {
            length: length as u32,
            kind: Some(kind),
            flags,
            stream,
        }
    }

    pub(super) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// For outgoing frames only, which always have a kind.
    pub(super) fn encode(&self) -> [u8; HEADER_LEN] {
        let [_, a, b, c] = self.length.to_be_bytes();
        let [d, e, f, g] = self.stream.to_be_bytes();
        let kind = self.kind.map_or(0xff, |kind| kind as u8);
        [a, b, c, kind, self.flags, d, e, f, g]
    }

    pub(super) fn decode(bytes: &[u8; HEADER_LEN]) -> Self {
        let [a, b, c, kind, flags, d, e, f, g] = *bytes;
        Self {
            length: u32::from_be_bytes([0, a, b, c]),
            kind: FrameType::from_byte(kind),
            flags,
            // The first bit is reserved and ignored.
            stream: u32::from_be_bytes([d, e, f, g]) & !(1 << 31),
        }
    }
}

/// An event produced by the frame reader.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FrameEvent<'p> {
    /// Start of a DATA frame. `length` counts against the flow-control windows and includes padding.
    DataStart { stream: u32, length: u32 },
    /// Payload of the current DATA frame, at offset `at` of the reader's input.
    Data { at: usize, length: usize },
    /// End of the current DATA frame.
    DataEnd { flags: u8 },
    /// A complete frame of any other known type.
    Frame {
        header: FrameHeader,
        payload: &'p [u8],
    },
    /// Start of a frame of unknown type, which will be skipped.
    Unknown,
}

enum ReadState {
    Header,
    /// Expecting the pad length of a padded DATA frame.
    PadLength(FrameHeader),
    Data {
        flags: u8,
        left: usize,
        padding: usize,
    },
    Padding {
        flags: u8,
        left: usize,
    },
    Whole(FrameHeader),
    Skip {
        left: usize,
    },
}

/// Parses frames from plaintext that arrives in chunks of any size.
pub(super) struct FrameReader {
    state: ReadState,
    /// An incomplete header or payload.
    partial: Vec<u8>,
    max_frame: u32,
}

impl FrameReader {
    /// `max_frame` is our SETTINGS_MAX_FRAME_SIZE.
    pub(super) fn new(max_frame: u32) -> Self {
        Self {
            state: ReadState::Header,
            partial: Vec::new(),
            max_frame,
        }
    }

    /// Parses the next event from `bytes` at offset `at` and advances `at`. Returns `None` if more input is needed.
    pub(super) fn next_event<'p>(
        &'p mut self,
        bytes: &'p [u8],
        at: &mut usize,
    ) -> Result<Option<FrameEvent<'p>>, Violation> {
        loop {
            match &mut self.state {
                ReadState::Header => {
                    let Some(header) = self.read_header(bytes, at) else {
                        return Ok(None);
                    };
                    if header.length > self.max_frame {
                        return Err(Violation::FrameSize(
                            "frame exceeds SETTINGS_MAX_FRAME_SIZE",
                        ));
                    }
                    let length = header.length as usize;
                    match header.kind {
                        Some(FrameType::Data) => {
                            if header.has(PADDED) {
                                if length == 0 {
                                    return Err(Violation::FrameSize(
                                        "padded frame without a pad length",
                                    ));
                                }
                                self.state = ReadState::PadLength(header);
                            } else {
                                self.state = ReadState::Data {
                                    flags: header.flags,
                                    left: length,
                                    padding: 0,
                                };
                            }
                            return Ok(Some(FrameEvent::DataStart {
                                stream: header.stream,
                                length: header.length,
                            }));
                        }
                        Some(_) if length > MAX_BUFFERED_PAYLOAD => {
                            return Err(Violation::Flood("HEADERS or control frame too large"));
                        }
                        Some(_) => self.state = ReadState::Whole(header),
                        None => {
                            self.state = ReadState::Skip { left: length };
                            return Ok(Some(FrameEvent::Unknown));
                        }
                    }
                }
                ReadState::PadLength(header) => {
                    let Some(padding) = bytes.get(*at) else {
                        return Ok(None);
                    };
                    *at += 1;
                    let (padding, left) = (usize::from(*padding), header.length as usize - 1);
                    if padding > left {
                        return Err(Violation::Protocol("more padding than payload"));
                    }
                    self.state = ReadState::Data {
                        flags: header.flags,
                        left: left - padding,
                        padding,
                    };
                }
                ReadState::Data {
                    flags,
                    left,
                    padding,
                } => {
                    if *left == 0 {
                        self.state = ReadState::Padding {
                            flags: *flags,
                            left: *padding,
                        };
                        continue;
                    }
                    let length = (*left).min(bytes.len() - *at);
                    if length == 0 {
                        return Ok(None);
                    }
                    *left -= length;
                    let start = *at;
                    *at += length;
                    return Ok(Some(FrameEvent::Data { at: start, length }));
                }
                ReadState::Padding { flags, left } => {
                    let length = (*left).min(bytes.len() - *at);
                    *left -= length;
                    *at += length;
                    if *left > 0 {
                        return Ok(None);
                    }
                    let flags = *flags;
                    self.state = ReadState::Header;
                    return Ok(Some(FrameEvent::DataEnd { flags }));
                }
                ReadState::Whole(header) => {
                    let header = *header;
                    let needed = header.length as usize;
                    if self.partial.is_empty() && bytes.len() - *at >= needed {
                        let payload = &bytes[*at..*at + needed];
                        *at += needed;
                        self.state = ReadState::Header;
                        return Ok(Some(FrameEvent::Frame { header, payload }));
                    }
                    if !self.fill_partial(bytes, at, needed) {
                        return Ok(None);
                    }
                    let payload = &self.partial;
                    return Ok(Some(FrameEvent::Frame { header, payload }));
                }
                ReadState::Skip { left } => {
                    let length = (*left).min(bytes.len() - *at);
                    *left -= length;
                    *at += length;
                    if *left > 0 {
                        return Ok(None);
                    }
                    self.state = ReadState::Header;
                }
            }
        }
    }

    /// Discards the buffered payload. Must be called after a [`FrameEvent::Frame`].
    pub(super) fn finish_frame(&mut self) {
        if let ReadState::Whole(_) = self.state {
            self.state = ReadState::Header;
            self.partial = Vec::new();
        }
    }

    fn read_header(&mut self, bytes: &[u8], at: &mut usize) -> Option<FrameHeader> {
        if self.partial.is_empty()
            && let Some(header) = bytes[*at..].first_chunk::<HEADER_LEN>()
        {
            *at += HEADER_LEN;
            return Some(FrameHeader::decode(header));
        }
        if !self.fill_partial(bytes, at, HEADER_LEN) {
            return None;
        }
        let header = FrameHeader::decode(self.partial.first_chunk()?);
        self.partial.clear();
        Some(header)
    }

    /// Buffers input and returns whether `needed` bytes are now available.
    fn fill_partial(&mut self, bytes: &[u8], at: &mut usize, needed: usize) -> bool {
        let length = (needed - self.partial.len()).min(bytes.len() - *at);
        self.partial.extend_from_slice(&bytes[*at..*at + length]);
        *at += length;
        self.partial.len() == needed
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut bytes = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        bytes.push(kind);
        bytes.push(flags);
        bytes.extend_from_slice(&stream.to_be_bytes());
        bytes.extend_from_slice(payload);
        bytes
    }

    /// All events of a reader that is fed `bytes` in chunks of `size`, with DATA pieces merged.
    fn read(bytes: &[u8], size: usize) -> Result<Vec<String>, Violation> {
        let mut reader = FrameReader::new(1 << 20);
        let mut events: Vec<String> = Vec::new();
        let mut data = Vec::new();
        for chunk in bytes.chunks(size) {
            let mut at = 0;
            loop {
                match reader.next_event(chunk, &mut at)? {
                    None => break,
                    Some(FrameEvent::Data { at, length }) => {
                        data.extend_from_slice(&chunk[at..at + length])
                    }
                    Some(FrameEvent::DataEnd { flags }) => {
                        events.push(format!("data {flags} {:?}", std::mem::take(&mut data)));
                    }
                    Some(other) => events.push(format!("{other:?}")),
                }
                reader.finish_frame();
            }
            assert_eq!(at, chunk.len());
        }
        Ok(events)
    }

    #[test]
    fn frames_are_independent_of_input_chunking() {
        let mut bytes = frame(0, END_STREAM, 5, b"hello");
        bytes.extend(frame(0, PADDED, 5, b"\x03abcPAD"));
        bytes.extend(frame(6, 0, 0, b"12345678"));
        bytes.extend(frame(0x77, 9, 3, b"unknown"));
        bytes.extend(frame(4, ACK, 0, b""));
        bytes.extend(frame(0, 0, 7, b""));
        let whole = read(&bytes, bytes.len()).unwrap();
        assert_eq!(whole.len(), 9, "{whole:#?}");
        assert!(whole[3].contains("[97, 98, 99]"), "{whole:#?}");
        for size in 1..bytes.len() {
            assert_eq!(read(&bytes, size).unwrap(), whole, "chunks of {size}");
        }
    }

    #[test]
    fn invalid_lengths_are_rejected() {
        let mut long = vec![0x10, 0, 1, 0, 0, 0, 0, 0, 1];
        assert!(matches!(read(&long, 9), Err(Violation::FrameSize(_))));
        long = vec![1, 0, 1, 1, 0, 0, 0, 0, 1];
        assert!(matches!(read(&long, 9), Err(Violation::Flood(_))));
        let padding = frame(0, PADDED, 1, b"\x05abc");
        assert!(matches!(read(&padding, 99), Err(Violation::Protocol(_))));
        let none = frame(0, PADDED, 1, b"");
        assert!(matches!(read(&none, 99), Err(Violation::FrameSize(_))));
    }

    proptest! {
        #[test]
        fn arbitrary_input_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..2000), size in 1usize..200) {
            let _ = read(&bytes, size);
        }

        #[test]
        fn frame_header_round_trips(length in 0usize..1 << 24, flags: u8, stream in 0u32..1 << 31) {
            let header = FrameHeader::new(FrameType::Headers, flags, stream, length);
            prop_assert_eq!(FrameHeader::decode(&header.encode()), header);
        }
    }
}
