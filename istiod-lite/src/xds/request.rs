// SPDX-License-Identifier: Apache-2.0
//! Incremental decoder for gRPC-framed delta xDS requests, one protobuf field at a time. No I/O.
//!
//! A reconnecting client lists every resource of the mesh with its version. Each entry is looked up in the cache as it
//! arrives and stored as one bit, so that all clients can reconnect at once.

use std::collections::BTreeMap;
use std::mem;

use bytes::{Buf as _, BytesMut};
use model::output::xds::{ResourceType, ResourceVersion};
use prost::Message as _;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use proto::ads::DeltaDiscoveryRequest;

use super::cache::pages::Selection;
use super::cache::{CachedResource, XdsCache};

/// Large, because of `initial_resource_versions`.
const MAX_REQUEST_BYTES: usize = 32 << 20;
/// The gRPC message prefix: compression flag and length.
const PREFIX_BYTES: usize = 5;

/// A decoded request.
#[derive(Debug, Default)]
pub(super) struct DeltaRequest {
    /// All fields except `initial_resource_versions`.
    pub(super) fields: DeltaDiscoveryRequest,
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
        }
    }

    fn insert(&mut self, name: String, version: String) {
        let is_current = |entry: &CachedResource| entry.version.to_string() == version;
        if !self.current.insert_if(&name, is_current) && !self.outdated.insert_if(&name, |_| true) {
            self.other.insert(name, version);
        }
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
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
}

#[derive(Debug, Default)]
pub(super) struct RequestDecoder {
    buffer: BytesMut,
    /// Undecoded bytes of the current request; `None` between requests.
    remaining: Option<usize>,
    fields: DeltaDiscoveryRequest,
    versions: Option<ClientVersions>,
}

impl RequestDecoder {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Whether the stream may end here.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.remaining.is_none() && self.buffer.is_empty()
    }

    /// Returns the next request, or `None` if more bytes are needed. The decoder is unusable after an error.
    pub(super) fn next(&mut self, cache: &XdsCache) -> Result<Option<DeltaRequest>, RequestError> {
        loop {
            self.remaining = Some(match self.remaining {
                None if self.buffer.len() < PREFIX_BYTES => return Ok(None),
                None => match (self.buffer.get_u8(), self.buffer.get_u32() as usize) {
                    (0, length @ ..=MAX_REQUEST_BYTES) => length,
                    (0, length) => return Err(RequestError::TooLarge(length)),
                    _ => return Err(RequestError::Compressed),
                },
                Some(0) => return Ok(Some(self.finish())),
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
        // Without a complete field, the rest of the request is decoded as a whole, which reports any error.
        let rest = (available.len() == remaining).then_some(remaining);
        let Some(length) = field_length(available).or(rest) else {
            return Ok(None);
        };
        self.fields.merge(&available[..length])?;
        self.buffer.advance(length);
        while let Some((name, version)) = self.fields.initial_resource_versions.pop_first() {
            let new = || ClientVersions::new(&self.fields.type_url, cache);
            self.versions.get_or_insert_with(new).insert(name, version);
        }
        Ok(Some(length))
    }

    fn finish(&mut self) -> DeltaRequest {
        self.remaining = None;
        if self.buffer.is_empty() {
            self.buffer = BytesMut::new();
        }
        DeltaRequest {
            fields: mem::take(&mut self.fields),
            versions: self.versions.take().unwrap_or_default(),
        }
    }
}

/// The length of the field at the start of `bytes`, if it is complete and well-formed.
fn field_length(bytes: &[u8]) -> Option<usize> {
    let mut rest = bytes;
    let (tag, wire_type) = decode_key(&mut rest).ok()?;
    // The end of a group can only be found by a scan, which each chunk would repeat.
    if wire_type == WireType::StartGroup {
        return None;
    }
    skip_field(wire_type, tag, &mut rest, DecodeContext::default()).ok()?;
    Some(bytes.len() - rest.len())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use model::output::xds::{ResourceChange, ResourceKey};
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
            body: Some(Bytes::new()),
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
        let (mut decoder, mut decoded) = (RequestDecoder::default(), None);
        for piece in framed(&sent.encode_to_vec()).chunks(1000) {
            decoder.push(piece);
            decoded = decoder.next(&cache).unwrap();
            assert!(decoder.buffer.len() < 100);
        }
        assert_eq!(decoder.buffer.capacity(), 0);
        let DeltaRequest { fields, versions } = decoded.unwrap();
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
            let mut decoder = RequestDecoder::default();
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
            let mut decoder = RequestDecoder::default();
            decoder.push(&wire);
            let error = decoder.next(&XdsCache::default()).unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
