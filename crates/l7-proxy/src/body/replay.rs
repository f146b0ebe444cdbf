// SPDX-License-Identifier: Apache-2.0
//! Replay of a request body for retries.
//!
//! The body is streamed to the current attempt and copied as it passes. The next attempt gets the copy, then whatever the
//! client has yet to send. A body that outgrows the limit is still streamed whole, but cannot be replayed.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

use crate::body::{AnyBody, Error, PollFrame};

/// Holds the copy. Dropping it frees the copy and leaves the current attempt's body intact.
pub(crate) struct Replay(Arc<Mutex<Shared>>);

struct Shared {
    source: AnyBody,
    is_finished: bool,
    /// `None` once the body is too large, has failed, or will not be replayed.
    copy: Option<Recorded>,
    limit: usize,
    /// The attempt that may read.
    attempt: u32,
    /// Its task, while it waits for the client.
    reader: Option<Waker>,
}

#[derive(Clone, Default)]
struct Recorded {
    /// Copied, because a frame's `Bytes` can keep a much larger read buffer alive.
    data: Vec<u8>,
    trailers: Option<HeaderMap>,
}

impl Replay {
    /// Records up to `limit` bytes of `source`. Also returns the body of the first attempt.
    pub(crate) fn new(source: AnyBody, limit: usize) -> (Self, AnyBody) {
        let shared = Arc::new(Mutex::new(Shared {
            source,
            is_finished: false,
            copy: Some(Recorded::default()),
            limit,
            attempt: 0,
            reader: None,
        }));
        let first = Reader {
            shared: Arc::clone(&shared),
            attempt: 0,
            replayed: Recorded::default(),
        };
        (Self(shared), first.boxed_unsync())
    }

    /// Whether everything that has been read so far is in the copy.
    pub(crate) fn can_replay(&self) -> bool {
        self.0.lock().copy.is_some()
    }

    /// The body from its start. The previous attempt's body fails from here on.
    pub(crate) fn restart(&self) -> Option<AnyBody> {
        let mut shared = self.0.lock();
        let replayed = shared.copy.clone()?;
        shared.attempt += 1;
        if let Some(reader) = shared.reader.take() {
            reader.wake();
        }
        let next = Reader {
            shared: Arc::clone(&self.0),
            attempt: shared.attempt,
            replayed,
        };
        Some(next.boxed_unsync())
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        self.0.lock().copy = None;
    }
}

impl Shared {
    fn record(&mut self, frame: &Frame<Bytes>) {
        let Some(copy) = &mut self.copy else { return };
        match frame.data_ref() {
            Some(data) if copy.data.len() + data.len() > self.limit => self.copy = None,
            Some(data) => copy.data.extend_from_slice(data),
            None => copy.trailers = frame.trailers_ref().cloned(),
        }
    }
}

/// The body of one attempt.
struct Reader {
    shared: Arc<Mutex<Shared>>,
    attempt: u32,
    /// What earlier attempts have read and this one has yet to send.
    replayed: Recorded,
}

impl Body for Reader {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame {
        let this = self.get_mut();
        let mut shared = this.shared.lock();
        if shared.attempt != this.attempt {
            return Poll::Ready(Some(Err("a retry has taken over the body".into())));
        }
        if !this.replayed.data.is_empty() {
            let data = std::mem::take(&mut this.replayed.data);
            return Poll::Ready(Some(Ok(Frame::data(data.into()))));
        }
        if let Some(trailers) = this.replayed.trailers.take() {
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        if shared.is_finished {
            return Poll::Ready(None);
        }
        let polled = Pin::new(&mut shared.source).poll_frame(cx);
        match &polled {
            Poll::Pending => shared.reader = Some(cx.waker().clone()),
            Poll::Ready(Some(Ok(frame))) => shared.record(frame),
            Poll::Ready(Some(Err(_))) => shared.copy = None,
            Poll::Ready(None) => shared.is_finished = true,
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        let shared = self.shared.lock();
        let is_replayed = self.replayed.data.is_empty() && self.replayed.trailers.is_none();
        // A replaced attempt has not sent the whole body, and must not end it as if it had.
        shared.attempt == self.attempt
            && is_replayed
            && (shared.is_finished || shared.source.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        let shared = self.shared.lock();
        match shared.source.size_hint().exact() {
            Some(rest) if shared.attempt == self.attempt && self.replayed.trailers.is_none() => {
                SizeHint::with_exact(rest + self.replayed.data.len() as u64)
            }
            _ => SizeHint::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::StreamBody;

    use super::*;

    fn source() -> AnyBody {
        let trailers = HeaderMap::from_iter([(http::header::ETAG, 7.into())]);
        let data = ["ab", "cd", "ef"].map(|text| Frame::data(Bytes::from(text)));
        let frames = data.into_iter().chain([Frame::trailers(trailers)]);
        StreamBody::new(stream::iter(frames.map(Ok))).boxed_unsync()
    }

    #[tokio::test]
    async fn a_retry_gets_the_whole_body_wherever_the_first_attempt_stopped() {
        for frames in 0..=5 {
            let (replay, mut first) = Replay::new(source(), 6);
            for _ in 0..frames {
                first.frame().await;
            }
            let second = replay.restart().unwrap();
            drop(replay);
            assert!(!first.is_end_stream());
            assert!(first.frame().await.unwrap().is_err());
            let second = second.collect().await.unwrap();
            assert_eq!(second.trailers().unwrap()["etag"], "7");
            assert_eq!(second.to_bytes(), "abcdef");
        }
    }

    #[tokio::test]
    async fn a_body_over_the_limit_is_sent_whole_and_only_once() {
        let (replay, first) = Replay::new(source(), 5);
        assert_eq!(first.collect().await.unwrap().to_bytes(), "abcdef");
        assert!(!replay.can_replay() && replay.restart().is_none());
    }
}
