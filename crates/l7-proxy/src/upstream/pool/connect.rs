// SPDX-License-Identifier: Apache-2.0
//! Opens a pooled connection: performs the HTTP handshake and spawns the task that drives the connection.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;

use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use l7_rules::detect::HttpVersion;
use l7_rules::traffic::ConnectionSettings;
use tracing::debug;

use super::entry::{ConnectionMeta, MAX_STREAMS, PoolEntry, PooledConnection, Sender};
use super::lease::Lease;
use super::{ConnectionKey, HttpPool};
use crate::endpoints::{BreakerPermit, DestinationState};
use crate::failure::Failure;
use crate::http2::STREAM_WINDOW;
use crate::http2::client::Client;
use crate::upstream::Connected;

/// Large enough for every stream's window, so that unread responses do not stall the others.
const CONNECTION_WINDOW: u32 = STREAM_WINDOW * MAX_STREAMS as u32;

/// A permit to open a connection to an endpoint for one request. If dropped unused, it passes to the next waiter.
pub(crate) struct ConnectPermit {
    pool: HttpPool,
    key: Arc<ConnectionKey>,
    used: bool,
}

impl ConnectPermit {
    pub(super) fn new(pool: HttpPool, key: Arc<ConnectionKey>) -> Self {
        Self {
            pool,
            key,
            used: false,
        }
    }

    /// Awaits the transport and performs the HTTP handshake. The connection holds the circuit breaker permit until it
    /// closes.
    ///
    /// # Errors
    /// The connect or the handshake failed. If the endpoint has no other connection, all waiters get the same error.
    pub(crate) async fn connect(
        mut self,
        connecting: impl Future<Output = Result<Connected, Failure>>,
        accounting: (Arc<DestinationState>, ConnectionSettings, BreakerPermit),
    ) -> Result<Lease, Failure> {
        let result = match connecting.await {
            Ok(stream) => self.handshake(stream, accounting).await,
            Err(failure) => Err(failure),
        };
        self.used = true;
        match result {
            Ok(connection) => {
                self.pool
                    .update(&self.key, |entry| entry.connected(&connection));
                let (pool, key) = (self.pool.clone(), Arc::clone(&self.key));
                Ok(Lease::new(pool, key, connection, false))
            }
            Err(failure) => {
                self.pool.connect_failed(&self.key, &failure);
                Err(failure)
            }
        }
    }

    async fn handshake(
        &self,
        connected: Connected,
        (dest_state, settings, permit): (Arc<DestinationState>, ConnectionSettings, BreakerPermit),
    ) -> Result<PooledConnection, Failure> {
        let meta = ConnectionMeta {
            dest_state,
            settings,
            // The request that the connection is opened for.
            requests: 1,
            socket: connected.socket(),
            behind_gateway: connected.behind_gateway,
        };
        let address = self.key.address;
        let to_failure = |error: &dyn Display| Failure::Http {
            to: address,
            error: error.to_string().into(),
        };
        let headers = self.pool.0.lock().headers;
        let sender = match self.key.version {
            HttpVersion::Http1 => {
                let mut builder = http1::Builder::new();
                builder.max_buf_size(headers.bytes as usize);
                // RFC 9112 §5.2: a proxy may replace the line folding with spaces.
                builder.allow_obsolete_multiline_headers_in_responses(true);
                if let Some(count) = headers.custom_count() {
                    builder.max_headers(count);
                }
                let handshake = builder.handshake(TokioIo::new(connected.stream)).await;
                let (sender, connection) = handshake.map_err(|error| to_failure(&error))?;
                let connection = connection.with_upgrades();
                tokio::spawn(drive(connection, address, permit));
                Sender::Http1(Some(sender))
            }
            HttpVersion::Http2 => {
                let mut limits = h2::client::Builder::new();
                limits
                    .initial_max_send_streams(MAX_STREAMS)
                    .initial_connection_window_size(CONNECTION_WINDOW)
                    .max_header_list_size(headers.bytes);
                let handshake = Client::handshake(limits, connected.stream).await;
                let (sender, connection) = handshake.map_err(|error| to_failure(&error))?;
                tokio::spawn(drive(connection, address, permit));
                let id = self.pool.next_id();
                Sender::Http2 { id, sender }
            }
        };
        Ok(PooledConnection { sender, meta })
    }
}

impl Drop for ConnectPermit {
    fn drop(&mut self) {
        if !self.used {
            self.pool.update(&self.key, PoolEntry::cancel_connect);
        }
    }
}

/// Drives a connection until it closes.
async fn drive(
    connection: impl Future<Output = Result<(), impl Display>>,
    to: SocketAddr,
    _permit: BreakerPermit,
) {
    if let Err(error) = connection.await {
        debug!(%to, %error, "connection to an endpoint ended");
    }
}
