// SPDX-License-Identifier: Apache-2.0
//! Joins small data frames that have already arrived, such as the messages of a gRPC stream. Sending a frame over HTTP/2 costs far
//! more than copying it. No frame waits for another.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use hyper::body::{Body, Frame, SizeHint};

use super::PollFrame;

/// A frame of this size is passed on as it is.
const JOINED_BYTES: usize = 4 << 10;

pub(crate) struct Joined<B: Body> {
    inner: B,
    /// What followed the joined frames: trailers, an error or the end.
    next: Option<Option<Result<Frame<Bytes>, B::Error>>>,
}

impl<B: Body<Data = Bytes> + Unpin> Joined<B> {
    pub(crate) fn new(inner: B) -> Self {
        Self { inner, next: None }
    }

    fn ready_data(&mut self, cx: &mut Context<'_>) -> Option<Bytes> {
        if self.inner.is_end_stream() {
            return None;
        }
        match Pin::new(&mut self.inner).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) if frame.is_data() => return frame.into_data().ok(),
            Poll::Ready(other) => self.next = Some(other),
            Poll::Pending => {}
        }
        None
    }

    fn join(&mut self, first: &mut Bytes, cx: &mut Context<'_>) {
        let Some(second) = self.ready_data(cx) else {
            return;
        };
        let mut joined = BytesMut::from(&first[..]);
        joined.extend_from_slice(&second);
        while joined.len() < JOINED_BYTES
            && let Some(more) = self.ready_data(cx)
        {
            joined.extend_from_slice(&more);
        }
        *first = joined.freeze();
    }
}

impl<B: Body<Data = Bytes, Error: Unpin> + Unpin> Body for Joined<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame<B::Error> {
        let this = self.get_mut();
        if let Some(next) = this.next.take() {
            return Poll::Ready(next);
        }

        let mut polled = ready!(Pin::new(&mut this.inner).poll_frame(cx));
        if let Some(Ok(frame)) = &mut polled
            && let Some(data) = frame.data_mut()
            && data.len() < JOINED_BYTES
        {
            this.join(data, cx);
        }
        Poll::Ready(polled)
    }

    fn is_end_stream(&self) -> bool {
        self.next.is_none() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, stream};
    use http::HeaderMap;
    use http_body_util::{BodyExt as _, StreamBody};

    use super::*;

    /// Describes what a reader gets, one poll after the other.
    fn polls(input: Vec<PollFrame<&'static str>>) -> Vec<String> {
        let mut input = input.into_iter();
        let frames = stream::poll_fn(move |_| input.next().unwrap_or(Poll::Ready(None)));
        let mut body = Joined::new(StreamBody::new(frames));
        let next = || {
            Some(match body.frame().now_or_never() {
                None => "pending".to_owned(),
                Some(frame) => match frame?.map(Frame::into_data) {
                    Ok(Ok(data)) if data.len() > 10 => format!("{} bytes", data.len()),
                    Ok(Ok(data)) => String::from_utf8_lossy(&data).into_owned(),
                    Ok(Err(_)) => "trailers".to_owned(),
                    Err(error) => error.to_owned(),
                },
            })
        };
        std::iter::from_fn(next).collect()
    }

    fn data(text: &str) -> PollFrame<&'static str> {
        Poll::Ready(Some(Ok(Frame::data(text.to_owned().into()))))
    }

    #[test]
    fn only_frames_that_have_arrived_are_joined() {
        let input = vec![data("a"), data("b"), data("c"), Poll::Pending, data("d")];
        assert_eq!(polls(input), ["abc", "d"]);
    }

    #[test]
    fn trailers_and_errors_follow_the_data_before_them() {
        let trailers = Poll::Ready(Some(Ok(Frame::trailers(HeaderMap::new()))));
        assert_eq!(
            polls(vec![data("a"), data("b"), trailers]),
            ["ab", "trailers"]
        );
        let error = Poll::Ready(Some(Err("reset")));
        assert_eq!(polls(vec![data("a"), error]), ["a", "reset"]);
    }

    #[test]
    fn a_joined_frame_is_bounded() {
        let input = Vec::from_iter((0..6).map(|_| data(&"x".repeat(1024))));
        assert_eq!(polls(input), ["4096 bytes", "2048 bytes"]);
    }
}
