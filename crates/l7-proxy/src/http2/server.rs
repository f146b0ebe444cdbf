// SPDX-License-Identifier: Apache-2.0
//! The server side of an HTTP/2 connection. Each request has a task.

use std::future::poll_fn;
use std::task::{Poll, ready};
use std::time::SystemTime;

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use h2::server::{Builder, Connection, SendResponse};
use http::header::{self, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use hyper::body::Body;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;
use tracing::debug;

use super::paced::{Paced, Turn};
use super::send::DataSender;
use super::tunnel::PendingTunnel;
use super::{
    SEND_BUFFER_BYTES, STREAM_WINDOW, UNLIMITED_FRAME_BUDGET, content_length, declare_length,
    remove_connection_headers,
};
use crate::body::{Error, Http2Body};

pub(crate) struct Server<S> {
    connection: Connection<Paced<S>, Bytes>,
    turn: Turn,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Server<S> {
    /// `limits` has the connection's window and the limits on its streams.
    pub(crate) async fn handshake(mut limits: Builder, client: S) -> Result<Self, h2::Error> {
        limits
            .enable_connect_protocol()
            .initial_window_size(STREAM_WINDOW)
            .data_frame_budget(UNLIMITED_FRAME_BUDGET)
            .max_send_buffer_size(SEND_BUFFER_BYTES);
        let turn = Turn::default();
        let connection = limits.handshake(turn.pace(client)).await?;
        Ok(Self { connection, turn })
    }

    /// Serves requests until the connection closes. Cancel safe.
    pub(crate) async fn serve<R, B>(
        &mut self,
        respond: &impl Fn(Request<Http2Body>) -> R,
    ) -> Result<(), h2::Error>
    where
        R: Future<Output = Response<B>> + Send + 'static,
        B: Body<Data = Bytes, Error = Error> + Unpin + Send + 'static,
    {
        poll_fn(|cx| {
            self.turn.start();
            while let Some((request, reply)) =
                ready!(self.connection.poll_accept(cx)).transpose()?
            {
                let (mut head, stream) = request.into_parts();
                let (mut body, tunnel) = if head.method == Method::CONNECT {
                    (
                        Http2Body::default(),
                        Some(PendingTunnel::new(stream, &mut head.extensions)),
                    )
                } else {
                    (Http2Body::new(stream, content_length(&head.headers)), None)
                };
                let continues = head.headers.contains_key(header::EXPECT);
                let first_read = continues.then(|| body.first_read());
                let responding = respond(Request::from_parts(head, body));
                tokio::spawn(
                    serve_stream(responding, reply, tunnel, first_read)
                        .inspect_err(|error| debug!(%error, "HTTP/2 stream ended")),
                );
            }
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Sends GOAWAY. [`Self::serve`] then ends with the last open stream.
    pub(crate) fn graceful_shutdown(&mut self) {
        self.connection.graceful_shutdown();
    }
}

/// Waits until the client resets its stream. Meanwhile it sends `100 Continue` at `first_read`, as hyper does for HTTP/1.
async fn reset_by_client(
    reply: &mut SendResponse<Bytes>,
    first_read: Option<oneshot::Receiver<()>>,
) -> Result<h2::Reason, h2::Error> {
    if let Some(first_read) = first_read {
        tokio::select! {
            reason = poll_fn(|cx| reply.poll_reset(cx)) => return reason,
            Ok(()) = first_read => {}
        }
        let mut interim = Response::new(());
        *interim.status_mut() = StatusCode::CONTINUE;
        reply.send_informational(interim)?;
    }
    poll_fn(|cx| reply.poll_reset(cx)).await
}

async fn serve_stream<B>(
    responding: impl Future<Output = Response<B>>,
    mut reply: SendResponse<Bytes>,
    tunnel: Option<PendingTunnel>,
    first_read: Option<oneshot::Receiver<()>>,
) -> Result<(), h2::Error>
where
    B: Body<Data = Bytes, Error = Error> + Unpin,
{
    let (mut head, body) = tokio::select! {
        biased;
        response = responding => response.into_parts(),
        reason = reset_by_client(&mut reply, first_read) => return Err(reason?.into()),
    };
    remove_connection_headers(&mut head.headers);
    // RFC 9110 §6.6.1
    if !head.headers.contains_key(header::DATE)
        && let Ok(date) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()))
    {
        // Skipped if the header map is full.
        let _ = head.headers.try_insert(header::DATE, date);
    }

    if let Some(tunnel) = tunnel.filter(|_| head.status.is_success()) {
        head.headers.remove(header::CONTENT_LENGTH);
        let stream = reply.send_response(Response::from_parts(head, ()), false)?;
        tunnel.accept(DataSender::new(stream));
        return Ok(());
    }
    if body.is_end_stream() {
        return reply
            .send_response(Response::from_parts(head, ()), true)
            .map(drop);
    }
    if let Some(length) = body.size_hint().exact() {
        declare_length(&mut head.headers, length);
    }
    let stream = reply.send_response(Response::from_parts(head, ()), false)?;
    DataSender::new(stream).send_body(body).await
}
