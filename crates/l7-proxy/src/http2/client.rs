// SPDX-License-Identifier: Apache-2.0
//! The client side of an HTTP/2 connection.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use futures_util::FutureExt as _;
use h2::client::{Builder, SendRequest};
use http::{Method, Request, Response, StatusCode};
use hyper::body::Body as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

use super::paced::Turn;
use super::send::DataSender;
use super::tunnel::PendingTunnel;
use super::{
    SEND_BUFFER_BYTES, STREAM_WINDOW, UNLIMITED_FRAME_BUDGET, content_length, declare_length,
    remove_connection_headers,
};
use crate::body::{AnyBody, Http2Body};

/// Opens streams on a connection. That closes when its clients are dropped and its streams have ended.
#[derive(Clone)]
pub(crate) struct Client(SendRequest<Bytes>);

impl Client {
    /// `limits` has the connection's window and the limits on its streams. Also returns the future that drives the connection.
    pub(crate) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        mut limits: Builder,
        server: S,
    ) -> Result<(Self, impl Future<Output = Result<(), h2::Error>>), h2::Error> {
        limits
            .enable_push(false)
            .initial_window_size(STREAM_WINDOW)
            .data_frame_budget(UNLIMITED_FRAME_BUDGET)
            .max_send_buffer_size(SEND_BUFFER_BYTES);
        let turn = Turn::default();
        let (sender, mut connection) = limits.handshake(turn.pace(server)).await?;
        let connection = poll_fn(move |cx| {
            turn.start();
            Pin::new(&mut connection).poll(cx)
        });
        Ok((Self(sender), connection))
    }

    /// Why the connection takes no more requests: it has failed, or the server has sent GOAWAY.
    pub(crate) fn close_reason(&mut self) -> Option<h2::Error> {
        match self.0.poll_ready(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(result) => result.err(),
            Poll::Pending => None,
        }
    }

    /// Starts a request. Dropping the future cancels it. After the response's headers, its body is sent independently.
    pub(crate) fn send(
        &self,
        request: Request<AnyBody>,
    ) -> impl Future<Output = Result<Response<Http2Body>, h2::Error>> + use<> {
        let (mut head, body) = request.into_parts();
        let is_connect = head.method == Method::CONNECT;
        let is_head = head.method == Method::HEAD;
        let expects_body = matches!(head.method, Method::POST | Method::PUT | Method::PATCH);
        remove_connection_headers(&mut head.headers);
        if let Some(length) = body
            .size_hint()
            .exact()
            .filter(|length| *length > 0 || expects_body)
        {
            declare_length(&mut head.headers, length);
        }

        // A handle can have only one request that waits for the server's limit on streams.
        let is_complete = !is_connect && body.is_end_stream();
        let started = self
            .0
            .clone()
            .send_request(Request::from_parts(head, ()), is_complete);
        let started = started.map(|(response, stream)| {
            let sender = DataSender::new(stream);
            if is_connect {
                return (response, Upload::Tunnel(sender));
            }
            let upload = if is_complete {
                Upload::Complete
            } else {
                Upload::start(sender, body)
            };
            (response, upload)
        });

        async move {
            let (response, upload) = started?;
            let (mut head, stream) = response.await?.into_parts();
            match upload {
                Upload::Tunnel(sender) if head.status == StatusCode::OK => {
                    PendingTunnel::new(stream, &mut head.extensions).accept(sender);
                    return Ok(Response::from_parts(head, Http2Body::default()));
                }
                Upload::Running(task) => drop(task.detach()),
                Upload::Tunnel(_) | Upload::Complete => {}
            }
            let length = if is_head {
                Some(0)
            } else {
                content_length(&head.headers)
            };
            Ok(Response::from_parts(head, Http2Body::new(stream, length)))
        }
    }
}

/// The sending half of a request's stream. Its errors also fail the response.
enum Upload {
    Complete,
    Running(AbortOnDropHandle<Result<(), h2::Error>>),
    Tunnel(DataSender),
}

impl Upload {
    /// A body that has arrived whole needs no task.
    fn start(sender: DataSender, body: AnyBody) -> Self {
        let mut sending = Box::pin(sender.send_body(body));
        match (&mut sending).now_or_never() {
            Some(_) => Self::Complete,
            None => Self::Running(AbortOnDropHandle::new(tokio::spawn(sending))),
        }
    }
}
