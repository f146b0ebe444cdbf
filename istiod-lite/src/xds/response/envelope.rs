// SPDX-License-Identifier: Apache-2.0
//! Encodes one resource of a delta xDS response around its cached body.
//!
//! The cache holds only bodies, because the other fields would nearly double the memory of a workload. prost would
//! allocate each field again for each client, and copy a body of any size.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use model::output::xds::ResourceType;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use crate::xds::cache::CachedResource;

/// A larger body is shared, so that a client that does not read holds no copy of it.
const MAX_COPIED_BYTES: usize = 4096;

// The field numbers in `DeltaDiscoveryResponse`, `Resource` and `Any`.
const RESPONSE_RESOURCES: u32 = 2;
const RESOURCE_VERSION: u32 = 1;
const RESOURCE_BODY: u32 = 2;
const RESOURCE_NAME: u32 = 3;
const RESOURCE_ALIASES: u32 = 4;
const ANY_TYPE_URL: u32 = 1;
const ANY_VALUE: u32 = 2;

/// A response that has only one resource.
pub(super) struct Envelope<'a> {
    type_url: &'static str,
    name: &'a str,
    entry: &'a CachedResource,
    aliases: &'a [String],
}

impl<'a> Envelope<'a> {
    pub(super) fn new(
        kind: ResourceType,
        name: &'a str,
        entry: &'a CachedResource,
        aliases: &'a BTreeMap<Arc<str>, Vec<String>>,
    ) -> Self {
        Self {
            type_url: kind.url(),
            name,
            entry,
            aliases: aliases.get(name).map_or(&[], Vec::as_slice),
        }
    }

    pub(super) fn encoded_len(&self) -> usize {
        field_len(self.resource_len())
    }

    fn any_len(&self) -> usize {
        field_len(self.type_url.len()) + field_len(self.entry.body.len())
    }

    fn resource_len(&self) -> usize {
        let aliases = self.aliases.iter().map(|alias| field_len(alias.len()));
        field_len(self.entry.version.text_len())
            + field_len(self.any_len())
            + field_len(self.name.len())
            + aliases.sum::<usize>()
    }

    /// The parts to send in order. Some may be empty.
    pub(super) fn encode(&self) -> [Bytes; 3] {
        let CachedResource { version, body, .. } = self.entry;
        let is_copied = body.len() <= MAX_COPIED_BYTES;
        let shared_len = if is_copied { 0 } else { body.len() };
        let mut out = Vec::with_capacity(self.encoded_len() - shared_len);

        start_field(RESPONSE_RESOURCES, self.resource_len(), &mut out);
        start_field(RESOURCE_VERSION, version.text_len(), &mut out);
        // A write to a vector cannot fail.
        _ = write!(out, "{version}");
        start_field(RESOURCE_BODY, self.any_len(), &mut out);
        put_text(ANY_TYPE_URL, self.type_url, &mut out);
        start_field(ANY_VALUE, body.len(), &mut out);

        let [head, shared] = if is_copied {
            out.extend_from_slice(body);
            [Bytes::new(), Bytes::new()]
        } else {
            [mem::take(&mut out).into(), body.clone()]
        };

        put_text(RESOURCE_NAME, self.name, &mut out);
        for alias in self.aliases {
            put_text(RESOURCE_ALIASES, alias, &mut out);
        }
        [head, shared, out.into()]
    }
}

/// The size of a length-delimited field. A field number below 16 takes one byte.
fn field_len(content_len: usize) -> usize {
    1 + encoded_len_varint(content_len as u64) + content_len
}

fn start_field(number: u32, content_len: usize, out: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, out);
    encode_varint(content_len as u64, out);
}

fn put_text(number: u32, text: &str, out: &mut Vec<u8>) {
    start_field(number, text.len(), out);
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use proto::ads::{DeltaDiscoveryResponse, Resource, ResourceBody};

    use super::*;

    #[test]
    fn it_has_the_bytes_that_prost_would_write() {
        let kind = ResourceType::Address;
        // Of this many versions, some have a leading zero, which is not written.
        for size in (1..200).chain([MAX_COPIED_BYTES, MAX_COPIED_BYTES + 1, 100_000]) {
            let entry = CachedResource::new(vec![7; size].into(), 1);
            let name = "n".repeat(size % 199 + 1);
            let own_aliases = vec!["network/10.0.0.1".to_owned(); size % 3];
            let aliases = BTreeMap::from([(name.as_str().into(), own_aliases.clone())]);

            let envelope = Envelope::new(kind, &name, &entry, &aliases);

            let resource = Resource {
                aliases: own_aliases,
                name: name.clone(),
                version: entry.version.to_string(),
                resource: Some(ResourceBody {
                    type_url: kind.url().to_owned(),
                    value: entry.body.clone(),
                }),
                ..Resource::default()
            };
            let expected = DeltaDiscoveryResponse {
                resources: vec![resource],
                ..DeltaDiscoveryResponse::default()
            };
            assert!(
                envelope.encode().concat() == expected.encode_to_vec(),
                "{size} bytes"
            );
            assert_eq!(envelope.encoded_len(), expected.encoded_len());
        }
    }

    #[test]
    fn a_large_body_is_not_copied() {
        let entry = CachedResource::new(vec![7; MAX_COPIED_BYTES + 1].into(), 1);
        let aliases = BTreeMap::new();

        let [_, body, _] = Envelope::new(ResourceType::Address, "a", &entry, &aliases).encode();

        assert_eq!(body.as_ptr(), entry.body.as_ptr());
    }
}
