// SPDX-License-Identifier: Apache-2.0
//! A VM's pending callouts, and the result that the running callback may read.

use std::collections::HashMap;

use bytes::Bytes;

use crate::host::{Headers, HttpCallResponse};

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
    pub(crate) pending: HashMap<u32, Callout>,
    pub(crate) delivery: Delivery,
    last_id: u32,
}

impl Callouts {
    pub(crate) fn next_id(&mut self) -> u32 {
        loop {
            self.last_id = self.last_id.checked_add(1).unwrap_or(1);
            if !self.pending.contains_key(&self.last_id) {
                return self.last_id;
            }
        }
    }
}
