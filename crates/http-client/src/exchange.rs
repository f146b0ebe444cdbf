// SPDX-License-Identifier: Apache-2.0
//! One request on one connection, and the body of its response.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;

use crate::error::{Error, StepError, timed};

/// A TCP connection, or TLS or a tunnel on top of one.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Sends the request and returns the head of the response. `tasks` drives the connection, and closes it when dropped.
pub(crate) async fn exchange(
    stream: Box<dyn Stream>,
    request: Request<Bytes>,
    tasks: &mut JoinSet<()>,
) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The connection passes its errors to the response.
    tasks.spawn(async move { _ = connection.with_upgrades().await });

    sender.send_request(request.map(Full::new)).await
}

/// The unread body of a response. Dropping it closes the connection.
#[derive(Debug)]
pub struct Body {
    pub(crate) incoming: Incoming,
    pub(crate) host: String,
    pub(crate) timeout: Duration,
    pub(crate) _connection: JoinSet<()>,
}

impl Body {
    /// Waits for each further part without a timeout, for a response that does not end.
    pub fn disable_timeout(&mut self) {
        self.timeout = Duration::MAX;
    }

    /// The next part, which may be empty. `None` at the end.
    ///
    /// # Errors
    /// If the connection fails or stays silent, or the body is truncated.
    pub async fn next_part(&mut self) -> Result<Option<Bytes>, Error> {
        let next = async { self.incoming.frame().await.transpose() };
        let frame = timed(self.timeout, next).await;
        let frame = frame.map_err(|error: StepError| Error::Transfer {
            host: self.host.clone(),
            reason: error.to_string(),
        })?;

        Ok(frame.map(|frame| frame.into_data().unwrap_or_default()))
    }

    /// Reads the whole body.
    ///
    /// # Errors
    /// As [`Self::next_part`], or as soon as the body is known to exceed `limit` bytes.
    pub async fn collect(mut self, limit: usize) -> Result<Bytes, Error> {
        let mut body = Vec::new();
        loop {
            let announced = self.incoming.size_hint().lower();
            if announced.saturating_add(body.len() as u64) > limit as u64 {
                return Err(Error::TooLarge(limit));
            }

            match self.next_part().await? {
                Some(part) => body.extend_from_slice(&part),
                None => return Ok(body.into_boxed_slice().into()),
            }
        }
    }
}
