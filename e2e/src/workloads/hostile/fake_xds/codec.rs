// SPDX-License-Identifier: Apache-2.0
//! The delta xDS stream of the fake server. Requests are decoded, but responses are raw bytes so that they can be
//! malformed.

use std::future::{Ready, ready};
use std::sync::Arc;

use prost::Message as _;
use proto::ads::DeltaDiscoveryRequest;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::bytes::BufMut as _;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Response, Status, Streaming};

use super::{FakeServer, QUEUE_CAPACITY};

/// An encoded message, or the status that ends the stream.
pub(super) type RawResponse = Result<Vec<u8>, Status>;

/// One client's stream.
pub(super) struct Session(pub(super) Arc<FakeServer>);

impl tonic::server::StreamingService<DeltaDiscoveryRequest> for Session {
    type Response = Vec<u8>;
    type ResponseStream = ReceiverStream<RawResponse>;
    type Future = Ready<Result<Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: Request<Streaming<DeltaDiscoveryRequest>>) -> Self::Future {
        let (messages, receiver) = mpsc::channel(QUEUE_CAPACITY);
        tokio::spawn(Arc::clone(&self.0).serve_stream(request.into_inner(), messages));
        ready(Ok(Response::new(ReceiverStream::new(receiver))))
    }
}

#[derive(Debug, Default)]
pub(super) struct RawResponseCodec;

impl Codec for RawResponseCodec {
    type Encode = Vec<u8>;
    type Decode = DeltaDiscoveryRequest;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawResponseCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawResponseCodec {
    type Item = DeltaDiscoveryRequest;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Self::Item>, Status> {
        let request = DeltaDiscoveryRequest::decode(buffer);
        request
            .map(Some)
            .map_err(|error| Status::invalid_argument(error.to_string()))
    }
}
