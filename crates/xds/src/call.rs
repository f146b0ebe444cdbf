// SPDX-License-Identifier: Apache-2.0
//! The delta ADS gRPC call. tonic encodes the requests; [`ResponseDecoder`] decodes the responses.

use std::pin::Pin;

use http_body_util::BodyExt as _;
use proto::ads::DeltaDiscoveryRequest;
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codec::{BufferSettings, EncodeBody};
use tonic::codegen::{Body as HttpBody, Bytes, StdError, http};
use tonic::{Code, Status};
use tonic_prost::ProstEncoder;

use crate::decoder::{Decoded, ResponseDecoder};

const METHOD: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";

pub(crate) struct AdsCall<B> {
    body: Pin<Box<B>>,
    decoder: ResponseDecoder,
}

impl<B: HttpBody<Data = Bytes, Error: Into<StdError>>> AdsCall<B> {
    /// Starts the call and waits for the response headers.
    pub(crate) async fn open(
        mut service: impl GrpcService<Body, ResponseBody = B>,
        requests: mpsc::Receiver<DeltaDiscoveryRequest>,
        decoder: ResponseDecoder,
    ) -> Result<Self, Status> {
        let encoder = ProstEncoder::new(BufferSettings::default());
        let requests =
            EncodeBody::new_client(encoder, ReceiverStream::new(requests).map(Ok), None, None);
        let request = http::Request::post(METHOD)
            .version(http::Version::HTTP_2)
            .header(http::header::CONTENT_TYPE, "application/grpc")
            .header(http::header::TE, "trailers")
            .body(Body::new(requests))
            .map_err(to_status)?;
        std::future::poll_fn(|cx| service.poll_ready(cx))
            .await
            .map_err(to_status)?;
        let (head, body) = service.call(request).await.map_err(to_status)?.into_parts();
        check_grpc_status(&head.headers)?;
        if head.status != http::StatusCode::OK {
            return Err(Status::unavailable(format!("HTTP status {}", head.status)));
        }
        Ok(Self {
            body: Box::pin(body),
            decoder,
        })
    }

    /// Returns the next response or chunk, or `None` after a clean end of stream. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Decoded>, Status> {
        loop {
            if let Some(decoded) = self.decoder.next()? {
                return Ok(Some(decoded));
            }
            match self.body.frame().await.transpose().map_err(to_status)? {
                Some(frame) => match frame.data_ref() {
                    Some(bytes) => self.decoder.push(bytes),
                    None => frame.trailers_ref().map_or(Ok(()), check_grpc_status)?,
                },
                None if self.decoder.is_at_boundary() => return Ok(None),
                None => {
                    return Err(Status::internal(
                        "the stream ended in the middle of a response",
                    ));
                }
            }
        }
    }
}

fn check_grpc_status(headers: &http::HeaderMap) -> Result<(), Status> {
    let failure = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    failure.map_or(Ok(()), Err)
}

fn to_status(error: impl Into<StdError>) -> Status {
    Status::from_error(error.into())
}
