// SPDX-License-Identifier: Apache-2.0
//! The downstream HTTP server: detects the HTTP version, then serves the connection's requests.
//!
//! During a drain, in-flight requests finish and no new ones are accepted, except for one last request per HTTP/1
//! connection. A connection that policy no longer allows is closed at once. Clients outside the mesh also have
//! [`HttpLimits`].

mod batched;
mod escape;
mod limits;
mod rarely_ready;
mod stream;

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use http::header::{CONNECTION, HeaderValue};
use http::{Method, Request, StatusCode};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use l7_rules::detect;
use l7_rules::detect::{DetectedProtocol, HttpVersion};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::Instant;
use tokio_util::either::Either;
use tracing::debug;

use self::batched::Batched;
use self::limits::{StreamCounts, expiry, head_expiry};
use self::rarely_ready::rarely_ready;
pub(crate) use self::stream::linger;
use self::stream::{Http1Inspector, Http1State, ReturnSlot, RewindStream, TrackedBody};
use crate::body::{Http2Body, Incoming};
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;
use crate::http2::STREAM_WINDOW;
use crate::http2::server::Server;
use crate::local::HttpLimits;
use crate::request;

/// The HTTP/2 connection window, which bounds what one client connection can make the waypoint buffer.
const CONNECTION_WINDOW: u32 = 64 * STREAM_WINDOW;

/// The same for a client outside the mesh.
const OUTSIDE_CONNECTION_WINDOW: u32 = 4 * STREAM_WINDOW;

/// Minimum idle time before an HTTP/1 connection is parked, which frees hyper's state for it (about 16 KiB of buffers).
const PARK_TIMEOUT: Duration = Duration::from_secs(5);

/// Size of the stack buffer for reading from an idle connection.
const IDLE_READ_BYTES: usize = 4 << 10;

/// Detects the client's HTTP version and serves the connection.
pub(crate) async fn serve(
    downstream: Arc<DownstreamConnection>,
    mut client: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) {
    let mut prefix = BytesMut::new();
    let limit = outside_limits(&downstream).map(|limits| limits.header_timeout);
    let start = Instant::now();
    let version = loop {
        if let DetectedProtocol::Http(version) = detect::http_version(&prefix) {
            break version;
        }
        let remaining = limit.map(|limit| limit.saturating_sub(start.elapsed()));
        let Some((more, stream)) = read_when_idle(&downstream, client, remaining).await else {
            if let Some(limit) = limit.filter(|limit| start.elapsed() >= *limit) {
                record_header_timeout(&downstream, limit);
            }
            return;
        };
        client = stream;
        prefix.extend_from_slice(&more);
    };
    serve_as(version, downstream, prefix.freeze(), client).await;
}

fn outside_limits(downstream: &DownstreamConnection) -> Option<&HttpLimits> {
    downstream.outside().map(|client| &client.limits)
}

fn record_header_timeout(downstream: &DownstreamConnection, limit: Duration) {
    let reason = format!("no complete request head within {limit:?}");
    downstream.record_rejection(&Failure::ClientHttp(reason.into()));
}

/// Waits for the next bytes on an idle connection, without allocating a buffer until they arrive. Closes it after `limit`.
async fn read_when_idle<S: AsyncRead + AsyncWrite + Unpin>(
    downstream: &DownstreamConnection,
    mut client: S,
    limit: Option<Duration>,
) -> Option<(Bytes, S)> {
    let read = poll_fn(|cx| {
        let mut storage = [MaybeUninit::uninit(); IDLE_READ_BYTES];
        let mut read = ReadBuf::uninit(&mut storage);
        ready!(Pin::new(&mut client).poll_read(cx, &mut read))?;
        Poll::Ready(io::Result::Ok(Bytes::copy_from_slice(read.filled())))
    });
    let read = tokio::select! {
        read = read => read,
        () = idle_deadline(downstream) => {
            // Dropping the stream without a shutdown would reset it. An error means that the client is already gone.
            let _ = client.shutdown().await;
            linger(client).await;
            return None;
        }
        () = expiry(limit) => {
            // One attempt: a client that does not read must not delay the close.
            let _ = client.shutdown().now_or_never();
            return None;
        }
        _ = downstream.tracked.stop().stopped() => return None,
    };
    let bytes = read.ok()?;
    if bytes.is_empty() {
        // EOF with no response pending: close our side too. An error means that the client is already gone.
        let _ = client.shutdown().await;
        return None;
    }
    Some((bytes, client))
}

/// Serves a client whose first bytes have been read.
pub(crate) async fn serve_as(
    version: HttpVersion,
    downstream: Arc<DownstreamConnection>,
    prefix: Bytes,
    client: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) {
    let reject = |reason: String| downstream.record_rejection(&Failure::ClientHttp(reason.into()));
    let peer = downstream.peer.addr;
    match version {
        HttpVersion::Http1 => match serve_http1(&downstream, prefix, client).await {
            // hyper has sent the error response itself; the request never reached the service.
            Err(error) if error.is_parse() => reject(error.to_string()),
            Err(error) => debug!(%peer, %error, "HTTP connection ended"),
            Ok(()) => {}
        },
        // Boxed, so that the futures of HTTP/1 connections do not grow by its size.
        HttpVersion::Http2 => match Box::pin(serve_http2(&downstream, prefix, client)).await {
            // h2 has closed the connection, because the client broke the protocol or exceeded a limit.
            Err(error) if error.is_library() && downstream.outside().is_some() => {
                reject(error.to_string())
            }
            Err(error) => debug!(%peer, %error, "HTTP connection ended"),
            Ok(()) => {}
        },
    }
}

/// Serves HTTP/1 until the connection closes. While it is idle it is parked: only its stream is kept.
async fn serve_http1<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    downstream: &Arc<DownstreamConnection>,
    prefix: Bytes,
    client: S,
) -> hyper::Result<()> {
    let mut client = (prefix, client);
    loop {
        // Boxed, so that its memory is freed while the connection is parked.
        match Box::pin(serve_until_idle(downstream, client)).await {
            Http1Exit::Closed(result) => return result,
            Http1Exit::Idle(Some((prefix, stream))) if !prefix.is_empty() => {
                client = (prefix, stream)
            }
            Http1Exit::Idle(Some((_, stream))) => {
                let limit = outside_limits(downstream)
                    .map(|limits| limits.idle_timeout.saturating_sub(PARK_TIMEOUT));
                match read_when_idle(downstream, stream, limit).await {
                    Some(more) => client = more,
                    None => return Ok(()),
                }
            }
            // The stream was already shut down, and a background task drains it.
            Http1Exit::Idle(None) => return Ok(()),
        }
    }
}

/// Why hyper stopped serving an HTTP/1 connection.
enum Http1Exit<S> {
    Closed(hyper::Result<()>),
    /// The connection is idle. Holds the bytes that were read but not parsed, and the stream.
    Idle(Option<(Bytes, S)>),
}

async fn serve_until_idle<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    downstream: &Arc<DownstreamConnection>,
    (prefix, client): (Bytes, S),
) -> Http1Exit<S> {
    let state = Arc::<Http1State>::default();
    let slot = ReturnSlot::default();
    let limits = downstream.proxy.limits.headers;
    let inspector = Some(Http1Inspector::new(&state, limits.bytes as usize));
    let client = RewindStream::new(prefix, client, inspector, Arc::clone(&slot));
    let service_downstream = Arc::clone(downstream);
    let service_state = Arc::clone(&state);
    let service = service_fn(move |request: Request<_>| {
        let request = request.map(Incoming::Left);
        let framing = service_state.pop_result();
        let in_flight = service_state.begin_request();
        let state = Arc::clone(&service_state);
        let downstream = Arc::clone(&service_downstream);
        let responding = request::respond(Arc::clone(&service_downstream), request, framing);
        responding.map(move |mut response| {
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                state.detach();
            } else if downstream.is_closing() {
                let headers = response.headers_mut();
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response.map(|body| TrackedBody {
                body,
                _in_flight: in_flight,
            }))
        })
    });
    let stop = downstream.tracked.stop();
    let outside = outside_limits(downstream);
    let park_after = outside.map_or(PARK_TIMEOUT, |limits| limits.idle_timeout.min(PARK_TIMEOUT));
    let result = {
        let mut builder = http1::Builder::new();
        builder.max_buf_size(limits.bytes as usize);
        if let Some(count) = limits.custom_count() {
            builder.max_headers(count);
        }
        let connection = builder
            .serve_connection(TokioIo::new(client), service)
            .with_upgrades();
        let mut connection = pin!(connection);
        let stopped = pin!(stop.stopped());
        let drained = pin!(idle_deadline(downstream));
        tokio::select! {
            biased;
            _ = rarely_ready(stopped) => Some(Ok(())),
            result = drive_until_idle(connection.as_mut(), &state, park_after) => result,
            limit = head_expiry(&state, outside.map(|limits| limits.header_timeout)) => {
                record_header_timeout(downstream, limit);
                Some(Ok(()))
            }
            () = rarely_ready(drained) => {
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    result = connection => Some(result),
                    _ = stop.stopped() => Some(Ok(())),
                }
            }
        }
    };
    match result {
        Some(result) => Http1Exit::Closed(result),
        None => Http1Exit::Idle(slot.lock().take()),
    }
}

/// Drives the connection to its end, or returns `None` once it has been idle for `park_after`.
async fn drive_until_idle(
    mut connection: Pin<&mut impl Future<Output = hyper::Result<()>>>,
    state: &Http1State,
    park_after: Duration,
) -> Option<hyper::Result<()>> {
    let mut timer = pin!(tokio::time::sleep(park_after));
    // The request count when the timer was armed. Requests do not reset the timer, so a busy connection pays for it
    // once per period, not once per request.
    let mut armed_at: Option<usize> = None;
    poll_fn(|cx| {
        if let Poll::Ready(result) = connection.as_mut().poll(cx) {
            return Poll::Ready(Some(result));
        }
        let idle_count = state.idle_count();
        if armed_at.is_some() && timer.as_mut().poll(cx).is_ready() {
            if idle_count == armed_at {
                return Poll::Ready(None);
            }
            armed_at = None;
        }
        if armed_at.is_none() && idle_count.is_some() {
            armed_at = idle_count;
            timer.as_mut().reset(Instant::now() + park_after);
            // Poll the timer to register the waker.
            let _not_yet = timer.as_mut().poll(cx);
        }
        Poll::Pending
    })
    .await
}

async fn serve_http2(
    downstream: &Arc<DownstreamConnection>,
    prefix: Bytes,
    client: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<(), h2::Error> {
    let client = RewindStream::new(prefix, client, None, ReturnSlot::default());
    // A tunnel batches the writes of its streams itself.
    let client = match downstream.outside() {
        Some(_) => Either::Left(Batched::new(client)),
        None => Either::Right(client),
    };
    let outside =
        outside_limits(downstream).map(|limits| (*limits, Arc::<StreamCounts>::default()));
    let respond = |request: Request<Http2Body>| {
        let mut stream = outside.as_ref().map(|(limits, counts)| {
            if counts.has_excess_resets(limits.max_resets) {
                close_for_resets(downstream, limits.max_resets);
            }
            counts.open()
        });
        let is_connect = request.method() == Method::CONNECT;
        // HTTP/2 framing is unambiguous.
        let responding =
            request::respond(Arc::clone(downstream), request.map(Incoming::Right), Ok(()));
        responding.map(move |response| {
            if let Some(stream) = &mut stream {
                stream.mark_answered();
                if is_connect && response.status().is_success() {
                    stream.mark_upgraded();
                }
            }
            response.map(|body| TrackedBody {
                body,
                _in_flight: stream,
            })
        })
    };
    let (draining, stop) = (&downstream.proxy.draining, downstream.tracked.stop());
    let limits = &downstream.proxy.limits;
    let idle = || async {
        match &outside {
            Some((limits, counts)) => counts.idle_expiry(limits.idle_timeout).await,
            None => std::future::pending().await,
        }
    };
    let closing = async {
        tokio::select! {
            () = draining.requested() => {}
            () = downstream.retired.notified() => {}
            () = downstream.outdated() => {}
            () = idle() => {}
        }
    };
    let mut builder = h2::server::Builder::new();
    builder
        .max_concurrent_streams(limits.streams)
        .max_header_list_size(limits.headers.bytes)
        .initial_connection_window_size(CONNECTION_WINDOW);
    if let Some((limits, _)) = &outside {
        builder
            .initial_connection_window_size(OUTSIDE_CONNECTION_WINDOW)
            .max_pending_accept_reset_streams(limits.max_resets);
    }

    let mut server = tokio::select! {
        server = Server::handshake(builder, client) => server?,
        _ = stop.stopped() => return Ok(()),
        () = idle() => return Ok(()),
    };
    tokio::select! {
        result = server.serve(&respond) => return result,
        _ = stop.stopped() => return Ok(()),
        () = closing => {}
    }
    server.graceful_shutdown();
    tokio::select! {
        result = server.serve(&respond) => result,
        _ = stop.stopped() => Ok(()),
        // The client ignores the GOAWAY.
        () = idle() => Ok(()),
    }
}

fn close_for_resets(downstream: &DownstreamConnection, limit: usize) {
    let stop = downstream.tracked.stop();
    if stop.reason().is_none() {
        let reason: Arc<str> = format!("more than {limit} HTTP/2 streams were reset early").into();
        downstream.record_rejection(&Failure::ClientHttp(Arc::clone(&reason)));
        stop.stop(reason);
    }
}

/// Completes `DRAIN_IDLE_TIMEOUT` after the drain starts. HTTP/1 has no GOAWAY: closing an idle connection can race
/// with a request, which the client would see fail. Until then, each response has `Connection: close`. An outdated detour
/// might fail that request anyway.
async fn idle_deadline(downstream: &DownstreamConnection) {
    let proxy = &downstream.proxy;
    tokio::select! {
        () = proxy.draining.requested() => {}
        () = downstream.outdated() => return,
    }
    tokio::time::sleep(proxy.drain_idle_timeout).await;
}

#[cfg(test)]
mod tests;
