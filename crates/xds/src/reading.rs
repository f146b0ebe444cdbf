// SPDX-License-Identifier: Apache-2.0
//! Responses read as their bytes come, field by field. Pure.
//!
//! The first response holds the whole mesh. Read as one message, it would lie in memory beside all that is made of it, and
//! the gRPC library would keep a buffer of its size for as long as the stream lives.

use bytes::{Buf as _, BytesMut};
use prost::Message as _;
use proto::ads::{DeltaDiscoveryResponse, Resource};
use tonic::Status;

/// The largest response that is read.
const MAX_MESSAGE: usize = 200 << 20;

/// Resources that are given out together, ahead of the rest of their response.
const PART: usize = 1024;

/// What gRPC puts before a message: whether it is compressed, and its length.
const PREFIX: usize = 5;

/// A field's key and length, as long as varints can be.
const FIELD_HEAD: usize = 20;

#[derive(Debug, PartialEq)]
pub(crate) enum Read {
    /// Resources of a response that goes on, under the type that they say they are of.
    Part(DeltaDiscoveryResponse),
    /// A response, less its parts.
    Rest(DeltaDiscoveryResponse),
}

#[derive(Default)]
pub(crate) struct Reading {
    /// The types that may be given out in parts.
    in_parts: Vec<&'static str>,
    unread: BytesMut,
    /// Bytes of the present response that were not read yet; none between two.
    left: Option<usize>,
    response: DeltaDiscoveryResponse,
}

impl Reading {
    pub(crate) fn new(in_parts: Vec<&'static str>) -> Self {
        Self {
            in_parts,
            ..Self::default()
        }
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.unread.extend_from_slice(bytes);
    }

    /// Whether the stream may end here.
    pub(crate) fn is_between(&self) -> bool {
        self.left.is_none() && self.unread.is_empty()
    }

    /// What is complete; none until more has come. After an error nothing more can be read.
    pub(crate) fn next(&mut self) -> Result<Option<Read>, Status> {
        loop {
            let left = match self.left {
                None if self.unread.len() < PREFIX => return Ok(None),
                None => self.prefix()?,
                Some(0) => {
                    self.left = None;
                    return Ok(Some(Read::Rest(std::mem::take(&mut self.response))));
                }
                Some(left) => match self.field(left)? {
                    Some(length) => left - length,
                    None => return Ok(None),
                },
            };
            self.left = Some(left);
            if let Some(part) = self.part() {
                return Ok(Some(Read::Part(part)));
            }
        }
    }

    fn prefix(&mut self) -> Result<usize, Status> {
        match (self.unread.get_u8(), self.unread.get_u32() as usize) {
            (0, length @ ..=MAX_MESSAGE) => Ok(length),
            (0, length) => Err(Status::out_of_range(format!(
                "response too large: {length} bytes, where the limit is {MAX_MESSAGE}"
            ))),
            _ => Err(unreadable("it is compressed, which was not offered")),
        }
    }

    /// Reads the next field if all of it is there, and tells its length.
    fn field(&mut self, left: usize) -> Result<Option<usize>, Status> {
        let Some(head) = self.unread.get(..left.min(FIELD_HEAD)) else {
            return Ok(None);
        };
        let length = field_length(head).filter(|length| *length <= left);
        let length = length.ok_or_else(|| unreadable("a field has no end within it"))?;
        if self.unread.len() < length {
            return Ok(None);
        }
        self.response
            .merge(self.unread.split_to(length).freeze())
            .map_err(unreadable)?;
        Ok(Some(length))
    }

    /// The response's own type comes behind its resources, so theirs decides.
    fn part(&mut self) -> Option<DeltaDiscoveryResponse> {
        let resources = &mut self.response.resources;
        let Some(Resource {
            resource: Some(body),
            ..
        }) = resources.get(PART - 1)
        else {
            return None;
        };
        let type_url = self
            .in_parts
            .iter()
            .find(|wanted| **wanted == body.type_url)?;
        Some(DeltaDiscoveryResponse {
            type_url: (*type_url).to_owned(),
            resources: std::mem::take(resources),
            ..DeltaDiscoveryResponse::default()
        })
    }
}

/// Of the field that begins so, by its wire type (protobuf.dev, "Encoding").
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

fn unreadable(why: impl std::fmt::Display) -> Status {
    Status::internal(format!("cannot decode a response: {why}"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proto::ads::ResourceBody;

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
    }

    fn read(wire: &[u8], at_once: usize) -> Result<Vec<Read>, Status> {
        let (mut reading, mut all) = (Reading::new(vec!["parted"]), Vec::new());
        for piece in wire.chunks(at_once) {
            reading.push(piece);
            while let Some(read) = reading.next()? {
                all.push(read);
            }
        }
        assert!(reading.is_between());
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
    fn only_what_may_be_comes_in_parts_however_the_bytes_come() {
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
            Read::Part(response("parted", 0..1024, "")),
            Read::Part(response("parted", 1024..2048, "")),
            Read::Rest(response("parted", 2048..2500, "1")),
            Read::Rest(whole),
            Read::Rest(empty),
        ];
        for at_once in [1, 7, 16_384, wire.len()] {
            assert!(read(&wire, at_once).unwrap() == expected, "{at_once}");
        }
    }

    #[test]
    fn what_is_no_response_is_named() {
        for (wire, words) in [
            (vec![1, 0, 0, 0, 0], "compressed"),
            (vec![0, 0xff, 0, 0, 0], "too large"),
            (framed(&[0x12, 5, 0]), "no end"),
            (framed(&[0x22, 1, 0xff]), "UTF-8"),
        ] {
            let error = read(&wire, 1).unwrap_err();
            assert!(error.message().contains(words), "{error}");
        }
    }

    proptest! {
        /// Of keys of known and unknown fields of each wire type, and short lengths.
        #[test]
        fn any_bytes_are_read_as_the_library_reads_them_whole(
            message in prop::collection::vec(prop::sample::select(&[0, 1, 2, 0x12, 0x22, 0x32, 0x78, 0x79, 0x7a, 0x7d, 0x80][..]), 0..12),
            at_once in 1usize..8,
        ) {
            let whole = DeltaDiscoveryResponse::decode(&message[..]).ok();
            prop_assert_eq!(read(&framed(&message), at_once).ok(), whole.map(|whole| vec![Read::Rest(whole)]));
        }
    }
}
