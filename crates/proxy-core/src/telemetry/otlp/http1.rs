// SPDX-License-Identifier: Apache-2.0
//! OTLP over HTTP/1.1, with protobuf bodies.

use std::time::Duration;

use bytes::Bytes;
use http::uri::Authority;
use http::{HeaderMap, Request, Response, header, response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use ops::export::ExportResult;
use prost::Message as _;

use super::{Connect, Export, with_causes};

const MAX_RESPONSE_BYTES: usize = 64 << 10;

type Error = Box<dyn std::error::Error + Send + Sync>;

pub(super) struct HttpTransport {
    pub(super) authority: Authority,
    /// The path for spans.
    pub(super) path: Box<str>,
    pub(super) timeout: Duration,
    pub(super) connect: Connect,
    /// The connection of the last export.
    pub(super) idle: Option<SendRequest<Full<Bytes>>>,
}

impl HttpTransport {
    pub(super) async fn send<E: Export>(
        &mut self,
        headers: HeaderMap,
        message: E,
    ) -> Result<E::Response, ExportResult> {
        let request = Request::post(path_for(&self.path, E::HTTP_PATH))
            .header(header::HOST, self.authority.as_str())
            .header(header::CONTENT_TYPE, "application/x-protobuf")
            .body(Full::from(message.encode_to_vec()));
        let mut request = request.map_err(|error| ExportResult::Rejected {
            error: error.to_string(),
        })?;
        request.headers_mut().extend(headers);

        let result = tokio::time::timeout(self.timeout, self.exchange(request)).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let (head, body) = result
            .map_err(|error| ExportResult::Retry {
                error: with_causes(error.to_string(), error.source()),
                delay: Duration::ZERO,
            })?
            .into_parts();
        if !head.status.is_success() {
            return Err(failed(&head));
        }

        // Some services answer with JSON, or with no body. The status says that they have accepted the batch.
        Ok(E::Response::decode(body).unwrap_or_default())
    }

    async fn exchange(&mut self, request: Request<Full<Bytes>>) -> Result<Response<Bytes>, Error> {
        let mut sender = match self.idle.take().filter(|idle| !idle.is_closed()) {
            Some(idle) => idle,
            None => {
                let (sender, connection) = handshake(TokioIo::new((self.connect)().await?)).await?;
                tokio::spawn(connection);
                sender
            }
        };

        sender.ready().await?;
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        self.idle = body.is_ok().then_some(sender);
        let body = body.map(|body| body.to_bytes()).unwrap_or_default();
        Ok(Response::from_parts(head, body))
    }
}

/// A provider has only the path for spans. Logs go to the standard path beside it.
fn path_for(configured: &str, standard: &str) -> String {
    match configured.strip_suffix("/v1/traces") {
        Some(prefix) => format!("{prefix}{standard}"),
        None => configured.to_owned(),
    }
}

fn failed(head: &response::Parts) -> ExportResult {
    let error = format!("status {}", head.status);
    if !matches!(head.status.as_u16(), 429 | 502 | 503 | 504) {
        return ExportResult::Rejected { error };
    }

    let seconds = head.headers.get(header::RETRY_AFTER);
    let seconds = seconds.and_then(|value| value.to_str().ok()?.parse().ok());
    let delay = Duration::from_secs(seconds.unwrap_or_default());
    ExportResult::Retry { error, delay }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_specifications_statuses_are_retried() {
        let delay = |status: u16| {
            let response = Response::builder().status(status).header("retry-after", 7);
            match failed(&response.body(()).unwrap().into_parts().0) {
                ExportResult::Retry { delay, .. } => Some((status, delay.as_secs())),
                _ => None,
            }
        };
        let retried = Vec::from_iter((300..600).filter_map(delay));
        assert_eq!(retried, [(429, 7), (502, 7), (503, 7), (504, 7)]);
    }

    #[test]
    fn logs_go_to_the_standard_path_beside_that_of_spans() {
        assert_eq!(path_for("/otlp/v1/traces", "/v1/logs"), "/otlp/v1/logs");
        assert_eq!(path_for("/ingest", "/v1/logs"), "/ingest");
    }
}
