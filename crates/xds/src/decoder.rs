// SPDX-License-Identifier: Apache-2.0
//! Incremental decoder for gRPC-framed delta xDS responses, one protobuf field at a time. No I/O.
//!
//! The first response contains the whole mesh. Decoded as one message, it would stay in memory next to everything built
//! from it, and the gRPC library would keep a buffer of that size for the lifetime of the stream.

use bytes::{Buf as _, BytesMut};
use prost::Message as _;
use proto::ads::{DeltaDiscoveryResponse, Resource};
use tonic::Status;

/// Maximum response size in bytes.
const MAX_MESSAGE_SIZE: usize = 200 << 20;

/// Resources per chunk, yielded before the rest of their response.
const CHUNK_RESOURCES: usize = 1024;

/// The gRPC message prefix: compression flag and length.
const GRPC_PREFIX_LEN: usize = 5;

/// Maximum size of a field's key and length varints.
const MAX_FIELD_HEADER: usize = 20;

#[derive(Debug, PartialEq)]
pub(crate) enum Decoded {
    /// Resources of an incomplete response, with the type URL from their bodies.
    Chunk(DeltaDiscoveryResponse),
    /// A complete response, without the chunks that were already yielded.
    Complete(DeltaDiscoveryResponse),
}

#[derive(Default)]
pub(crate) struct ResponseDecoder {
    /// The types that may be yielded in chunks.
    chunked_types: Vec<&'static str>,
    buffer: BytesMut,
    /// Undecoded bytes of the current response; `None` between responses.
    remaining: Option<usize>,
    response: DeltaDiscoveryResponse,
}

impl ResponseDecoder {
    pub(crate) fn new(chunked_types: Vec<&'static str>) -> Self {
        Self {
            chunked_types,
            ..Self::default()
        }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Whether the stream may end here.
    pub(crate) fn is_at_boundary(&self) -> bool {
        self.remaining.is_none() && self.buffer.is_empty()
    }

    /// Returns the next complete item, or `None` if more bytes are needed. The decoder is unusable after an error.
    pub(crate) fn next(&mut self) -> Result<Option<Decoded>, Status> {
        loop {
            let remaining = match self.remaining {
                None if self.buffer.len() < GRPC_PREFIX_LEN => return Ok(None),
                None => self.read_prefix()?,
                Some(0) => {
                    self.remaining = None;
                    return Ok(Some(Decoded::Complete(std::mem::take(&mut self.response))));
                }
                Some(remaining) => match self.read_field(remaining)? {
                    Some(length) => remaining - length,
                    None => return Ok(None),
                },
            };
            self.remaining = Some(remaining);
            if let Some(chunk) = self.take_chunk() {
                return Ok(Some(Decoded::Chunk(chunk)));
            }
        }
    }

    fn read_prefix(&mut self) -> Result<usize, Status> {
        match (self.buffer.get_u8(), self.buffer.get_u32() as usize) {
            (0, length @ ..=MAX_MESSAGE_SIZE) => Ok(length),
            (0, length) => Err(Status::out_of_range(format!(
                "response too large: {length} bytes, the limit is {MAX_MESSAGE_SIZE}"
            ))),
            _ => Err(decode_error(
                "it is compressed, but compression was not negotiated",
            )),
        }
    }

    /// Decodes the next field if it is complete, and returns its length.
    fn read_field(&mut self, remaining: usize) -> Result<Option<usize>, Status> {
        let Some(head) = self.buffer.get(..remaining.min(MAX_FIELD_HEADER)) else {
            return Ok(None);
        };
        let length = field_length(head).filter(|length| *length <= remaining);
        let length =
            length.ok_or_else(|| decode_error("a field is malformed or exceeds the message"))?;
        if self.buffer.len() < length {
            return Ok(None);
        }
        self.response
            .merge(self.buffer.split_to(length).freeze())
            .map_err(decode_error)?;
        Ok(Some(length))
    }

    /// The response's `type_url` is encoded after its resources, so the type of their bodies decides.
    fn take_chunk(&mut self) -> Option<DeltaDiscoveryResponse> {
        let resources = &mut self.response.resources;
        let Some(Resource {
            resource: Some(body),
            ..
        }) = resources.get(CHUNK_RESOURCES - 1)
        else {
            return None;
        };
        let type_url = self
            .chunked_types
            .iter()
            .find(|wanted| **wanted == body.type_url)?;
        Some(DeltaDiscoveryResponse {
            type_url: (*type_url).to_owned(),
            resources: std::mem::take(resources),
            ..DeltaDiscoveryResponse::default()
        })
    }
}

/// Returns the total length of the field that starts with `head`, from its wire type (protobuf.dev, "Encoding").
fn field_length(head: &[u8]) -> Option<usize> {
    let mut rest = head;
    let mut varint = || prost::decode_length_delimiter(&mut rest).ok();
    let value = match varint()? & 0b111 {
        0 => varint().map(|_| 0)?,
        1 => 8,
        2 => varint()?,
        5 => 4,
        _ => return None,
    };
    value.checked_add(head.len() - rest.len())
}

fn decode_error(cause: impl std::fmt::Display) -> Status {
    Status::internal(format!("cannot decode a response: {cause}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proto::ads::ResourceBody;

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
    }

    fn decode(wire: &[u8], piece_size: usize) -> Result<Vec<Decoded>, Status> {
        let (mut decoder, mut all) = (ResponseDecoder::new(vec!["parted"]), Vec::new());
        for piece in wire.chunks(piece_size) {
            decoder.push(piece);
            while let Some(item) = decoder.next()? {
                all.push(item);
            }
        }
        assert!(decoder.is_at_boundary());
        Ok(all)
    }

    fn response(
        type_url: &str,
        numbers: std::ops::Range<usize>,
        nonce: &str,
    ) -> DeltaDiscoveryResponse {
        let resource = |number: usize| Resource {
            name: number.to_string(),
            resource: Some(ResourceBody {
                type_url: type_url.into(),
                value: vec![7; number % 300].into(),
            }),
            ..Resource::default()
        };
        DeltaDiscoveryResponse {
            type_url: type_url.into(),
            resources: numbers.map(resource).collect(),
            nonce: nonce.into(),
            ..DeltaDiscoveryResponse::default()
        }
    }

    #[test]
    fn only_chunked_types_are_split_regardless_of_read_size() {
        let sent = [
            response("parted", 0..2500, "1"),
            response("whole", 0..2500, "2"),
            response("", 0..0, ""),
        ];
        let wire = sent
            .each_ref()
            .map(|response| framed(&response.encode_to_vec()))
            .concat();
        let [_, whole, empty] = sent;
        let expected = [
            Decoded::Chunk(response("parted", 0..1024, "")),
            Decoded::Chunk(response("parted", 1024..2048, "")),
            Decoded::Complete(response("parted", 2048..2500, "1")),
            Decoded::Complete(whole),
            Decoded::Complete(empty),
        ];
        for piece_size in [1, 7, 16_384, wire.len()] {
            assert!(
                decode(&wire, piece_size).unwrap() == expected,
                "{piece_size}"
            );
        }
    }

    #[test]
    fn decode_errors_name_their_cause() {
        for (wire, expected) in [
            (vec![1, 0, 0, 0, 0], "compressed"),
            (vec![0, 0xff, 0, 0, 0], "too large"),
            (framed(&[0x12, 5, 0]), "exceeds the message"),
            (framed(&[0x22, 1, 0xff]), "UTF-8"),
        ] {
            let error = decode(&wire, 1).unwrap_err();
            assert!(error.message().contains(expected), "{error}");
        }
    }

    proptest! {
        /// The bytes are keys of known and unknown fields of each wire type, and short lengths.
        #[test]
        fn incremental_decoding_matches_prost(
            message in prop::collection::vec(prop::sample::select(&[0, 1, 2, 0x12, 0x22, 0x32, 0x78, 0x79, 0x7a, 0x7d, 0x80][..]), 0..12),
            piece_size in 1usize..8,
        ) {
            let whole = DeltaDiscoveryResponse::decode(&message[..]).ok();
            prop_assert_eq!(decode(&framed(&message), piece_size).ok(), whole.map(|whole| vec![Decoded::Complete(whole)]));
        }
    }
}
