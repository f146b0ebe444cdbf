// SPDX-License-Identifier: Apache-2.0
//! A delta xDS response that refers to the cache's resources instead of copying them. No I/O.
//!
//! Concatenated protobuf messages decode as one, so a response is sent as its resources, its other fields and its
//! removals, one after the other. It stays one message: proxies become ready on the first response of each type.

mod envelope;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use model::output::xds::ResourceType;
use prost::Message as _;
use proto::ads::DeltaDiscoveryResponse;

use self::envelope::Envelope;
use super::budget::text_bytes;
use super::cache::CachedResource;
use super::cache::pages::Selection;
use super::grpc::OutgoingMessage;

/// A response of a type that is served.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) kind: ResourceType,
    /// The type, version and nonce, and the removed names that have no tombstone.
    pub(super) fields: DeltaDiscoveryResponse,
    pub(super) updated: Selection<CachedResource>,
    /// The other keys that an on-demand client can request each resource by.
    pub(super) aliases: BTreeMap<Arc<str>, Vec<String>>,
    pub(super) tombstones: Selection<u64>,
}

impl Response {
    /// The names of the resources that it updates or removes.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        let updated = self.updated.iter().map(|(name, _)| &**name);
        let removed = self.fields.removed_resources.iter().map(String::as_str);
        let tombstones = self.tombstones.iter().map(|(name, _)| &**name);
        updated.chain(removed).chain(tombstones)
    }

    /// The memory that it does not share with the cache.
    pub(super) fn held_bytes(&self) -> usize {
        let aliases = self.aliases.values().flatten();
        let names = self.fields.removed_resources.iter().chain(aliases);
        let selections = self.updated.held_bytes() + self.tombstones.held_bytes();
        selections + names.map(|name| text_bytes(name)).sum::<usize>()
    }

    pub(super) fn into_message(self) -> OutgoingMessage {
        let Self {
            kind,
            fields,
            updated,
            aliases,
            tombstones,
        } = self;
        let updated_len = updated
            .iter()
            .map(|(name, entry)| Envelope::new(kind, name, entry, &aliases).encoded_len());
        let removed_len = tombstones.iter().map(|(name, _)| removal(name).len());
        let fields = Bytes::from(fields.encode_to_vec());
        let len = fields.len() + updated_len.chain(removed_len).sum::<usize>();

        let updated = updated
            .into_map(move |name, entry| Envelope::new(kind, name, entry, &aliases).encode())
            .flatten();
        let removed = tombstones.into_map(|name, _| removal(name));
        OutgoingMessage::new(len, updated.chain([fields]).chain(removed))
    }
}

fn removal(name: &str) -> Bytes {
    let response = DeltaDiscoveryResponse {
        removed_resources: vec![name.to_owned()],
        ..DeltaDiscoveryResponse::default()
    };
    response.encode_to_vec().into()
}
