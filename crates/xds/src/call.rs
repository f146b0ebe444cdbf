// SPDX-License-Identifier: Apache-2.0
//! The one gRPC call of a stream: requests go out by the library, responses come in by [`Reading`].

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

use crate::reading::{Read, Reading};

const METHOD: &str =
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources";

pub(crate) struct Call<B> {
    body: Pin<Box<B>>,
    reading: Reading,
}

impl<B: HttpBody<Data = Bytes, Error: Into<StdError>>> Call<B> {
    /// Returns once the control plane has taken it.
    pub(crate) async fn open(
        mut service: impl GrpcService<Body, ResponseBody = B>,
        requests: mpsc::Receiver<DeltaDiscoveryRequest>,
        reading: Reading,
    ) -> Result<Self, Status> {
        let encoder = ProstEncoder::new(BufferSettings::default());
        let requests =
            EncodeBody::new_client(encoder, ReceiverStream::new(requests).map(Ok), None, None);
        let request = http::Request::post(METHOD)
            .version(http::Version::HTTP_2)
            .header(http::header::CONTENT_TYPE, "application/grpc")
            .header(http::header::TE, "trailers")
            .body(Body::new(requests))
            .map_err(status)?;
        std::future::poll_fn(|cx| service.poll_ready(cx))
            .await
            .map_err(status)?;
        let (head, body) = service.call(request).await.map_err(status)?.into_parts();
        verdict(&head.headers)?;
        if head.status != http::StatusCode::OK {
            return Err(Status::unavailable(format!("HTTP status {}", head.status)));
        }
        Ok(Self {
            body: Box::pin(body),
            reading,
        })
    }

    /// None once the control plane has ended it in order. May be dropped while it waits.
    pub(crate) async fn next(&mut self) -> Result<Option<Read>, Status> {
        loop {
            if let Some(read) = self.reading.next()? {
                return Ok(Some(read));
            }
            match self.body.frame().await.transpose().map_err(status)? {
                Some(frame) => match frame.data_ref() {
                    Some(bytes) => self.reading.push(bytes),
                    None => frame.trailers_ref().map_or(Ok(()), verdict)?,
                },
                None if self.reading.is_between() => return Ok(None),
                None => return Err(Status::internal("the stream ends within a response")),
            }
        }
    }
}

fn verdict(fields: &http::HeaderMap) -> Result<(), Status> {
    let failure = Status::from_header_map(fields).filter(|status| status.code() != Code::Ok);
    failure.map_or(Ok(()), Err)
}

fn status(error: impl Into<StdError>) -> Status {
    Status::from_error(error.into())
}
