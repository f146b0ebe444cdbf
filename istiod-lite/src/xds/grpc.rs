// SPDX-License-Identifier: Apache-2.0
//! The response body of a streaming gRPC call, produced in small chunks as the client reads.
//!
//! tonic would encode each message as a whole, and keep a buffer of that size for the lifetime of the stream.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;
use tonic::body::Body;

use super::budget::Charge;

/// With its 9-byte HTTP/2 frame header, a chunk fills one TLS record.
const CHUNK_BYTES: usize = 16 * 1024 - 9;
/// How many chunks of a stream may wait to be written, besides those in TLS and the socket. hyper alone would buffer
/// 400 KiB.
const MAX_UNWRITTEN_CHUNKS: usize = 1;

/// A gRPC message whose bytes are produced on demand.
pub(super) struct OutgoingMessage {
    len: usize,
    /// The bytes that are not in a chunk yet, the prefix included.
    remaining: usize,
    part: Bytes,
    parts: Box<dyn Iterator<Item = Bytes> + Send>,
    _charge: Option<Charge>,
}

impl OutgoingMessage {
    /// The concatenation of `parts`, which must have `len` bytes in total.
    pub(super) fn new(len: usize, parts: impl Iterator<Item = Bytes> + Send + 'static) -> Self {
        // The prefix is the compression flag and the length. No client accepts 4 GiB.
        let length = u32::try_from(len).unwrap_or(u32::MAX).to_be_bytes();
        let prefix = Bytes::from([&[0], &length[..]].concat());
        Self {
            len,
            remaining: prefix.len() + len,
            part: prefix,
            parts: Box::new(parts),
            _charge: None,
        }
    }

    /// Keeps `charge` until the message is written or its stream is gone.
    pub(super) fn with_charge(self, charge: Charge) -> Self {
        Self {
            _charge: Some(charge),
            ..self
        }
    }

    pub(super) fn encode(message: &impl prost::Message) -> Self {
        let encoded = Bytes::from(message.encode_to_vec());
        Self::new(encoded.len(), std::iter::once(encoded))
    }

    /// Its size without the prefix.
    pub(super) fn encoded_len(&self) -> usize {
        self.len
    }

    /// The next bytes to send, or `None` at the end.
    pub(super) fn next_chunk(&mut self) -> Option<Vec<u8>> {
        let size = self.remaining.min(CHUNK_BYTES);
        let mut chunk = Vec::with_capacity(size);
        while chunk.len() < size {
            if self.part.is_empty() {
                let part = self.parts.next();
                self.part = part.expect("broken invariant: a message is shorter than its length");
            }
            let take = self.part.len().min(size - chunk.len());
            chunk.extend_from_slice(&self.part.split_to(take));
        }
        self.remaining -= size;
        (size > 0).then_some(chunk)
    }
}

/// Queues a stream's messages. An error, or dropping the sender, ends the stream after the queued messages.
pub(super) type MessageSender = mpsc::Sender<Result<OutgoingMessage, Status>>;

/// A chunk that holds its permit until HTTP/2 has written it.
struct Chunk {
    bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

struct ResponseWriter {
    queue: mpsc::Receiver<Result<OutgoingMessage, Status>>,
    message: Option<OutgoingMessage>,
    unwritten: Arc<Semaphore>,
    _guard: Box<dyn Send>,
}

impl ResponseWriter {
    /// The next chunk, or the status that ends the stream.
    async fn next(&mut self) -> Result<Bytes, Status> {
        let permit = Arc::clone(&self.unwritten).acquire_owned().await;
        let _permit = permit.expect("broken invariant: the semaphore is never closed");
        loop {
            if let Some(bytes) = self.message.as_mut().and_then(OutgoingMessage::next_chunk) {
                return Ok(Bytes::from_owner(Chunk { bytes, _permit }));
            }
            // An idle stream holds nothing of its last message.
            self.message = None;
            let queued = self.queue.recv().await;
            self.message = Some(queued.unwrap_or_else(|| Err(Status::ok("")))?);
        }
    }
}

/// Creates a response and the queue that feeds it. `guard` is dropped when the body has ended or the stream is reset.
pub(super) fn streaming_response(
    queue_size: usize,
    guard: impl Send + 'static,
) -> (MessageSender, http::Response<Body>) {
    let (sender, queue) = mpsc::channel(queue_size);
    let writer = ResponseWriter {
        queue,
        message: None,
        unwritten: Arc::new(Semaphore::new(MAX_UNWRITTEN_CHUNKS)),
        _guard: Box::new(guard),
    };
    let frames = futures_util::stream::unfold(Some(writer), |writer| async move {
        let mut writer = writer?;
        let (frame, writer) = match writer.next().await {
            Ok(chunk) => (Frame::data(chunk), Some(writer)),
            Err(status) => {
                let mut trailers = HeaderMap::new();
                // Cannot fail: the message is percent-encoded.
                let _ = status.add_header(&mut trailers);
                (Frame::trailers(trailers), None)
            }
        };
        Some((Ok::<_, Infallible>(frame), writer))
    });
    let mut response = http::Response::new(Body::new(StreamBody::new(frames)));
    let content_type = tonic::metadata::GRPC_CONTENT_TYPE;
    let headers = response.headers_mut();
    headers.insert(http::header::CONTENT_TYPE, content_type);
    (sender, response)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::BodyExt as _;
    use tonic::Code;

    use super::*;

    fn ready(body: &mut Body) -> Option<Frame<Bytes>> {
        Some(body.frame().now_or_never()?.unwrap().unwrap())
    }

    #[test]
    fn a_client_that_does_not_read_holds_one_chunk_and_an_idle_one_nothing() {
        let (sender, response) = streaming_response(1, ());
        let mut body = response.into_body();
        let source: Arc<[u8]> = (0..100_000_u32).map(|n| (n % 251) as u8).collect();
        let all = Bytes::from_owner(Arc::clone(&source));
        let parts = [all.slice(..7), Bytes::new(), all.slice(7..)];
        drop(all);
        let message = OutgoingMessage::new(source.len(), parts.into_iter());
        assert!(sender.try_send(Ok(message)).is_ok());

        let unwritten: Vec<_> = std::iter::from_fn(|| ready(&mut body)).collect();
        assert_eq!(unwritten.len(), 1);
        let mut received = Vec::new();
        let later = std::iter::from_fn(|| ready(&mut body));
        for frame in unwritten.into_iter().chain(later) {
            let chunk = frame.into_data().unwrap();
            assert!(chunk.len() <= 16 * 1024);
            received.extend_from_slice(&chunk);
        }
        assert!(received == [&[0, 0, 1, 0x86, 0xa0], &source[..]].concat());
        assert_eq!(Arc::strong_count(&source), 1);
    }

    #[test]
    fn the_status_follows_the_queued_messages_and_releases_the_guard() {
        for (end, code) in [(None, Code::Ok), (Some("a\nb"), Code::Unavailable)] {
            let guard = Arc::new(());
            let (sender, response) = streaming_response(2, Arc::clone(&guard));
            let mut body = response.into_body();
            assert!(sender.try_send(Ok(OutgoingMessage::encode(&()))).is_ok());
            if let Some(message) = end {
                assert!(sender.try_send(Err(Status::unavailable(message))).is_ok());
            }
            drop(sender);
            assert_eq!(ready(&mut body).unwrap().into_data().unwrap(), [0; 5][..]);
            assert_eq!(Arc::strong_count(&guard), 2);
            let trailers = ready(&mut body).unwrap().into_trailers().unwrap();
            let status = Status::from_header_map(&trailers).unwrap();
            assert_eq!((status.code(), status.message()), (code, end.unwrap_or("")));
            assert_eq!(Arc::strong_count(&guard), 1);
        }
    }
}
