// SPDX-License-Identifier: Apache-2.0
//! A lease on a pooled connection for one request.

use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{self, Either};
use http::header::{CONTENT_LENGTH, HeaderValue, TRANSFER_ENCODING};
use http::{Method, Request, Response, StatusCode};
use hyper::body::Body as _;
use proxy_core::telemetry::WorkloadLabels;

use super::entry::{PoolEntry, PooledConnection, Sender, Usage};
use super::{ConnectionKey, HttpPool};
use crate::body::{AnyBody, Error, Incoming};
use crate::http2;

/// A connection leased for one request. Dropping it before the response is read closes an HTTP/1 connection. Dropping
/// it before anything is sent returns the connection to the pool.
pub(crate) struct Lease {
    pool: HttpPool,
    key: Arc<ConnectionKey>,
    connection: PooledConnection,
    /// Whether the connection came from the pool, in which case the server may have just closed it.
    pub reused: bool,
    usage: Usage,
    /// Whether it is an upgraded HTTP/1 connection.
    upgraded: bool,
}

/// A request that failed before the response headers arrived.
pub(crate) struct SendError {
    pub error: Error,
    /// The request's body, if none of the request was sent.
    pub unsent: Option<AnyBody>,
}

impl SendError {
    fn new(error: impl Into<Error>, unsent: Option<Request<AnyBody>>) -> Box<Self> {
        Box::new(Self {
            error: error.into(),
            unsent: unsent.map(Request::into_body),
        })
    }

    /// False if the endpoint is known not to have processed the request.
    pub(crate) fn may_be_processed(&self) -> bool {
        let is_cancelled = self
            .error
            .downcast_ref()
            .is_some_and(hyper::Error::is_canceled);
        let is_refused =
            http2::find_error(&*self.error).is_some_and(|error| match error.reason() {
                Some(h2::Reason::REFUSED_STREAM) => true,
                // After a graceful GOAWAY, only the streams that the endpoint has not processed fail with this error.
                Some(h2::Reason::NO_ERROR) => error.is_go_away() && error.is_remote(),
                _ => false,
            });
        self.unsent.is_none() && !is_cancelled && !is_refused
    }
}

impl Lease {
    pub(super) fn new(
        pool: HttpPool,
        key: Arc<ConnectionKey>,
        connection: PooledConnection,
        reused: bool,
    ) -> Self {
        Self {
            pool,
            key,
            connection,
            reused,
            usage: Usage::Unused,
            upgraded: false,
        }
    }

    /// The peer that answered behind a network gateway.
    pub(crate) fn behind_gateway(&self) -> Option<&WorkloadLabels> {
        self.connection.meta.behind_gateway.as_deref()
    }

    pub(crate) fn socket(&self) -> Option<&Arc<l7_rules::attributes::UpstreamSocket>> {
        self.connection.meta.socket.as_ref()
    }

    /// Sends a request and waits for the response headers.
    ///
    /// # Errors
    /// The error includes the request if none of it was sent.
    pub(crate) fn send(
        &mut self,
        mut request: Request<AnyBody>,
    ) -> impl Future<Output = Result<Response<Incoming>, Box<SendError>>> + use<> {
        self.usage = Usage::Started;
        // Not an async function, which would keep space for two more copies of the request.
        let sending = match &mut self.connection.sender {
            Sender::Http1(Some(sender)) => {
                frame_request(&mut request);
                Either::Left(sender.try_send_request(request).map(|sent| match sent {
                    Ok(response) => Ok(response.map(Incoming::Left)),
                    Err(mut error) => {
                        let unsent = error.take_message();
                        Err(SendError::new(error.into_error(), unsent))
                    }
                }))
            }
            Sender::Http2 { sender, .. } => Either::Right(match sender.close_reason() {
                Some(error) => {
                    let error = SendError::new(error, Some(request));
                    Either::Left(future::lazy(|_| Err(error)))
                }
                None => Either::Right(sender.send(request).map(|sent| match sent {
                    Ok(response) => Ok(response.map(Incoming::Right)),
                    Err(error) => Err(SendError::new(error, None)),
                })),
            }),
            Sender::Http1(None) => unreachable!("a lease holds its sender until it is dropped"),
        };
        sending.map(|sent| {
            let mut response = sent?;
            normalize_length(&mut response);
            Ok(response)
        })
    }

    /// Marks an HTTP/1 connection as upgraded, so that it never returns to the pool.
    pub(crate) fn upgrade(&mut self) {
        if matches!(self.connection.sender, Sender::Http1(_)) && !self.upgraded {
            self.upgraded = true;
            self.pool.update(&self.key, PoolEntry::upgrade);
        }
    }

    /// Call after the response was read. Returns the connection to the pool once its task is ready for the next
    /// request.
    pub(crate) fn release(mut self) {
        self.usage = Usage::Completed;
        if !self.is_between_requests() {
            tokio::spawn(async move {
                if let Sender::Http1(Some(sender)) = &mut self.connection.sender {
                    // If the connection has closed, `Drop` detects that.
                    let _closed = sender.ready().await;
                }
            });
        }
    }

    /// Whether the connection is ready for the next request, or closed.
    fn is_between_requests(&self) -> bool {
        match &self.connection.sender {
            Sender::Http1(Some(sender)) => sender.is_ready() || sender.is_closed(),
            _ => true,
        }
    }
}

/// Declares a body of unknown length as chunked. Otherwise hyper drops it from a GET or HEAD request. An empty body gets its
/// length if the method expects one (RFC 9110 §8.6), because strict servers respond with 411 otherwise.
fn frame_request(request: &mut Request<AnyBody>) {
    let body = request.body();
    let expects_body = matches!(
        *request.method(),
        Method::POST | Method::PUT | Method::PATCH
    );
    let (name, value) = if body.is_end_stream() && expects_body {
        (CONTENT_LENGTH, HeaderValue::from_static("0"))
    } else if !body.is_end_stream() && body.size_hint().exact().is_none() {
        (TRANSFER_ENCODING, HeaderValue::from_static("chunked"))
    } else {
        return;
    };
    if !request.headers().contains_key(CONTENT_LENGTH) {
        request.headers_mut().insert(name, value);
    }
}

/// `Transfer-Encoding` overrides `Content-Length`, which a proxy must then remove (RFC 9112 §6.3). A repeated length becomes
/// one (RFC 9110 §8.6), because HTTP/2 clients refuse several. hyper has checked that they are equal. They also refuse a length
/// in a 204, which has no body.
fn normalize_length(response: &mut Response<Incoming>) {
    let has_no_content = response.status() == StatusCode::NO_CONTENT;
    let headers = response.headers_mut();
    if has_no_content || headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
        return;
    }

    let values = headers.get_all(CONTENT_LENGTH).into_iter();
    let mut lengths = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    if let (Some(first), Some(_)) = (lengths.next(), lengths.next())
        && let Ok(length) = HeaderValue::from_bytes(first.trim_ascii())
    {
        headers.insert(CONTENT_LENGTH, length);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let PooledConnection { sender, meta } = &mut self.connection;
        match sender {
            Sender::Http1(_) if self.upgraded => {
                self.pool.update(&self.key, PoolEntry::release_upgraded);
            }
            Sender::Http1(sender) => {
                let is_kept = match self.usage {
                    Usage::Unused => true,
                    Usage::Started => false,
                    Usage::Completed => meta.is_reusable(),
                };
                let sender = sender.take();
                let sender = sender.filter(|sender| is_kept && !sender.is_closed());
                let kept = sender.and_then(|sender| {
                    let token = self.pool.idle_token()?;
                    let mut meta = meta.clone();
                    if self.usage == Usage::Completed {
                        meta.requests = meta.requests.saturating_add(1);
                    }
                    Some((sender, meta, token))
                });
                let is_kept = kept.is_some();
                self.pool
                    .update(&self.key, |entry| entry.release_http1(self.usage, kept));
                // A connection that closes wakes a waiter when its permit is dropped.
                if is_kept {
                    meta.dest_state.notify_available(self.key.address);
                }
            }
            Sender::Http2 { id, .. } => {
                self.pool
                    .update(&self.key, |entry| entry.release_http2(self.usage, *id));
                meta.dest_state.notify_available(self.key.address);
            }
        }
    }
}
