// SPDX-License-Identifier: Apache-2.0
//! OTLP over gRPC.

use std::error::Error as _;
use std::time::Duration;

use http::HeaderMap;
use http::uri::{Authority, PathAndQuery};
use hyper_util::rt::TokioIo;
use ops::export::ExportResult;
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Extensions, Request, Status};

use super::{Connect, Export, with_causes};

pub(super) struct GrpcTransport(Channel);

impl GrpcTransport {
    pub(super) fn new(authority: &Authority, timeout: Duration, connect: Connect) -> Self {
        let connector = tower::service_fn(move |_: http::Uri| {
            let connecting = connect();
            async move { connecting.await.map(TokioIo::new) }
        });
        let endpoint = Endpoint::try_from(format!("http://{authority}"))
            .expect("broken invariant: a scheme and an authority are a URI");
        let endpoint = endpoint.timeout(timeout).connect_timeout(timeout);
        Self(endpoint.connect_with_connector_lazy(connector))
    }

    pub(super) async fn send<E: Export>(
        &self,
        headers: HeaderMap,
        message: E,
    ) -> Result<E::Response, ExportResult> {
        let metadata = MetadataMap::from_headers(headers);
        let request = Request::from_parts(metadata, Extensions::new(), message);
        let path = PathAndQuery::from_static(E::GRPC_PATH);

        let mut client = tonic::client::Grpc::new(self.0.clone());
        let ready = client.ready().await;
        ready.map_err(|error| failed(&Status::from_error(error.into())))?;
        let codec = tonic_prost::ProstCodec::default();
        match client.unary(request, path, codec).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(failed(&status)),
        }
    }
}

fn failed(status: &Status) -> ExportResult {
    let summary = format!("{:?}: {}", status.code(), status.message());
    let error = with_causes(summary, status.source());
    let delay = retry_delay(status);
    let is_retryable = match status.code() {
        Code::Cancelled
        | Code::DeadlineExceeded
        | Code::Aborted
        | Code::OutOfRange
        | Code::Unavailable
        | Code::DataLoss => true,
        Code::ResourceExhausted => delay.is_some(),
        // A status with a source error was generated locally: the connection broke before the collector responded.
        _ => status.source().is_some(),
    };
    if is_retryable {
        let delay = delay.unwrap_or_default();
        return ExportResult::Retry { error, delay };
    }
    ExportResult::Rejected { error }
}

/// The fields of `google.rpc.Status` that are used here.
#[derive(Message)]
struct StatusDetails {
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_types::Any>,
}

/// `google.rpc.RetryInfo`.
#[derive(Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    retry_delay: Option<prost_types::Duration>,
}

fn retry_delay(status: &Status) -> Option<Duration> {
    let details = StatusDetails::decode(status.details()).ok()?.details;
    let info = details
        .iter()
        .find(|any| any.type_url.ends_with("/google.rpc.RetryInfo"))?;
    let delay = RetryInfo::decode(&*info.value).ok()?.retry_delay;
    delay.unwrap_or_default().try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    fn delay_of(status: &Status) -> Option<Duration> {
        match failed(status) {
            ExportResult::Retry { delay, .. } => Some(delay),
            _ => None,
        }
    }

    #[test]
    fn only_the_specifications_codes_are_retried() {
        let retried =
            (1..=16).filter(|code| delay_of(&Status::new(Code::from(*code), "")).is_some());
        assert_eq!(retried.collect::<Vec<_>>(), [1, 4, 10, 11, 14, 15]);
        let broken = io::Error::from(io::ErrorKind::BrokenPipe);
        assert_eq!(
            delay_of(&Status::from_error(broken.into())),
            Some(Duration::ZERO)
        );
    }

    #[test]
    fn retry_info_gives_the_delay_and_makes_exhaustion_retryable() {
        // A google.rpc.Status with a RetryInfo of 7 s.
        let details = b"\x08\x08\x1a\x30\x0a\x28type.googleapis.com/google.rpc.RetryInfo\x12\x04\x0a\x02\x08\x07";
        let with_details = |code| Status::with_details(code, "", details[..].into());
        for code in [Code::ResourceExhausted, Code::Unavailable] {
            assert_eq!(delay_of(&with_details(code)), Some(Duration::from_secs(7)));
        }
        assert_eq!(delay_of(&with_details(Code::InvalidArgument)), None);
    }
}
