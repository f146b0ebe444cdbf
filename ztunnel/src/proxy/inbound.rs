// SPDX-License-Identifier: Apache-2.0
//! Inbound HBONE (port 15008, mesh → pod): authenticate, authorize, connect, relay.
//!
//! The tunnel authenticates the peer. Each of its streams is a separate connection with its own destination,
//! authorization and record. This module handles tunnels; [`connection`] handles their connections.

pub(crate) mod connection;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use futures_util::future::{Either, OptionFuture, ready};
use hbone::wire::{MalformedRequest, Payload};
use hbone::{
    Incoming, ResumeError, ResumedStream, ServeError, Stream, SuspendedTunnel, TunnelFault,
};
use identity::tls;
use ops::workers::WorkerId;
use parking_lot::Mutex;
use proxy_core::telemetry::baggage;
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{Instrument as _, debug, debug_span, info};

use self::connection::{AppConnection, InboundContext};
use super::connections::HBONE;
use super::context::PodContext;
use super::relay::until_stopped;
use crate::config::Baggage;
use crate::failure::Failure;
use crate::limits::HandshakePermit;
use crate::route::canonical;
use crate::telemetry::{Reporter, Security};

pub(super) const HANDSHAKES_REFUSED: &str = "culvert_handshakes_refused_total";

/// Serves one tunnel until it closes.
pub(crate) async fn serve(
    pod: Arc<PodContext>,
    worker: WorkerId,
    socket: TcpStream,
    peer: SocketAddr,
    half_open: Option<HandshakePermit>,
) {
    let Ok(local_addr) = socket.local_addr().map(canonical) else {
        return;
    };
    // The tunnel can be evicted only until its handshake completes.
    let eviction = half_open.as_ref().map(HandshakePermit::evicted);
    let handler = Arc::new(StreamHandler {
        ctx: InboundContext {
            pod: Arc::clone(&pod),
            worker,
            peer,
            local_addr,
            security: Security::MutualTls,
            protocol: HBONE,
        },
        half_open: Mutex::new(half_open),
    });
    tokio::select! {
        biased;
        result = serve_tunnel(&pod, socket, handler) => if let Err(failure) = result {
            pod.record_rejection(Reporter::Destination, peer, local_addr, &failure);
        },
        Some(()) = OptionFuture::from(eviction) => pod.record_eviction(peer, local_addr),
    }
}

/// Continues a suspended tunnel on the current runtime. Returns its streams and the future that serves it.
pub(super) fn resume(
    pod: &Arc<PodContext>,
    worker: WorkerId,
    tunnel: SuspendedTunnel,
) -> Result<(Vec<ResumedStream>, impl Future<Output = ()> + use<>), ResumeError> {
    let socket = tunnel.sockets.first().map(socket2::SockRef::from);
    let local_addr = socket.and_then(|socket| socket.local_addr().ok()?.as_socket());
    let addresses = tunnel.state.peer_address().zip(local_addr);
    let (peer, local_addr) = addresses.ok_or(ResumeError::Invalid("addresses"))?;
    let (peer, local_addr) = (canonical(peer), canonical(local_addr));
    let handler = Arc::new(StreamHandler {
        ctx: InboundContext {
            pod: Arc::clone(pod),
            worker,
            peer,
            local_addr,
            security: Security::MutualTls,
            protocol: HBONE,
        },
        half_open: Mutex::new(None),
    });
    let revocation = pod.shared.certificates.revocation();
    let drain = pod.drain_signal().watch();
    let (streams, serving) = (pod.server(worker)).resume(tunnel, revocation, handler, drain)?;
    let pod = Arc::clone(pod);
    let serving = serving.map(move |result| {
        if let Err(failure) = tunnel_result(&pod, peer, result) {
            pod.record_rejection(Reporter::Destination, peer, local_addr, &failure);
        }
    });
    Ok((streams, serving))
}

async fn serve_tunnel(
    pod: &PodContext,
    socket: TcpStream,
    handler: Arc<StreamHandler>,
) -> Result<(), Failure> {
    let (peer, local_addr) = (handler.ctx.peer, handler.ctx.local_addr);
    let workload = pod.workload_for_address(local_addr.ip()).await?;
    let identity = workload.identity.clone();
    let certificate = pod.certificate(&identity).await.map_err(Box::new);
    let certificate = certificate.map_err(|error| Failure::Certificate { identity, error })?;
    let drain = pod.drain_signal().watch();
    let server = pod.server(handler.ctx.worker);
    let result = server.serve(socket, certificate, handler, drain).await;
    tunnel_result(pod, peer, result)
}

/// The failure to record for a tunnel that has ended, if any.
pub(super) fn tunnel_result(
    pod: &PodContext,
    peer: SocketAddr,
    result: Result<(), ServeError>,
) -> Result<(), Failure> {
    match result {
        Ok(()) => Ok(()),
        Err(ServeError::Certificate(reason)) => Err(Failure::LocalTls(reason)),
        Err(ServeError::Handshake(error)) if tls::is_revoked(&error) => {
            Err(Failure::Revoked("client's certificate is revoked".into()))
        }
        // Its streams have already logged their own results.
        Err(ServeError::Revoked(reason)) => {
            info!(%peer, %reason, "tunnel ended");
            Ok(())
        }
        Err(
            error @ (ServeError::Handshake(_)
            | ServeError::HandshakeTimeout(_)
            | ServeError::PeerIdentity),
        ) => Err(pod.handshake_failure(&error)),
        Err(ServeError::Tunnel(error)) if error.fault() == TunnelFault::Protocol => {
            Err(Failure::ClientProtocol(error))
        }
        Err(ServeError::Tunnel(error)) => {
            // Its streams have already logged their own results.
            debug!(%peer, %error, "tunnel failed");
            Ok(())
        }
    }
}

/// The `reason` label of a failed handshake.
fn reason_label(error: &ServeError) -> &'static str {
    match error {
        ServeError::Handshake(error) => tls::handshake_reason(error),
        ServeError::HandshakeTimeout(_) => "timeout",
        ServeError::PeerIdentity => "no_identity",
        ServeError::Certificate(_) | ServeError::Tunnel(_) | ServeError::Revoked(_) => "other",
    }
}

/// The message for a failed handshake. Extracts an identity error from the TLS library's error, which wraps it.
fn error_message(error: &ServeError) -> String {
    let rejection = match error {
        ServeError::Handshake(error) => tls::identity_error(error),
        _ => None,
    };
    rejection.map_or_else(|| error.to_string(), ToString::to_string)
}

impl PodContext {
    /// Counts a failed handshake of an unauthenticated peer and decides whether to log it.
    fn handshake_failure(&self, error: &ServeError) -> Failure {
        metrics::counter!(HANDSHAKES_REFUSED, "reason" => reason_label(error)).increment(1);
        if error.is_untrusted_root() {
            self.shared.endpoints.count_untrusted_root("inbound");
        }
        Failure::ClientHandshake {
            reason: error_message(error),
            throttle: self.limiters.handshake_failure_log.check(Instant::now()),
        }
    }
}

/// The handler for the streams of one tunnel.
struct StreamHandler {
    ctx: InboundContext,
    /// The tunnel's slot in the handshake limiter.
    half_open: Mutex<Option<HandshakePermit>>,
}

impl hbone::Handler for StreamHandler {
    const ACCEPTS_UDP: bool = true;

    fn established(&self, _: &SpiffeId) {
        drop(self.half_open.lock().take());
    }

    // No async block around the relay: the future would also reserve space for the setup state.
    fn connect(self: Arc<Self>, incoming: Incoming) -> impl Future<Output = ()> + Send + 'static {
        let trace = incoming.request.traceparent.map(|parent| parent.trace());
        let trace = trace.unwrap_or_else(rand::random);
        let span = debug_span!("inbound", id = format_args!("{trace:032x}"), peer = %incoming.peer);
        // Boxed: the setup future is large and short-lived, while the relay may run for days.
        Box::pin(self.open(incoming).instrument(span)).then(|open| match open {
            Some(open) => Either::Left(open.relay()),
            None => Either::Right(ready(())),
        })
    }

    fn malformed(&self, peer: &SpiffeId, error: MalformedRequest) {
        let failure = Failure::Malformed(error);
        let ctx = &self.ctx;
        ctx.pod
            .record_stream_rejection(peer, ctx.peer, ctx.local_addr, &failure);
    }
}

impl StreamHandler {
    /// Connects to the application. Returns `None` if the stream was rejected or was a UDP flow, which has been recorded.
    async fn open(self: Arc<Self>, mut incoming: Incoming) -> Option<InboundStream> {
        let pod = &self.ctx.pod;
        // The stream tasks of an aborted tunnel end slightly later; the pod must wait for their records.
        let drain_guard = pod.drain_guard();
        if incoming.request.payload == Payload::Udp {
            Box::pin(super::udp::inbound::serve_stream(&self.ctx, incoming)).await;
            return None;
        }
        let authorized = self.ctx.authorize(&incoming.request, &incoming.peer);
        let app = match authorized.await {
            Ok(authorized) => authorized.connect(pod, incoming.cancelled()).await,
            Err(status) => Err(status),
        };
        let (app, workload) = match app {
            Ok(connected) => connected,
            Err(status) => {
                incoming.reject(status);
                return None;
            }
        };
        let own_baggage = match pod.shared.settings.baggage {
            Baggage::Exchanged => Some(baggage(&workload)),
            Baggage::SentOnly => None,
        };
        match incoming.accept(own_baggage.as_ref()) {
            Ok(stream) => Some(InboundStream {
                stream,
                app,
                drain_guard,
            }),
            Err(error) => {
                app.record.close(Err(Failure::Relay(error.to_string())));
                None
            }
        }
    }
}

/// A stream that is connected to the application.
pub(super) struct InboundStream {
    pub(super) stream: Stream,
    pub(super) app: AppConnection,
    pub(super) drain_guard: TaskTrackerToken,
}

impl InboundStream {
    /// Relays until the connection ends. The size of this future is the memory cost of an idle connection.
    pub(super) fn relay(self) -> impl Future<Output = ()> + Send {
        let Self {
            stream,
            app,
            drain_guard,
        } = self;
        let AppConnection {
            application,
            record,
            tracked,
            _permit,
        } = app;
        let relay = stream.relay_to(application, record.meter());
        until_stopped(relay, tracked).map(move |(ending, tracked)| {
            ending.finish(record, &tracked, None, None);
            drop((tracked, _permit, drain_guard));
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hbone::Handler as _;

    /// The size of the future that a function returns, without calling it.
    fn size_of_future<A, F>(_: impl FnOnce(A) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn idle_connections_stay_small() {
        let inbound = size_of_future(|(a, b): (Arc<StreamHandler>, Incoming)| a.connect(b));
        // The runtime adds 104 bytes and rounds up to a multiple of 128.
        assert!(inbound <= 152, "to a pod: {inbound} bytes");
    }
}
