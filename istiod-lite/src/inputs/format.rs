// SPDX-License-Identifier: Apache-2.0
//! The format of stored inputs, which later releases read. No I/O.
//!
//! A document is gzipped protobuf. Each owner's inputs are one gzip member with one message, and both formats allow
//! concatenation. So the size of each owner is known, and the smallest are kept when not all fit.

use std::io::{self, Read as _, Write as _};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::read::MultiGzDecoder;
use flate2::write::GzEncoder;
use prost::Message;

use super::{Input, InputKind};

/// A ConfigMap holds 1 MiB.
pub(super) const MAX_DOCUMENT_BYTES: usize = 1000 << 10;
/// Before compression.
const MAX_PLAIN_BYTES: usize = 64 << 20;

/// The last value of an input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredInput {
    pub(crate) input: Input,
    /// When the value was last known to be current.
    pub(crate) read_at: SystemTime,
    pub(crate) value: Vec<u8>,
}

/// The inputs of one namespace or remote cluster.
#[derive(Debug)]
pub(super) struct Owner {
    pub(super) name: String,
    pub(super) inputs: Vec<StoredInput>,
}

/// An encoded document.
#[derive(Debug, Default)]
pub(super) struct Encoded {
    pub(super) bytes: Vec<u8>,
    /// The owners that do not fit.
    pub(super) left_out: Vec<String>,
}

#[derive(Message)]
struct Document {
    #[prost(message, repeated, tag = "1")]
    entries: Vec<Entry>,
}

#[derive(Message)]
struct Entry {
    #[prost(enumeration = "InputKind", tag = "1")]
    kind: i32,
    #[prost(string, tag = "2")]
    name: String,
    /// Unix seconds.
    #[prost(uint64, tag = "3")]
    read_at: u64,
    #[prost(bytes = "vec", tag = "4")]
    value: Vec<u8>,
    /// Orders the values of one second.
    #[prost(uint32, tag = "5")]
    read_at_nanos: u32,
}

/// Leaves out an owner with more than `max_owner_bytes` before compression, which bounds the work that it causes.
pub(super) fn encode(owners: Vec<Owner>, max_owner_bytes: usize) -> io::Result<Encoded> {
    let mut encoded = Encoded::default();
    let mut members = Vec::new();
    for Owner { name, inputs } in owners {
        let entries = inputs.into_iter().map(|stored| Entry {
            kind: stored.input.kind.into(),
            name: stored.input.name,
            read_at: since_epoch(stored.read_at).as_secs(),
            read_at_nanos: since_epoch(stored.read_at).subsec_nanos(),
            value: stored.value,
        });
        let document = Document {
            entries: entries.collect(),
        };
        if document.encoded_len() > max_owner_bytes {
            encoded.left_out.push(name);
            continue;
        }

        let mut member = GzEncoder::new(Vec::new(), Compression::default());
        member.write_all(&document.encode_to_vec())?;
        members.push((member.finish()?, document.encoded_len(), name));
    }

    members.sort_by_key(|(member, ..)| member.len());
    let mut plain_bytes = 0;
    for (member, plain, name) in members {
        if encoded.bytes.len() + member.len() <= MAX_DOCUMENT_BYTES
            && plain_bytes + plain <= MAX_PLAIN_BYTES
        {
            encoded.bytes.extend(member);
            plain_bytes += plain;
        } else {
            encoded.left_out.push(name);
        }
    }
    Ok(encoded)
}

/// Skips the kinds that a later release has added.
pub(super) fn decode(bytes: &[u8]) -> io::Result<Vec<StoredInput>> {
    if bytes.is_empty() {
        return Ok(Vec::new());
    }
    let mut plain = Vec::new();
    let mut decoder = MultiGzDecoder::new(bytes).take(MAX_PLAIN_BYTES as u64 + 1);
    if decoder.read_to_end(&mut plain)? > MAX_PLAIN_BYTES {
        return Err(io::Error::other("it is too large"));
    }

    let entries = Document::decode(&*plain)?.entries.into_iter();
    let inputs = entries.filter_map(|entry| {
        Some(StoredInput {
            input: Input {
                kind: entry.kind.try_into().ok()?,
                name: entry.name,
            },
            read_at: UNIX_EPOCH
                .checked_add(Duration::from_secs(entry.read_at))?
                .checked_add(Duration::from_nanos(entry.read_at_nanos.into()))?,
            value: entry.value,
        })
    });
    Ok(inputs.collect())
}

fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// An owner with one input of this many bytes, which do not compress.
    fn owner(name: &str, bytes: usize) -> Owner {
        let mut value = vec![0; bytes];
        StdRng::seed_from_u64(1).fill(&mut value[..]);
        Owner {
            name: name.to_owned(),
            inputs: vec![StoredInput {
                input: Input::new(InputKind::Jwks, name),
                read_at: UNIX_EPOCH + Duration::from_secs(7),
                value,
            }],
        }
    }

    #[test]
    fn large_owners_leave_room_for_small_ones() {
        let owners = vec![
            owner("huge", 3 << 20),
            owner("large", 600 << 10),
            owner("medium", 500 << 10),
            owner("small", 100),
        ];
        let encoded = encode(owners, 2 << 20).unwrap();

        assert_eq!(encoded.left_out, ["huge", "large"]);
        let expected = [owner("small", 100), owner("medium", 500 << 10)];
        let expected = expected.into_iter().flat_map(|owner| owner.inputs);
        assert!(decode(&encoded.bytes).unwrap().into_iter().eq(expected));
    }

    #[test]
    fn a_damaged_document_gives_no_inputs() {
        let bytes = encode(vec![owner("shop", 100)], 1000).unwrap().bytes;
        for position in [20, bytes.len() - 6] {
            let mut damaged = bytes.clone();
            damaged[position] ^= 1;
            assert!(decode(&damaged).is_err(), "{position}");
        }
        assert!(decode(&bytes[..bytes.len() - 1]).is_err());
    }
}
