// SPDX-License-Identifier: Apache-2.0
//! HTTP/2 connections of both sides, on h2.
//!
//! Traffic within its flow-control window never closes a connection, and its memory is bounded by that window. h2 keeps
//! a few hundred bytes for each queued frame, so no stage lets many frames queue there:
//!
//! | module | bound |
//! |---|---|
//! | [`paced`] | a connection reads a limited number of bytes before the other tasks run |
//! | [`crate::body::Http2Body`] | a stream's frames move to a byte buffer on arrival, also while nothing reads that |
//! | [`send`] | a stream queues a limited number of frames, and then waits until they are written |
//!
//! hyper cannot do this, because it reopens the window for each frame that is taken from h2.

pub(crate) mod client;
mod paced;
mod send;
pub(crate) mod server;
mod tunnel;

use http::header::{self, HeaderMap, HeaderName};

pub(crate) use self::tunnel::{OnTunnel, Tunnel};

/// The flow-control window of one stream.
pub(crate) const STREAM_WINDOW: u32 = 1 << 20;

/// h2 charges small frames to this budget, also those of cancelled streams, and closes the connection when it is spent.
const UNLIMITED_FRAME_BUDGET: usize = usize::MAX / 2;

/// With this send buffer, a stream has capacity only when all its frames are written.
const SEND_BUFFER_BYTES: usize = 1;

/// Removes the headers that HTTP/2 forbids (RFC 9113 §8.2.2). A local reply or a plugin may have set them.
fn remove_connection_headers(headers: &mut HeaderMap) {
    static FORBIDDEN: [HeaderName; 5] = [
        header::CONNECTION,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("proxy-connection"),
    ];
    for name in &FORBIDDEN {
        headers.remove(name);
    }
    if headers
        .get_all(header::TE)
        .iter()
        .any(|value| value != "trailers")
    {
        headers.remove(header::TE);
    }
}

/// h2 has checked that the value is a number, and checks that the body has this length.
fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers
        .get(header::CONTENT_LENGTH)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

fn declare_length(headers: &mut HeaderMap, length: u64) {
    // If the header map is full, the message has no length, which HTTP/2 allows.
    if let Ok(entry) = headers.try_entry(header::CONTENT_LENGTH) {
        let _ = entry.or_try_insert_with(|| length.into());
    }
}

/// The h2 error among the causes of an error.
pub(crate) fn find_error<'e>(
    error: &'e (dyn std::error::Error + 'static),
) -> Option<&'e h2::Error> {
    std::iter::successors(Some(error), |error| error.source())
        .find_map(|error| error.downcast_ref())
}
