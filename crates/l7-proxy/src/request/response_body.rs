// SPDX-License-Identifier: Apache-2.0
//! The response body sent to the client.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};

use super::recheck::Revocation;
use crate::body::timer::AttemptTimer;
use crate::body::{AnyBody, Error, PollFrame};
use crate::failure::Failure;
use crate::telemetry::request_record::RequestRecord;
use crate::upstream::pool::Lease;

/// hyper copies a whole frame for a tunnel. What a plugin has written would then no longer count against its budget while it
/// waits for a slow client, so such a frame is passed on in parts of this size.
const PLUGIN_FRAME_BYTES: usize = 64 << 10;

/// The response body sent to the client. It counts bytes, enforces the request's deadline, and finishes the request's
/// record when it ends.
pub(crate) struct ResponseBody {
    inner: AnyBody,
    /// What is left of a frame that was split.
    rest: Bytes,
    record: Option<Box<RequestRecord>>,
    /// The upstream connection, which returns to the pool once the response has been read completely.
    lease: Option<Lease>,
    deadline: Option<Box<AttemptTimer>>,
    revocation: Option<Revocation>,
}

impl ResponseBody {
    pub(crate) fn new(
        inner: AnyBody,
        record: Box<RequestRecord>,
        lease: Option<Lease>,
        deadline: Option<Box<AttemptTimer>>,
    ) -> Self {
        let mut body = Self {
            inner,
            rest: Bytes::new(),
            record: Some(record),
            lease,
            deadline,
            revocation: None,
        };
        if body.inner.is_end_stream() {
            body.finish(Ok(()));
        }
        body
    }

    /// A body without a request record.
    pub(crate) fn detached(inner: AnyBody) -> Self {
        Self {
            inner,
            rest: Bytes::new(),
            record: None,
            lease: None,
            deadline: None,
            revocation: None,
        }
    }

    /// Ends the body with an error once its request is denied.
    pub(super) fn until(mut self, revocation: Option<Revocation>) -> Self {
        self.revocation = revocation;
        self
    }

    fn poll_part(&mut self, cx: &mut Context<'_>) -> PollFrame {
        if self.rest.is_empty() {
            let may_have_plugins = self
                .record
                .as_ref()
                .is_some_and(|record| record.progress.is_some());
            let is_large = |data: &Bytes| may_have_plugins && data.len() > PLUGIN_FRAME_BYTES;
            match ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
                Some(Ok(frame)) if frame.data_ref().is_some_and(is_large) => {
                    self.rest = frame.into_data().unwrap_or_default()
                }
                other => return Poll::Ready(other),
            }
        }
        let part = self.rest.split_to(self.rest.len().min(PLUGIN_FRAME_BYTES));
        Poll::Ready(Some(Ok(Frame::data(part))))
    }

    fn finish(&mut self, result: Result<(), Failure>) {
        if let Some(lease) = self.lease.take().filter(|_| result.is_ok()) {
            lease.release();
        }
        if let Some(record) = self.record.take() {
            record.finish(result);
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame {
        let this = self.get_mut();
        if let Some(deadline) = &mut this.deadline
            && Pin::new(deadline).poll(cx).is_ready()
        {
            this.finish(Err(Failure::Timeout));
            return Poll::Ready(Some(Err(Failure::Timeout.into())));
        }
        let polled = this.poll_part(cx);
        // Most responses are complete by now, and never wait for a change.
        let goes_on =
            matches!(polled, Poll::Pending | Poll::Ready(Some(Ok(_)))) && !this.is_end_stream();
        if goes_on
            && let Some(revocation) = &mut this.revocation
            && let Poll::Ready(reason) = revocation.as_mut().poll(cx)
        {
            this.revocation = None;
            let failure = Failure::PolicyChanged(reason);
            this.finish(Err(failure.clone()));
            return Poll::Ready(Some(Err(failure.into())));
        }

        match ready!(polled) {
            Some(Ok(frame)) => {
                if let Some(record) = &mut this.record {
                    record.record_frame(&frame);
                }
                if this.is_end_stream() {
                    this.finish(Ok(()));
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Some(Err(error)) => {
                let record = this.record.as_ref();
                let client_error = record.and_then(|record| record.received().failure());
                let failure = error.downcast_ref().cloned().or(client_error);
                let failure = failure.unwrap_or_else(|| Failure::upstream_reset(&error));
                this.finish(Err(failure));
                Poll::Ready(Some(Err(error)))
            }
            None => {
                this.finish(Ok(()));
                Poll::Ready(None)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.rest.len() as u64;
        let mut hint = self.inner.size_hint();
        if let Some(upper) = hint.upper() {
            hint.set_upper(upper.saturating_add(rest));
        }
        hint.set_lower(hint.lower().saturating_add(rest));
        hint
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        if self.record.is_some() {
            self.finish(Err(Failure::ClientGone(
                "before the response was complete".into(),
            )));
        }
    }
}
