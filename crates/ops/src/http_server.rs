// SPDX-License-Identifier: Apache-2.0
//! The HTTP/1.1 server of admin ports, agent sockets and webhooks, on the accept loop of [`crate::serve`].
//!
//! It bounds connections, and the size and read time of a request's head. The handler must bound the body. Not intended
//! for application traffic.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use http::{Request, Response};
use hyper::body::Body;
pub use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tracing::debug;

use crate::serve::{Listener, serve};
use crate::shutdown::DrainSignal;

/// The settings of one server.
#[derive(Debug, Clone, Copy)]
pub struct HttpServer {
    /// Identifies the server in logs and metrics.
    pub name: &'static str,
    /// Further connections wait in the kernel's backlog.
    pub max_connections: usize,
    /// At least 8 KiB.
    pub max_head_bytes: usize,
    /// Also closes idle connections.
    pub head_timeout: Duration,
    /// What happens to a request in progress when its client closes the connection.
    pub on_disconnect: OnDisconnect,
}

/// See [`HttpServer::on_disconnect`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnDisconnect {
    /// The handler is dropped.
    Cancel,
    /// The handler runs to its end, and a client that closed only its sending side gets the response.
    Finish,
}

impl HttpServer {
    /// hyper's own limit, for a server that needs no lower one.
    pub const DEFAULT_MAX_HEAD_BYTES: usize = 408 << 10;

    /// Serves `listener` until a drain is requested, then waits for the requests in progress.
    ///
    /// # Errors
    /// Only if the listener itself fails.
    pub async fn serve<H, F, B>(
        self,
        listener: impl Listener,
        drain: DrainSignal,
        handler: H,
    ) -> io::Result<()>
    where
        H: Fn(Request<Incoming>) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Response<B>> + Send + 'static,
        B: Body<Data: Send, Error: std::error::Error + Send + Sync> + Send + 'static,
    {
        let draining = drain.clone();
        let on_accept =
            move |stream, _| self.serve_connection(stream, draining.clone(), handler.clone());
        serve(listener, self.name, self.max_connections, drain, on_accept).await
    }

    /// Serves one connection, for a caller that adds TLS or keeps state per connection.
    pub async fn serve_connection<F, B>(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        drain: DrainSignal,
        handler: impl Fn(Request<Incoming>) -> F,
    ) where
        F: Future<Output = Response<B>>,
        B: Body<Error: std::error::Error + Send + Sync> + 'static,
    {
        let first_request = Notify::new();
        let service = service_fn(|request| {
            first_request.notify_one();
            let response = handler(request);
            async move { Ok::<_, Infallible>(response.await) }
        });
        let connection = hyper::server::conn::http1::Builder::new()
            .timer(TokioTimer::new())
            .half_close(self.on_disconnect == OnDisconnect::Finish)
            .header_read_timeout(self.head_timeout)
            .max_buf_size(self.max_head_bytes)
            .serve_connection(TokioIo::new(stream), service);
        tokio::pin!(connection);

        // hyper closes a connection that it has read nothing from, which would fail a probe accepted just before the
        // drain. `head_timeout` bounds the wait.
        let closing = async {
            first_request.notified().await;
            drain.requested().await;
        };
        let result = tokio::select! {
            result = &mut connection => result,
            () = closing => {
                connection.as_mut().graceful_shutdown();
                connection.await
            }
        };

        if let Err(error) = result {
            debug!(server = self.name, %error, "HTTP connection ended");
        }
    }
}
