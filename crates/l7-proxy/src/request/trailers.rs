// SPDX-License-Identifier: Apache-2.0
//! Reads the status of a gRPC response from its trailers, for Linkerd's retries and failure accrual.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::FutureExt as _;
use http::{HeaderMap, Response, header};
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame};
use l7_rules::traffic::retry::AttemptOutcome;

use crate::body::timer::AttemptTimer;
use crate::body::{AnyBody, Error, Incoming, PollFrame, streamed};

/// What is known of a response's body before the client gets it.
#[derive(Default)]
pub(super) struct TrailerReader {
    read_ahead: VecDeque<Result<Frame<Bytes>, Error>>,
    /// Gets the outcome that the trailers report.
    pub(super) on_end: Option<Box<dyn FnOnce(AttemptOutcome) + Send + Sync>>,
}

struct ObservedBody {
    reader: Box<TrailerReader>,
    rest: Incoming,
}

/// Whether it is a gRPC response whose status is yet to come.
pub(super) fn awaits_status(response: &Response<Incoming>) -> bool {
    let headers = response.headers();
    let content_type = headers.get(header::CONTENT_TYPE);
    response.status().is_success()
        && !response.body().is_end_stream()
        && !headers.contains_key("grpc-status")
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// The outcome for outlier detection. gRPC errors have status 200, so `grpc-status` is mapped to HTTP.
pub(super) fn outlier_outcome(status: u16, headers: &HeaderMap) -> AttemptOutcome {
    AttemptOutcome::Status(
        match headers.get("grpc-status").map(http::HeaderValue::as_bytes) {
            // DEADLINE_EXCEEDED, UNAVAILABLE.
            Some(b"4") => 504,
            Some(b"14") => 503,
            // UNKNOWN, INTERNAL, DATA_LOSS.
            Some(b"2" | b"13" | b"15") => 500,
            _ => status,
        },
    )
}

impl TrailerReader {
    /// Waits for the first frame. A second one is read only if it has arrived, so that a stream is not held up.
    pub(super) async fn read_ahead(
        &mut self,
        body: &mut Incoming,
        timer: Option<Box<AttemptTimer>>,
    ) {
        let first = match timer {
            None => body.frame().await,
            // The timer of the response's body reports the expiry.
            Some(timer) => tokio::select! {
                biased;
                frame = body.frame() => frame,
                _ = timer => None,
            },
        };
        let is_data = matches!(&first, Some(Ok(frame)) if frame.is_data());
        self.read_ahead.extend(first);
        if is_data {
            self.read_ahead
                .extend(body.frame().now_or_never().flatten());
        }
    }

    /// The trailers, if [`Self::read_ahead`] has reached them.
    pub(super) fn trailers(&self) -> Option<&HeaderMap> {
        self.read_ahead.back()?.as_ref().ok()?.trailers_ref()
    }

    /// The whole body.
    pub(super) fn into_body(self: Box<Self>, rest: Incoming) -> AnyBody {
        streamed(ObservedBody { reader: self, rest })
    }
}

impl Body for ObservedBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame {
        let frame = match self.reader.read_ahead.pop_front() {
            Some(frame) => Some(frame),
            None => ready!(Pin::new(&mut self.rest).poll_frame(cx)),
        };
        if let Some(Ok(frame)) = &frame
            && let Some(trailers) = frame.trailers_ref()
            && let Some(on_end) = self.reader.on_end.take()
        {
            on_end(outlier_outcome(200, trailers));
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.reader.read_ahead.is_empty() && self.rest.is_end_stream()
    }
}
