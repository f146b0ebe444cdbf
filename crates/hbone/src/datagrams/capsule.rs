// SPDX-License-Identifier: Apache-2.0
//! DATAGRAM capsules (RFC 9297 §3.5) with UDP payloads (RFC 9298 §5). No I/O.
//!
//! ```text
//!  type 0 │ length │ context ID 0 │ payload          the first three are QUIC's variable-length integers
//! ```

/// The most that fits into a UDP datagram.
pub const MAX_PAYLOAD: usize = 65_527;

/// With three integers of 8 bytes.
pub const MAX_CAPSULE: usize = MAX_PAYLOAD + 24;

const DATAGRAM: u64 = 0;
const UDP_CONTEXT: u64 = 0;

/// Each of these ends the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CapsuleError {
    #[error("a DATAGRAM capsule is too short for its context ID")]
    NoContext,
    #[error("a UDP payload has {0} bytes, more than {MAX_PAYLOAD}")]
    TooLong(u64),
    #[error("the stream ends inside a capsule")]
    Truncated,
}

/// Appends a payload of at most [`MAX_PAYLOAD`] bytes.
pub fn encode(payload: &[u8], out: &mut Vec<u8>) {
    out.reserve(payload.len() + 6);
    out.push(DATAGRAM as u8);
    match payload.len() + 1 {
        length @ ..0x40 => out.push(length as u8),
        length @ 0x40..0x4000 => out.extend((length as u16 | 0x4000).to_be_bytes()),
        length => out.extend((length as u32 | 0x8000_0000).to_be_bytes()),
    }
    out.push(UDP_CONTEXT as u8);
    out.extend_from_slice(payload);
}

/// Skips capsules of other types and contexts, of any length, without buffering them.
#[derive(Debug, Default)]
pub struct Decoder {
    to_skip: u64,
}

impl Decoder {
    /// Takes the next payload from `input`. After `None`, fewer than [`MAX_CAPSULE`] bytes remain, which the next input must start with.
    pub fn next<'a>(&mut self, input: &mut &'a [u8]) -> Result<Option<&'a [u8]>, CapsuleError> {
        loop {
            let skipped = self.to_skip.min(input.len() as u64);
            *input = &input[skipped as usize..];
            self.to_skip -= skipped;

            let mut value = *input;
            let Some((kind, length)) =
                integer(&mut value).and_then(|kind| Some((kind, integer(&mut value)?)))
            else {
                return Ok(None);
            };
            if kind == DATAGRAM {
                let mut rest = value;
                let Some(context) = integer(&mut rest) else {
                    return Ok(None);
                };
                let payload_length = length
                    .checked_sub((value.len() - rest.len()) as u64)
                    .ok_or(CapsuleError::NoContext)?;
                if context == UDP_CONTEXT {
                    if payload_length > MAX_PAYLOAD as u64 {
                        return Err(CapsuleError::TooLong(payload_length));
                    }
                    return Ok(rest
                        .split_off(..payload_length as usize)
                        .inspect(|_| *input = rest));
                }
            }
            *input = value;
            self.to_skip = length;
        }
    }

    /// Checks the end of a stream, at which `rest` remains.
    pub fn finish(&self, rest: &[u8]) -> Result<(), CapsuleError> {
        if self.to_skip > 0 || !rest.is_empty() {
            return Err(CapsuleError::Truncated);
        }
        Ok(())
    }
}

/// RFC 9000 §16.
fn integer(input: &mut &[u8]) -> Option<u64> {
    let first = *input.first()?;
    let bytes = input.split_off(..1 << (first >> 6))?;
    Some(
        bytes[1..]
            .iter()
            .fold(u64::from(first & 0x3f), |value, byte| {
                value << 8 | u64::from(*byte)
            }),
    )
}

/// For tests and fuzzing: the payloads of a stream that arrives in pieces of this size.
#[doc(hidden)]
pub fn decode_in_pieces(stream: &[u8], size: usize) -> Result<Vec<Vec<u8>>, CapsuleError> {
    let mut decoder = Decoder::default();
    let mut payloads = Vec::new();
    let mut buffer = Vec::new();
    for piece in stream.chunks(size) {
        buffer.extend(piece);
        let mut input = &buffer[..];
        while let Some(payload) = decoder.next(&mut input)? {
            payloads.push(payload.to_vec());
        }
        assert!(input.len() < MAX_CAPSULE);
        buffer.drain(..buffer.len() - input.len());
    }
    decoder.finish(&buffer).map(|()| payloads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_keep_their_boundaries_in_any_pieces() {
        let payloads = [0, 1, 62, 63, 16_382, 16_383, MAX_PAYLOAD].map(|length| vec![7; length]);
        let mut stream = Vec::new();
        payloads
            .iter()
            .for_each(|payload| encode(payload, &mut stream));
        for size in [1, 3, 1000, stream.len()] {
            assert_eq!(decode_in_pieces(&stream, size).unwrap(), payloads, "{size}");
        }
    }

    #[test]
    fn other_types_and_contexts_are_skipped() {
        let stream = [
            &[0x17, 2, 0, 0][..],
            &[0, 2, 2, 9],
            &[0x40, 0, 0x40, 3, 0x40, 0, 5],
        ]
        .concat();
        assert_eq!(decode_in_pieces(&stream, 1).unwrap(), [[5]]);
    }

    #[test]
    fn a_malformed_stream_is_an_error() {
        for (stream, expected) in [
            (&[0, 1, 0x40, 0][..], CapsuleError::NoContext),
            (&[0, 0x80, 0, 0xff, 0xf9, 0], CapsuleError::TooLong(65_528)),
            (&[0, 3, 0, 1], CapsuleError::Truncated),
            (&[9, 3, 0], CapsuleError::Truncated),
        ] {
            assert_eq!(decode_in_pieces(stream, 2), Err(expected));
        }
    }
}
