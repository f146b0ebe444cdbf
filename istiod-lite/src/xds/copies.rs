// SPDX-License-Identifier: Apache-2.0
//! One client's sealed copies of the inputs: which it must return before it is served, and which it is sent. No I/O.

use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use proto::ads::{DeltaDiscoveryResponse, InputCopies};

use super::grpc::OutgoingMessage;
use crate::inputs::exchange::{CopyExchange, CopySet};

/// More than fit in the documents.
const MAX_HELD: usize = 1 << 16;

#[derive(Default)]
pub(super) enum ClientCopies {
    /// The client keeps none.
    #[default]
    Unsupported,
    /// It has these ids, sorted, and has been asked to return some of them.
    AwaitingReturn(Vec<u64>),
    /// It has these, and this replica knows their values.
    Listed(Vec<u64>),
    Sent(CopySet),
}

impl ClientCopies {
    /// Returns the state for a client that has the ids `held`, and the first message of its stream.
    pub(super) fn open(held: &[u64], exchange: &CopyExchange) -> (Self, OutgoingMessage) {
        let mut held = held[..held.len().min(MAX_HELD)].to_vec();
        held.sort_unstable();
        let wanted: Vec<_> = held
            .iter()
            .copied()
            .filter(|id| exchange.is_new(*id))
            .collect();
        let state = if wanted.is_empty() {
            Self::Listed(held)
        } else {
            Self::AwaitingReturn(held)
        };
        let request = response(InputCopies {
            wanted,
            ..InputCopies::default()
        });
        (state, OutgoingMessage::encode(&request))
    }

    pub(super) fn awaits_return(&self) -> bool {
        matches!(self, Self::AwaitingReturn(_))
    }

    pub(super) fn set_returned(&mut self) {
        if let Self::AwaitingReturn(held) = self {
            *self = Self::Listed(mem::take(held));
        }
    }

    /// The message that leaves the client with `current`, if it needs one. The copies in it are shared.
    pub(super) fn update(&mut self, current: CopySet) -> Option<OutgoingMessage> {
        let mut held = match self {
            Self::Unsupported | Self::AwaitingReturn(_) => return None,
            Self::Sent(sent) if Arc::ptr_eq(sent, &current) => return None,
            Self::Sent(sent) => sent.keys().copied().collect(),
            Self::Listed(held) => mem::take(held),
        };
        let added = current
            .iter()
            .filter(|(id, _)| held.binary_search(id).is_err());
        let mut parts: Vec<Bytes> = added.map(|(_, part)| part.clone()).collect();

        held.retain(|id| !current.contains_key(id));
        let removal = response(InputCopies {
            removed: held,
            ..InputCopies::default()
        });
        parts.push(removal.encode_to_vec().into());

        *self = Self::Sent(current);
        Some(OutgoingMessage::new(
            parts.iter().map(Bytes::len).sum(),
            parts.into_iter(),
        ))
    }
}

fn response(copies: InputCopies) -> DeltaDiscoveryResponse {
    DeltaDiscoveryResponse {
        input_copies: Some(copies),
        ..DeltaDiscoveryResponse::default()
    }
}
