// SPDX-License-Identifier: Apache-2.0
//! Double HBONE: a tunnel inside a stream, for a destination that is reachable only through a gateway.
//!
//! ```text
//!  source ═════ tunnel, shared ═════► gateway ───── opaque bytes ───────► destination
//!     └──── TLS and HTTP/2 end to end with the destination, for one connection ───┘
//! ```
//!
//! The gateway sees a connection's destination and byte counts, but not its content. The inner tunnel is never shared:
//! it closes with its connection, and so does its stream in the outer tunnel.

use std::sync::Arc;

use identity::tls;
use spiffe::SpiffeId;
use tokio::time::timeout;

use crate::bridge::InnerTransport;
use crate::client::{Dial, RequestError, TunnelInfo, connect};
use crate::config::Config;
use crate::engine::driver::CloseMode;
use crate::error::{InnerTunnelError, OpenError, TunnelError};
use crate::pool::Pool;
use crate::stream::Stream;
use crate::tunnel::{Checkout, PoolKey};
use crate::wire::ConnectRequest;

/// A destination behind a gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayTarget {
    /// The outer CONNECT, which names the destination by a name that both networks know.
    pub outer_request: ConnectRequest,
    /// The destination's allowed identities. If empty, the tunnel never opens.
    pub expected: Arc<[SpiffeId]>,
    /// The inner CONNECT.
    pub inner_request: ConnectRequest,
}

impl Pool {
    /// Opens a stream to a destination behind the gateway that `key` identifies, using a dedicated inner tunnel inside
    /// a pooled outer one. The inner tunnel runs on the current runtime and closes with the stream. The returned
    /// information describes the destination, not the gateway.
    ///
    /// # Errors
    /// As [`Pool::open`] for the gateway; [`OpenError::InnerTunnel`] for the inner tunnel.
    pub async fn open_via_gateway(
        &self,
        key: &PoolKey,
        dial: &dyn Dial,
        target: GatewayTarget,
    ) -> Result<(Stream, TunnelInfo), OpenError> {
        let (outer, _) = self.open(key, dial, target.outer_request).await?;
        let (gateway, request, expected) = (key.address, target.inner_request, target.expected);
        let inner_error = |source| OpenError::InnerTunnel { gateway, source };
        let authority: Arc<str> = request.authority.to_string().into();
        let http = request.to_http().map_err(|error| OpenError::Request {
            authority: Arc::clone(&authority),
            reason: error.to_string().into(),
        })?;
        let config = Config {
            pool_max_streams: 1,
            ..self.config().clone()
        };
        let certificate =
            connect::fetch_certificate(&key.source, self.certificates(), &config).await?;
        let identity_error = |reason: String| InnerTunnelError::PeerIdentity {
            expected: Arc::clone(&expected),
            reason: reason.into(),
        };
        let tls = tls::client_config(&certificate, &expected).map_err(|error| match error {
            tls::TlsError::NoExpectedIdentity => inner_error(identity_error(error.to_string())),
            _ => OpenError::Certificate {
                identity: key.source.clone(),
                reason: error.to_string().into(),
            },
        })?;
        let outer = InnerTransport::new(outer, self.registry().clone());
        let handshake =
            connect::handshake(outer, tls, &certificate, CloseMode::WaitForPeer, &config);
        let opened = timeout(config.handshake_timeout, handshake)
            .await
            .map_err(|_| inner_error(InnerTunnelError::HandshakeTimeout(config.handshake_timeout)))?
            .map_err(|error| {
                inner_error(match tls::identity_error(&error) {
                    Some(rejection) => identity_error(rejection.to_string()),
                    None => InnerTunnelError::Handshake(Arc::new(error)),
                })
            })?;
        let checkout = opened.tunnel.checkout();
        // Retire at once, so that the tunnel closes with its only stream.
        opened.tunnel.retire();
        self.spawn_driver(key.clone(), opened);
        let Checkout::Ready(lease) = checkout else {
            return Err(inner_error(InnerTunnelError::Tunnel(TunnelError::closed())));
        };
        lease.request(http, &config).await.map_err(|error| {
            inner_error(match error {
                RequestError::Tunnel(error) => InnerTunnelError::Tunnel(error),
                RequestError::TimedOut => InnerTunnelError::ResponseTimeout {
                    authority,
                    after: config.response_timeout,
                },
                RequestError::Rejected(status) => InnerTunnelError::Rejected {
                    authority,
                    status: status.as_u16(),
                },
            })
        })
    }
}
