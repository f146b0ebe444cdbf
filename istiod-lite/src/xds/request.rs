// SPDX-License-Identifier: Apache-2.0
//! Incremental decoder for gRPC-framed delta xDS requests, one protobuf field at a time. No I/O.
//!
//! A reconnecting client lists every resource of the mesh with its version. Each entry is looked up in the cache as it
//! arrives and stored as one bit, so that all clients can reconnect at once. Everything else that a request holds is
//! charged to the client's budget as it arrives.

use std::collections::BTreeMap;
use std::mem;

use bytes::{Buf as _, BytesMut};
use model::output::xds::{ResourceType, ResourceVersion};
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use proto::ads::{self, DeltaDiscoveryRequest};

use super::budget::{Account, Charge, ENTRY_BYTES, OverBudget, text_bytes};
use super::cache::pages::Selection;
use super::cache::{CachedResource, XdsCache};
use super::node::NodeMetadata;

/// Large, because of `initial_resource_versions`.
const MAX_REQUEST_BYTES: usize = 32 << 20;
/// The longest subscribed name, and the longest value of node metadata that is used.
const MAX_NAME_BYTES: usize = 1024;
/// Decoded metadata can be a hundred times larger than its encoding. Envoy's node has about 50 KiB.
pub(super) const MAX_NODE_BYTES: usize = 256 << 10;
/// The rest of a NACK's message is dropped.
const MAX_ERROR_BYTES: usize = 128 << 10;

/// Field numbers of `DeltaDiscoveryRequest`.
const NODE: u32 = 1;
const SUBSCRIBE: u32 = 3;
const INITIAL_VERSIONS: u32 = 5;
const ERROR_DETAIL: u32 = 7;
const RESOURCE_STATES: u32 = 1001;

/// The gRPC message prefix: compression flag and length.
const PREFIX_BYTES: usize = 5;

/// A decoded request.
#[derive(Debug, Default)]
pub(super) struct DeltaRequest {
    /// All fields except `node` and `initial_resource_versions`.
    pub(super) fields: DeltaDiscoveryRequest,
    pub(super) node: Option<NodeMetadata>,
    pub(super) versions: ClientVersions,
}

/// The resources that a client already has.
#[derive(Debug, Default)]
pub(super) struct ClientVersions {
    /// Those that it has in the version of the cache.
    current: Selection<CachedResource>,
    /// Those that it has in another version. Istio's ztunnel lists all with an empty one.
    outdated: Selection<CachedResource>,
    other: BTreeMap<String, String>,
    other_bytes: usize,
}

/// The version of a resource that a client has.
#[derive(Debug, Clone, Copy)]
pub(super) enum ClientVersion<'a> {
    Cached(ResourceVersion),
    Text(&'a str),
}

impl ClientVersion<'_> {
    pub(super) fn differs_from(self, version: ResourceVersion) -> bool {
        match self {
            Self::Cached(own) => own != version,
            Self::Text(own) => own != version.to_string(),
        }
    }
}

impl ClientVersions {
    /// An empty list, which stores the resources that are now in the type's shared table as bits.
    fn new(type_url: &str, cache: &XdsCache) -> Self {
        let table = |kind| cache.read().table(kind).resources().select_none();
        let none = ResourceType::from_url(type_url).map(table);
        let none = none.unwrap_or_default();
        Self {
            current: none.clone(),
            outdated: none,
            other: BTreeMap::new(),
            other_bytes: 0,
        }
    }

    fn insert(&mut self, name: String, version: String) {
        let is_current = |entry: &CachedResource| entry.version.to_string() == version;
        if !self.current.insert_if(&name, is_current) && !self.outdated.insert_if(&name, |_| true) {
            self.other_bytes += text_bytes(&name) + text_bytes(&version);
            self.other.insert(name, version);
        }
    }

    /// The memory that it does not share with the cache.
    pub(super) fn held_bytes(&self) -> usize {
        self.current.held_bytes() + self.outdated.held_bytes() + self.other_bytes
    }

    /// Each name with its version.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, ClientVersion<'_>)> {
        use ClientVersion::{Cached, Text};
        let (current, outdated) = (self.current.iter(), self.outdated.iter());
        let other = self.other.iter();
        current
            .map(|(name, entry)| (&**name, Cached(entry.version)))
            .chain(outdated.map(|(name, _)| (&**name, Text(""))))
            .chain(other.map(|(name, version)| (name.as_str(), Text(version))))
    }
}

/// Why a request cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error("it is too large: {0} bytes, the limit is {MAX_REQUEST_BYTES}")]
    TooLarge(usize),
    #[error("it is compressed, but compression was not negotiated")]
    Compressed,
    #[error("the stream ended in the middle of it")]
    Truncated,
    #[error("the node in the request has {0} bytes, the limit is {MAX_NODE_BYTES}")]
    NodeTooLarge(usize),
    #[error("a name in the request has {0} bytes, the limit is {MAX_NAME_BYTES}")]
    NameTooLong(usize),
    #[error(transparent)]
    OverBudget(#[from] OverBudget),
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
}

/// The field `error_detail` without its details, which are unused and much larger when decoded.
#[derive(prost::Message)]
struct ErrorField {
    #[prost(message, optional, tag = "7")]
    status: Option<ErrorText>,
}

#[derive(prost::Message)]
struct ErrorText {
    #[prost(string, tag = "2")]
    message: String,
}

#[derive(Debug)]
pub(super) struct RequestDecoder {
    buffer: BytesMut,
    /// The size of the buffer's allocation, which its capacity understates once bytes are consumed.
    allocated: usize,
    /// Undecoded bytes of the current request; `None` between requests.
    remaining: Option<usize>,
    fields: DeltaDiscoveryRequest,
    node: Option<NodeMetadata>,
    /// The memory of `fields` and `node`.
    field_bytes: usize,
    versions: Option<ClientVersions>,
    charge: Charge,
}

impl RequestDecoder {
    pub(super) fn new(account: &Account) -> Self {
        Self {
            buffer: BytesMut::new(),
            allocated: 0,
            remaining: None,
            fields: DeltaDiscoveryRequest::default(),
            node: None,
            field_bytes: 0,
            versions: None,
            charge: account.empty_charge(),
        }
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
        self.allocated = self.allocated.max(self.buffer.capacity());
    }

    /// Whether the stream may end here.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.remaining.is_none() && self.buffer.is_empty()
    }

    /// Returns the next request, or `None` if more bytes are needed. The caller accounts for its memory from then on.
    /// The decoder is unusable after an error.
    pub(super) fn next(&mut self, cache: &XdsCache) -> Result<Option<DeltaRequest>, RequestError> {
        loop {
            self.update_charge()?;
            self.remaining = Some(match self.remaining {
                None if self.buffer.len() < PREFIX_BYTES => return Ok(None),
                None => match (self.buffer.get_u8(), self.buffer.get_u32() as usize) {
                    (0, length @ ..=MAX_REQUEST_BYTES) => length,
                    (0, length) => return Err(RequestError::TooLarge(length)),
                    _ => return Err(RequestError::Compressed),
                },
                Some(0) => return self.finish().map(Some),
                Some(remaining) => match self.read_field(remaining, cache)? {
                    Some(length) => remaining - length,
                    None => return Ok(None),
                },
            });
        }
    }

    /// Decodes the next field if it is complete, and returns its length.
    fn read_field(
        &mut self,
        remaining: usize,
        cache: &XdsCache,
    ) -> Result<Option<usize>, RequestError> {
        let available = &self.buffer[..remaining.min(self.buffer.len())];
        let field = match scan_field(available, remaining) {
            Ok(Some(field)) => field,
            Err(error) if available.len() == remaining => return Err(error.into()),
            Ok(None) | Err(_) => return Ok(None),
        };
        let encoded = &available[..field.length];

        self.field_bytes += match field.number {
            NODE if field.length > MAX_NODE_BYTES => {
                return Err(RequestError::NodeTooLarge(field.length));
            }
            NODE => {
                let node = DeltaDiscoveryRequest::decode(encoded)?.node;
                self.node = NodeMetadata::from_proto(node.as_ref());
                let texts = self.node.iter().flat_map(NodeMetadata::texts);
                texts.map(|text| name_bytes(text)).sum::<Result<_, _>>()?
            }
            SUBSCRIBE => {
                self.fields.merge(encoded)?;
                let name = self.fields.resource_names_subscribe.last();
                name.map_or(Ok(0), |name| name_bytes(name))?
            }
            // These names have no limit: a client must be able to list whatever it was sent.
            INITIAL_VERSIONS => {
                let entry = DeltaDiscoveryRequest::decode(encoded)?;
                for (name, version) in entry.initial_resource_versions {
                    let new = || ClientVersions::new(&self.fields.type_url, cache);
                    self.versions.get_or_insert_with(new).insert(name, version);
                }
                0
            }
            ERROR_DETAIL => {
                let text = ErrorField::decode(encoded)?
                    .status
                    .unwrap_or_default()
                    .message;
                let kept = &text[..text.floor_char_boundary(MAX_ERROR_BYTES)];
                self.fields.error_detail = Some(ads::Status {
                    message: kept.to_owned(),
                    ..ads::Status::default()
                });
                kept.len()
            }
            RESOURCE_STATES => {
                self.fields.merge(encoded)?;
                field.length + 3 * ENTRY_BYTES
            }
            _ => {
                self.fields.merge(encoded)?;
                field.length + ENTRY_BYTES
            }
        };

        self.buffer.advance(field.length);
        Ok(Some(field.length))
    }

    fn finish(&mut self) -> Result<DeltaRequest, RequestError> {
        self.remaining = None;
        self.field_bytes = 0;
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
            self.allocated = 0;
        }

        let request = DeltaRequest {
            fields: mem::take(&mut self.fields),
            node: self.node.take(),
            versions: self.versions.take().unwrap_or_default(),
        };
        self.update_charge()?;
        Ok(request)
    }

    fn update_charge(&mut self) -> Result<(), OverBudget> {
        let versions = self.versions.as_ref().map_or(0, ClientVersions::held_bytes);
        self.charge
            .set(self.allocated + self.field_bytes + versions)
    }
}

/// The memory of a name that is within the limit.
fn name_bytes(name: &str) -> Result<usize, RequestError> {
    if name.len() > MAX_NAME_BYTES {
        return Err(RequestError::NameTooLong(name.len()));
    }
    Ok(text_bytes(name))
}

/// One encoded field.
struct Field {
    number: u32,
    /// With its key.
    length: usize,
}

/// The field at the start of `bytes`, which are the first of a request's `remaining` bytes. It is an error if the field
/// is malformed or incomplete.
fn scan_field(bytes: &[u8], remaining: usize) -> Result<Option<Field>, prost::DecodeError> {
    let mut rest = bytes;
    let (number, wire_type) = decode_key(&mut rest)?;
    // The end of a group can only be found by a scan, which each chunk would repeat.
    if wire_type == WireType::StartGroup && bytes.len() < remaining {
        return Ok(None);
    }

    skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
    let length = bytes.len() - rest.len();
    Ok(Some(Field { number, length }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::output::xds::{Content, ResourceChange, ResourceKey};
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn framed(message: &[u8]) -> Vec<u8> {
        [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat()
    }

    #[test]
    fn a_long_version_list_is_neither_buffered_nor_stored_by_name() {
        let cache = XdsCache::default();
        let change = |number: usize| ResourceChange {
            key: ResourceKey::new(ResourceType::Address, None, number.to_string()),
            content: Content::Present(Bytes::new()),
        };
        cache.publish((0..5000).map(change).collect());
        let version = ResourceVersion::from_body(b"");
        let listed = |number: usize| match number % 2 {
            0 => (number.to_string(), version.to_string()),
            _ => (number.to_string(), String::new()),
        };
        let sent = DeltaDiscoveryRequest {
            type_url: ResourceType::Address.url().into(),
            initial_resource_versions: (1..=5000).map(listed).collect(),
            ..DeltaDiscoveryRequest::default()
        };
        // The names that the cache has are not charged.
        let mut decoder = RequestDecoder::new(&Account::with_limit(16 << 10));
        let mut decoded = None;
        for piece in framed(&sent.encode_to_vec()).chunks(1000) {
            decoder.push(piece);
            decoded = decoder.next(&cache).unwrap();
            assert!(decoder.buffer.len() < 100);
        }
        assert_eq!(decoder.buffer.capacity(), 0);
        let DeltaRequest {
            fields, versions, ..
        } = decoded.unwrap();
        assert!(fields.initial_resource_versions.is_empty());
        assert_eq!(versions.other, [listed(5000)].into());
        let differs: BTreeMap<usize, bool> = versions
            .iter()
            .map(|(name, own)| (name.parse().unwrap(), own.differs_from(version)))
            .collect();
        assert!(differs == (1..=5000).map(|n| (n, n % 2 == 1)).collect());
    }

    #[test]
    fn incremental_decoding_matches_prost() {
        // Keys of known and unknown fields of each wire type, and short lengths.
        let bytes = [
            0, 1, 2, 0x12, 0x1a, 0x2a, 0x78, 0x79, 0x7a, 0x7b, 0x7c, 0x7d, 0x80,
        ];
        let (mut rng, cache) = (StdRng::seed_from_u64(1), XdsCache::default());
        for _ in 0..20_000 {
            let message: Vec<u8> = (0..rng.random_range(0..9))
                .map(|_| bytes[rng.random_range(0..bytes.len())])
                .collect();
            let mut decoder = RequestDecoder::new(&Account::with_limit(usize::MAX));
            let wire = framed(&message);
            let decoded = wire.chunks(rng.random_range(1..8)).find_map(|piece| {
                decoder.push(piece);
                decoder.next(&cache).transpose()
            });
            let decoded = decoded.unwrap().ok().map(|request| DeltaDiscoveryRequest {
                initial_resource_versions: request.versions.other,
                ..request.fields
            });
            let whole = DeltaDiscoveryRequest::decode(&message[..]).ok();
            assert_eq!(decoded, whole, "{message:x?}");
        }
    }

    #[test]
    fn a_bad_prefix_is_refused_before_the_message_arrives() {
        for (wire, expected) in [
            ([1, 0, 0, 0, 9], "compressed"),
            ([0, 2, 0, 0, 1], "too large"),
        ] {
            let mut decoder = RequestDecoder::new(&Account::with_limit(usize::MAX));
            decoder.push(&wire);
            let error = decoder.next(&XdsCache::default()).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }

    /// Decodes a message that arrives in HTTP/2 frames, with a budget of 1 MiB.
    fn decode(message: &[u8]) -> Result<DeltaRequest, RequestError> {
        let mut decoder = RequestDecoder::new(&Account::with_limit(1 << 20));
        let wire = framed(message);
        let decoded = wire.chunks(16 << 10).find_map(|piece| {
            decoder.push(piece);
            decoder.next(&XdsCache::default()).transpose()
        });
        decoded.unwrap()
    }

    #[test]
    fn every_part_of_a_request_counts_towards_the_budget() {
        let count = 20_000;
        let empty = DeltaDiscoveryRequest::default;
        let subscribing = DeltaDiscoveryRequest {
            resource_names_subscribe: vec![String::new(); count],
            ..empty()
        };
        let requests = [
            subscribing.clone(),
            DeltaDiscoveryRequest {
                resource_names_unsubscribe: vec![String::new(); count],
                ..empty()
            },
            DeltaDiscoveryRequest {
                initial_resource_versions: (0..count)
                    .map(|n| (n.to_string(), String::new()))
                    .collect(),
                ..empty()
            },
            DeltaDiscoveryRequest {
                resource_states: vec![ads::ResourceState::default(); count],
                ..empty()
            },
            DeltaDiscoveryRequest {
                response_nonce: "x".repeat(2 << 20),
                ..empty()
            },
        ];
        let after_a_group = [vec![0x7b, 0x7c], subscribing.encode_to_vec()].concat();

        let messages = requests.iter().map(DeltaDiscoveryRequest::encode_to_vec);
        for (number, message) in messages.chain([after_a_group]).enumerate() {
            let error = decode(&message).err();
            assert!(
                matches!(error, Some(RequestError::OverBudget(_))),
                "{number}: {error:?}"
            );
        }
    }

    #[test]
    fn a_subscribed_name_has_a_maximum_length() {
        let subscribe = |length| {
            let request = DeltaDiscoveryRequest {
                resource_names_subscribe: vec!["x".repeat(length)],
                ..DeltaDiscoveryRequest::default()
            };
            decode(&request.encode_to_vec())
        };
        assert!(subscribe(MAX_NAME_BYTES).is_ok());
        let error = subscribe(MAX_NAME_BYTES + 1).err();
        assert!(matches!(error, Some(RequestError::NameTooLong(_))));
    }

    #[test]
    fn a_node_has_a_maximum_size() {
        let with_id = |length| {
            let node = ads::Node {
                id: "x".repeat(length),
                ..ads::Node::default()
            };
            let request = DeltaDiscoveryRequest {
                node: Some(node),
                ..DeltaDiscoveryRequest::default()
            };
            decode(&request.encode_to_vec()).err()
        };
        assert!(with_id(MAX_NAME_BYTES).is_none());
        assert!(matches!(
            with_id(MAX_NAME_BYTES + 1),
            Some(RequestError::NameTooLong(_))
        ));
        assert!(matches!(
            with_id(MAX_NODE_BYTES),
            Some(RequestError::NodeTooLarge(_))
        ));
    }

    #[test]
    fn only_the_start_of_a_nack_is_kept() {
        let status = ads::Status {
            message: "x".repeat(2 * MAX_ERROR_BYTES),
            details: vec![prost_types::Any::default(); 1000],
            ..ads::Status::default()
        };
        let request = DeltaDiscoveryRequest {
            error_detail: Some(status),
            ..DeltaDiscoveryRequest::default()
        };
        let decoded = decode(&request.encode_to_vec()).unwrap();
        let kept = decoded.fields.error_detail.unwrap();
        assert_eq!(
            (kept.message.len(), kept.details.len()),
            (MAX_ERROR_BYTES, 0)
        );
    }
}
