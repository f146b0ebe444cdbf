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

use std::net::SocketAddr;
use std::sync::Arc;

use identity::{CertificateSource, tls};
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;

use crate::client::connect::{self, NewTunnel};
use crate::client::{Dial, RequestError, TunnelInfo};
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
    /// a pooled outer one. The returned information describes the destination, not the gateway.
    ///
    /// # Errors
    /// As [`Pool::open`] for the gateway; [`OpenError::InnerTunnel`] for the inner tunnel.
    pub async fn open_via_gateway(
        &self,
        key: &PoolKey,
        dial: &dyn Dial,
        target: GatewayTarget,
    ) -> Result<(Stream, TunnelInfo), OpenError> {
        let GatewayTarget {
            outer_request,
            expected,
            inner_request,
        } = target;
        let (outer, _gateway) = self.open(key, dial, outer_request).await?;
        let peers = InnerTunnelPeers {
            source: &key.source,
            destination: expected,
            gateway: key.address,
        };
        open_inner_tunnel(
            outer,
            peers,
            inner_request,
            self.certificates(),
            self.config(),
        )
        .await
    }
}

/// The two ends of an inner tunnel, and the gateway between them.
#[derive(Debug, Clone)]
pub struct InnerTunnelPeers<'a> {
    /// The identity on whose behalf the tunnel is opened.
    pub source: &'a SpiffeId,
    /// The destination's allowed identities.
    pub destination: Arc<[SpiffeId]>,
    /// The gateway's address, for error messages.
    pub gateway: SocketAddr,
}

/// Opens a single-stream tunnel inside `outer`. The tunnel runs on the current runtime and closes with the stream.
///
/// # Errors
/// [`OpenError::InnerTunnel`], or a failure to fetch the source's certificate. `outer` is dropped.
pub async fn open_inner_tunnel<C>(
    outer: C,
    peers: InnerTunnelPeers<'_>,
    request: ConnectRequest,
    certificates: &dyn CertificateSource,
    config: &Config,
) -> Result<(Stream, TunnelInfo), OpenError>
where
    C: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let gateway = peers.gateway;
    let inner_error = |source| OpenError::InnerTunnel { gateway, source };
    let authority: Arc<str> = request.authority.to_string().into();
    let http = request.to_http().map_err(|error| OpenError::Request {
        authority: Arc::clone(&authority),
        reason: error.to_string().into(),
    })?;
    let config = Config {
        pool_max_streams: 1,
        ..config.clone()
    };
    let certificate = connect::fetch_certificate(peers.source, certificates, &config).await?;
    let identity_error = |reason: String| InnerTunnelError::PeerIdentity {
        expected: Arc::clone(&peers.destination),
        reason: reason.into(),
    };
    let tls =
        tls::client_config(&certificate, &peers.destination).map_err(|error| match error {
            tls::TlsError::NoExpectedIdentity => inner_error(identity_error(error.to_string())),
            _ => OpenError::Certificate {
                identity: peers.source.clone(),
                reason: error.to_string().into(),
            },
        })?;
    let handshake = connect::handshake(outer, tls, &certificate, CloseMode::WaitForPeer, &config);
    let NewTunnel { tunnel, driver } = timeout(config.handshake_timeout, handshake)
        .await
        .map_err(|_| inner_error(InnerTunnelError::HandshakeTimeout(config.handshake_timeout)))?
        .map_err(|error| {
            inner_error(match tls::identity_error(&error) {
                Some(rejection) => identity_error(rejection.to_string()),
                None => InnerTunnelError::Handshake(Arc::new(error)),
            })
        })?;
    let checkout = tunnel.checkout();
    // Retire at once, so that the tunnel closes with its only stream.
    tunnel.retire();
    tokio::spawn(async move {
        if let Err(error) = driver.await {
            tracing::debug!(%gateway, %error, "inner tunnel ended");
        }
    });
    let Checkout::Ready(lease) = checkout else {
        return Err(inner_error(InnerTunnelError::Tunnel(TunnelError::closed())));
    };
    lease.request(http, &config).await.map_err(|error| {
        inner_error(InnerTunnelError::from_request_error(
            error, authority, &config,
        ))
    })
}

impl InnerTunnelError {
    fn from_request_error(error: RequestError, authority: Arc<str>, config: &Config) -> Self {
        match error {
            RequestError::Tunnel(error) => Self::Tunnel(error),
            RequestError::TimedOut => Self::ResponseTimeout {
                authority,
                after: config.response_timeout,
            },
            RequestError::Rejected(status) => Self::Rejected {
                authority,
                status: status.as_u16(),
            },
        }
    }
}
