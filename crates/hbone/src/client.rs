// SPDX-License-Identifier: Apache-2.0
//! Client side of a tunnel: connects, and sends CONNECT requests.

pub(crate) mod connect;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use crate::config::Config;
use crate::engine::stream::NativeStream;
use crate::error::TunnelError;
use crate::h2_stream::{H2Stream, RecvHalf, SendHalf};
use crate::role::Role;
use crate::stream::{EngineStream, Stream};
use crate::tunnel::{StreamLease, StreamOpener, Tunnel};
use crate::wire::{self, Baggage};

pub use identity::BoxFuture;

/// Opens the TCP connection to a peer, with the right network namespace, socket mark and source address.
pub trait Dial: Send + Sync {
    /// Connects when polled. The future may outlive the caller, which also applies the timeout.
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>>;
}

/// Information about the tunnel that a stream belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelInfo {
    /// The peer's authenticated identity.
    pub peer: SpiffeId,
    /// Whether the stream reused a pooled tunnel.
    pub reused: bool,
    /// The destination's baggage, from the CONNECT response.
    pub baggage: Option<Baggage>,
}

/// rustls plaintext buffer limit, sized for one bulk read from an application.
pub(crate) const TLS_BUFFER_LIMIT: usize = 256 * 1024 + 1024;

/// Why a CONNECT request failed.
pub(crate) enum RequestError {
    Tunnel(TunnelError),
    TimedOut,
    Rejected(StatusCode),
}

/// Drop guard that retires the tunnel if the caller cancels a CONNECT and nothing was received since it was sent.
struct PendingConnect<'t> {
    tunnel: &'t Tunnel,
    read_count: u64,
    sent_at: Instant,
}

impl<'t> PendingConnect<'t> {
    /// A shorter silence only means that the caller's client disconnected, not that the tunnel is dead.
    const MIN_SILENCE: Duration = Duration::from_millis(100);

    fn new(tunnel: &'t Tunnel) -> Self {
        Self {
            tunnel,
            read_count: tunnel.engine.read_count(),
            sent_at: Instant::now(),
        }
    }
}

impl Drop for PendingConnect<'_> {
    fn drop(&mut self) {
        if self.tunnel.engine.read_count() == self.read_count
            && self.sent_at.elapsed() >= Self::MIN_SILENCE
        {
            self.tunnel.retire();
        }
    }
}

impl StreamLease {
    /// Sends the CONNECT and waits for the response.
    pub(crate) async fn request(
        self,
        request: Request<()>,
        config: &Config,
    ) -> Result<(Stream, TunnelInfo), RequestError> {
        let Self {
            tunnel,
            reused,
            opener,
            slot,
            ..
        } = self;
        let pending = PendingConnect::new(&tunnel);
        let result = async {
            match opener {
                StreamOpener::Native(handle) => {
                    let mut stream = NativeStream::request(&handle, &request)?;
                    // Drop the handle before waiting: the tunnel may be retired meanwhile.
                    drop(handle);
                    let response = stream.response().await?;
                    Ok((response, EngineStream::Native(stream)))
                }
                StreamOpener::H2(mut send) => {
                    let (response, transmit) = send.send_request(request, false)?;
                    drop(send);
                    let (head, receive) = response.await?.into_parts();
                    let stream = H2Stream {
                        transmit: SendHalf::new(transmit, Role::Client),
                        receive: RecvHalf::new(receive),
                        signals: tunnel.signals.clone(),
                    };
                    let response = Response::from_parts(head, ());
                    Ok((response, EngineStream::H2(Box::new(stream))))
                }
            }
        };
        let Ok(result) = timeout(config.response_timeout, result).await else {
            tunnel.retire();
            return Err(RequestError::TimedOut);
        };
        drop(pending);
        let (response, inner) = result.map_err(RequestError::Tunnel)?;
        if response.status() != StatusCode::OK {
            // The request may succeed on another connection (RFC 9110 §15.5.20).
            if response.status() == StatusCode::MISDIRECTED_REQUEST {
                tunnel.retire();
            }
            return Err(RequestError::Rejected(response.status()));
        }
        let info = TunnelInfo {
            peer: tunnel.peer.clone(),
            reused,
            baggage: wire::response_baggage(&response),
        };
        let stream = Stream {
            inner,
            _slot: Some(slot),
        };
        Ok((stream, info))
    }
}
