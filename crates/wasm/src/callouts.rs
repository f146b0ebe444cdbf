// SPDX-License-Identifier: Apache-2.0
//! A VM's pending callouts, and the result that the running callback may read.

use std::collections::HashMap;

use bytes::Bytes;

use crate::budget::Reservation;
use crate::host::{Headers, HttpCallResponse};
use crate::limits::Limits;

/// What a pending callout is.
#[derive(Debug)]
pub(crate) enum Callout {
    Http,
    /// The response is held until the status is known.
    GrpcUnary(Option<Bytes>),
    GrpcStream,
    /// A stream on which the guest has finished sending.
    GrpcHalfClosed,
}

/// What the running callback delivers.
#[derive(Debug, Default)]
pub(crate) enum Delivery {
    #[default]
    None,
    HttpResponse(HttpCallResponse),
    GrpcInitialMetadata(Headers),
    GrpcMessage(Bytes),
    GrpcTrailingMetadata(Headers),
    Status(u32, String),
}

impl Delivery {
    /// The header map with this number in the ABI.
    pub(crate) fn map(&self, number: u32) -> Option<&Headers> {
        match (number, self) {
            (4, Self::GrpcInitialMetadata(headers)) | (5, Self::GrpcTrailingMetadata(headers)) => {
                Some(headers)
            }
            (6, Self::HttpResponse(response)) => Some(&response.headers),
            (7, Self::HttpResponse(response)) => Some(&response.trailers),
            _ => None,
        }
    }

    /// The buffer with this number in the ABI.
    pub(crate) fn buffer(&self, number: u32) -> Option<&[u8]> {
        match (number, self) {
            (4, Self::HttpResponse(response)) => Some(&response.body),
            (5, Self::GrpcMessage(message)) => Some(message),
            _ => None,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Callouts {
    pub(crate) delivery: Delivery,
    /// Each callout with the size of its request, which also counts against the plugin's budget.
    pending: HashMap<u32, (Callout, usize, Reservation)>,
    pending_bytes: usize,
    last_id: u32,
}

impl Callouts {
    /// The ID for another callout, if the limits allow one with a request of this size.
    pub(crate) fn next_id(&mut self, bytes: usize, limits: &Limits) -> Option<u32> {
        if self.pending.len() >= limits.callouts || self.pending_bytes + bytes > limits.memory_bytes
        {
            return None;
        }
        loop {
            self.last_id = self.last_id.checked_add(1).unwrap_or(1);
            if !self.pending.contains_key(&self.last_id) {
                return Some(self.last_id);
            }
        }
    }

    pub(crate) fn insert(
        &mut self,
        id: u32,
        callout: Callout,
        bytes: usize,
        reserved: Reservation,
    ) {
        self.pending.insert(id, (callout, bytes, reserved));
        self.pending_bytes += bytes;
    }

    pub(crate) fn get_mut(&mut self, id: u32) -> Option<&mut Callout> {
        self.pending.get_mut(&id).map(|(callout, ..)| callout)
    }

    pub(crate) fn remove(&mut self, id: u32) -> Option<Callout> {
        let (callout, bytes, _) = self.pending.remove(&id)?;
        self.pending_bytes -= bytes;
        Some(callout)
    }
}
