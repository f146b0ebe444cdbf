// SPDX-License-Identifier: Apache-2.0
//! Message bodies. They are streamed frame by frame and counted, never buffered whole.

pub(crate) mod compressed;
pub(crate) mod grpc_messages;
mod http2;
pub(crate) mod replay;
pub(crate) mod timer;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::HeaderName;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Either, Empty, Full};
use hyper::body::{Body, Frame, SizeHint};
use l7_rules::gateway::headers::remove_untrusted_trailers;
use l7_rules::validate;
use ops::quota::QuotaPermit;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Sleep, sleep};

pub(crate) use self::http2::Http2Body;
use crate::body::grpc_messages::{MessageCounter, RequestBodyStats};
use crate::body::timer::UploadProgress;
use crate::failure::Failure;

/// The error type of all bodies in this crate.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// The result of [`Body::poll_frame`].
pub(crate) type PollFrame<E = Error> = Poll<Option<Result<Frame<Bytes>, E>>>;

/// A type-erased body.
pub type AnyBody = UnsyncBoxBody<Bytes, Error>;

/// A body as it arrives over HTTP/1 or HTTP/2.
pub(crate) type Incoming = Either<hyper::body::Incoming, Http2Body>;

/// How long to wait for the endpoint's `100 Continue` before reading the client's body anyway (RFC 9110 §10.1.1).
const EXPECT_CONTINUE_TIMEOUT: Duration = Duration::from_secs(1);

pub fn empty() -> AnyBody {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

pub fn text(text: impl Into<Bytes>) -> AnyBody {
    Full::new(text.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

/// A body that resets its stream.
#[cfg(feature = "wasm")]
pub(crate) fn failing(error: impl Into<Error>) -> AnyBody {
    let frames = futures_util::stream::iter([Err(error.into())]);
    http_body_util::StreamBody::new(frames).boxed_unsync()
}

/// Boxes a streaming body.
pub fn streamed<B>(body: B) -> AnyBody
where
    B: Body<Data = Bytes, Error: Into<Error>> + Send + 'static,
{
    body.map_err(Into::into).boxed_unsync()
}

/// Reads and discards a body so that its connection can be reused. Returns whether it ended without error.
pub(crate) async fn discard(mut body: Incoming) -> bool {
    while let Some(frame) = body.frame().await {
        if frame.is_err() {
            return false;
        }
    }
    true
}

/// The client's request body, with byte and message counts. With `Expect: 100-continue` it is not read until the
/// endpoint has sent `100 Continue`.
pub struct RequestBody {
    inner: Source,
    stats: Arc<RequestBodyStats>,
    messages: MessageCounter,
    continue_wait: Option<(oneshot::Receiver<()>, Pin<Box<Sleep>>)>,
    mirrors: Vec<mpsc::Sender<Frame<Bytes>>>,
    /// Frames that were buffered for ext_authz and are not yet forwarded.
    buffered: Option<ReadAhead>,
    /// Header names that the client may not use in trailers.
    forbidden_trailers: Vec<HeaderName>,
    /// Whether the client is outside the mesh.
    is_from_outside: bool,
    upload: Option<Arc<UploadProgress>>,
}

/// The client's body, or what filters make of it.
pub(crate) type Source = Either<Incoming, AnyBody>;

struct ReadAhead {
    frames: VecDeque<Frame<Bytes>>,
    bytes: u64,
    _permit: QuotaPermit,
}

impl RequestBody {
    /// Replaces the body with what `filter` makes of it. The counts remain those of the client's body.
    pub(crate) fn filter(&mut self, filter: impl FnOnce(Self) -> AnyBody) {
        let filtered = Self::from_source(Either::Right(empty()), Arc::default());
        let original = std::mem::replace(self, filtered);
        self.inner = Either::Right(filter(original));
    }

    pub(crate) fn from_source(inner: Source, stats: Arc<RequestBodyStats>) -> Self {
        Self {
            inner,
            stats,
            messages: MessageCounter::default(),
            continue_wait: None,
            mirrors: Vec::new(),
            buffered: None,
            forbidden_trailers: Vec::new(),
            is_from_outside: false,
            upload: None,
        }
    }

    /// Returns the error with which a filter ends the body, and records that the client is at fault.
    pub(crate) fn malformed(&self, reason: &str) -> Error {
        let failure = Failure::ClientHttp(reason.into());
        self.stats.set_failure(failure.clone());
        failure.into()
    }

    /// Starts tracking when the client is sending, for the timeouts.
    pub(crate) fn track_upload(&mut self) -> Arc<UploadProgress> {
        let upload = UploadProgress::new(std::time::Instant::now());
        Arc::clone(self.upload.insert(Arc::new(upload)))
    }

    /// Drops the trailers that a gateway would remove as headers.
    pub(crate) fn mark_from_outside(&mut self) {
        self.is_from_outside = true;
    }

    /// Drops trailers with these names, which belong to headers set from a JWT or by ext_authz.
    pub(crate) fn forbid_trailers<'n>(&mut self, names: impl Iterator<Item = &'n HeaderName>) {
        if !self.is_end_stream() {
            self.forbidden_trailers.extend(names.cloned());
        }
    }

    /// Buffers the start of the body, which is still forwarded later. Returns its first `max_bytes` bytes and whether
    /// they are the whole body. `permit` is held while the frames are buffered.
    ///
    /// # Errors
    /// If reading the body fails.
    pub(crate) async fn read_ahead(
        &mut self,
        max_bytes: usize,
        permit: QuotaPermit,
    ) -> Result<(Bytes, bool), Error> {
        let buffered = self.buffered.get_or_insert(ReadAhead {
            frames: VecDeque::new(),
            bytes: 0,
            _permit: permit,
        });
        let is_complete = loop {
            if buffered.bytes > max_bytes as u64 {
                break false;
            }
            let frame = std::future::poll_fn(|cx| Pin::new(&mut self.inner).poll_frame(cx));
            let Some(frame) = frame.await.transpose()? else {
                break true;
            };
            buffered.bytes += frame.data_ref().map_or(0, |data| data.len() as u64);
            buffered.frames.push_back(frame);
        };
        let mut bytes = BytesMut::with_capacity(max_bytes.min(buffered.bytes as usize));
        for data in buffered.frames.iter().filter_map(Frame::data_ref) {
            let remaining = max_bytes - bytes.len();
            bytes.extend_from_slice(&data[..data.len().min(remaining)]);
        }
        Ok((bytes.freeze(), is_complete))
    }

    /// Returns buffered frames first, then those from the client.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> PollFrame {
        if let Some(buffered) = &mut self.buffered {
            if let Some(frame) = buffered.frames.pop_front() {
                buffered.bytes -= frame.data_ref().map_or(0, |data| data.len() as u64);
                return Poll::Ready(Some(Ok(frame)));
            }
            self.buffered = None;
        }
        Pin::new(&mut self.inner).poll_frame(cx)
    }

    /// Returns a copy of the body for a mirror. The copy fails if it is read too slowly: it never delays the original.
    pub(crate) fn tee(&mut self) -> AnyBody {
        let (sender, frames) = mpsc::channel(MIRROR_QUEUE_FRAMES);
        self.mirrors.push(sender);
        MirrorBody {
            frames,
            ended: false,
        }
        .boxed_unsync()
    }

    /// Holds the body back until the returned sender fires, for at most 1 s.
    pub(crate) fn wait_for_continue(&mut self) -> oneshot::Sender<()> {
        let (sender, receiver) = oneshot::channel();
        self.continue_wait = Some((receiver, Box::pin(sleep(EXPECT_CONTINUE_TIMEOUT))));
        sender
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame {
        let this = self.get_mut();
        if let Some((receiver, timeout)) = &mut this.continue_wait {
            let may_read =
                Pin::new(receiver).poll(cx).is_ready() || timeout.as_mut().poll(cx).is_ready();
            if !may_read {
                return Poll::Pending;
            }
            this.continue_wait = None;
        }
        let polled = this.poll_next(cx);
        if let Some(upload) = &this.upload {
            upload.record_poll(&polled);
        }
        let mut frame = ready!(polled);
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            validate::sanitize_trailers(trailers, &this.forbidden_trailers);
            if this.is_from_outside {
                remove_untrusted_trailers(trailers);
            }
        }
        if let Some(Err(error)) = &frame
            && (error.is::<hyper::Error>() || error.is::<h2::Error>())
        {
            this.stats.set_failure(client_failure(&**error));
        }
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            this.stats.feed(data, &mut this.messages);
            this.mirrors
                .retain(|mirror| mirror.try_send(Frame::data(data.clone())).is_ok());
        }
        if frame.is_none() || this.is_end_stream() {
            // An empty frame marks the end, so that a mirror can distinguish a complete body from a truncated one.
            for mirror in this.mirrors.drain(..) {
                let _too_slow = mirror.try_send(Frame::data(Bytes::new()));
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let buffered = self.buffered.as_ref();
        buffered.is_none_or(|buffered| buffered.frames.is_empty()) && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let (rest, mut hint) = (self.inner.size_hint(), SizeHint::new());
        let buffered = self.buffered.as_ref().map_or(0, |buffered| buffered.bytes);
        if let Some(upper) = rest.upper() {
            hint.set_upper(upper + buffered);
        }
        hint.set_lower(rest.lower() + buffered);
        hint
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        // Nothing waits for the client any more, so the timeouts run.
        if let Some(upload) = self.upload.as_ref().filter(|_| !self.is_end_stream()) {
            upload.record_poll(&Poll::Ready(()));
        }
    }
}

/// Classifies an error from reading the client's body.
fn client_failure(error: &(dyn std::error::Error + 'static)) -> Failure {
    use std::io::{self, ErrorKind};
    let cause = error.source().unwrap_or(error);
    let message = format!("request body: {cause}").into();
    match cause.downcast_ref().map(io::Error::kind) {
        Some(ErrorKind::InvalidInput | ErrorKind::InvalidData | ErrorKind::UnexpectedEof) => {
            Failure::ClientHttp(message)
        }
        _ => Failure::ClientGone(message),
    }
}

/// Frames that are queued for one mirror.
const MIRROR_QUEUE_FRAMES: usize = 32;

struct MirrorBody {
    frames: mpsc::Receiver<Frame<Bytes>>,
    ended: bool,
}

impl Body for MirrorBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame {
        let this = self.get_mut();
        if this.ended {
            return Poll::Ready(None);
        }
        match ready!(this.frames.poll_recv(cx)) {
            Some(frame) if frame.data_ref().is_some_and(Bytes::is_empty) => {
                this.ended = true;
                Poll::Ready(None)
            }
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => Poll::Ready(Some(Err("mirrored body is incomplete".into()))),
        }
    }
}
