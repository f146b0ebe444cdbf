// SPDX-License-Identifier: Apache-2.0
//! The HBONE listener (port 15008). Each stream of a tunnel is one connection: its destination is resolved, it is
//! authorized at L4, and then it is served.
//!
//! The peer's identity comes from the tunnel's mTLS handshake; nothing inside the tunnel can change it. Only
//! destinations bound to this waypoint are served. Others get an error status, with the reason in the log, metrics and
//! config dump.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hbone::wire::{Authority, ConnectRequest, Forwarded, MalformedRequest};
use hbone::{Handler, Incoming, ServeError, Server, TunnelFault};
use identity::tls;
use ops::workers::{Throughput, WorkerId};
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tracing::{Instrument as _, debug, debug_span, info};

use crate::authorize::{self, ConnectionAttrs, ConnectionVerdict};
use crate::connection;
use crate::connection_tracker::TrackedConnection;
use crate::destination::{Destination, own_workload};
use crate::failure::Failure;
use crate::http::DownstreamConnection;
use crate::record::{ConnectionInfo, PeerLabels};
use crate::waypoint::Waypoint;

/// How long a connection waits for missing xDS configuration before it is rejected.
const CONFIG_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Hands an accepted socket to a worker, and waits until its tunnel closes.
pub async fn serve(waypoint: Arc<Waypoint>, socket: TcpStream, peer: SocketAddr) {
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    let assignment = waypoint
        .workers
        .assign(waypoint.workers.assign_home(), Throughput::High);
    let (done_tx, done_rx) = oneshot::channel::<()>();
    let socket = match socket.into_std() {
        Ok(socket) => socket,
        Err(error) => return debug!(%peer, %error, "failed to hand the socket to a worker"),
    };
    let worker = assignment.worker;
    let serving = {
        let waypoint = Arc::clone(&waypoint);
        async move {
            // Registers the socket with the worker's runtime.
            match TcpStream::from_std(socket) {
                Ok(socket) => serve_tunnel(waypoint, worker, socket, peer).await,
                Err(error) => {
                    debug!(%peer, %error, "failed to register the socket with the worker")
                }
            }
            drop((assignment, done_tx));
        }
    };
    waypoint.workers.spawn(worker, serving);
    // The worker drops the sender when it is done.
    let _done = done_rx.await;
}

/// Runs the mTLS handshake and serves the tunnel until it closes.
async fn serve_tunnel(
    waypoint: Arc<Waypoint>,
    worker: WorkerId,
    socket: TcpStream,
    peer: SocketAddr,
) {
    let identity = &waypoint.local.identity;
    let certificate = match waypoint.certificates.certificate(identity).await {
        Ok(certificate) => certificate,
        Err(error) => {
            let failure = Failure::Certificate(error.to_string().into());
            return waypoint.recorder.record_tunnel_failure(peer, &failure);
        }
    };
    let server = Server::new(waypoint.hbone.clone());
    let drain = waypoint.draining.watch();
    let handler = Arc::new(StreamHandler {
        waypoint: Arc::clone(&waypoint),
        worker,
        peer_addr: peer,
    });
    let failure = match server.serve(socket, certificate, handler, drain).await {
        Ok(()) => return,
        Err(ServeError::Certificate(reason)) => Failure::Certificate(reason),
        Err(ServeError::Handshake(error)) if tls::is_revoked(&error) => {
            Failure::Revoked("client's certificate is revoked".into())
        }
        // Each of its streams has logged its own failure.
        Err(ServeError::Revoked(reason)) => return info!(%peer, %reason, "tunnel ended"),
        Err(ServeError::Tunnel(error)) if error.fault() == TunnelFault::Protocol => {
            Failure::ClientProtocol(error)
        }
        Err(ServeError::Tunnel(error)) => return debug!(%peer, %error, "tunnel failed"),
        Err(
            error @ (ServeError::Handshake(_)
            | ServeError::HandshakeTimeout(_)
            | ServeError::PeerIdentity),
        ) => Failure::ClientHandshake(error.to_string().into()),
    };
    waypoint.recorder.record_tunnel_failure(peer, &failure);
}

/// Handles the streams of one tunnel.
struct StreamHandler {
    waypoint: Arc<Waypoint>,
    worker: WorkerId,
    peer_addr: SocketAddr,
}

/// The client of an inbound connection, and its CONNECT request.
#[derive(Debug)]
pub struct DownstreamPeer {
    pub worker: WorkerId,
    /// The source address of the tunnel.
    pub addr: SocketAddr,
    pub identity: SpiffeId,
    pub request: ConnectRequest,
    /// The client's telemetry labels.
    pub source: PeerLabels,
}

impl Handler for StreamHandler {
    // Not an async function, and the request is boxed: otherwise the future would hold three copies of it for its
    // lifetime.
    fn connect(self: Arc<Self>, incoming: Incoming) -> impl Future<Output = ()> + Send + 'static {
        let trace = incoming.request.traceparent.map(|parent| parent.trace());
        let trace = trace.unwrap_or_else(rand::random);
        let span =
            debug_span!("connection", id = format_args!("{trace:032x}"), peer = %incoming.peer);
        self.serve_stream(Box::new(incoming)).instrument(span)
    }

    fn malformed(&self, peer: &SpiffeId, error: MalformedRequest) {
        let conn = ConnectionInfo {
            source: self.peer_addr,
            identity: peer.clone(),
            authority: "".into(),
        };
        self.waypoint
            .recorder
            .record_rejection(&conn, &Failure::Malformed(error));
    }
}

impl StreamHandler {
    async fn serve_stream(self: Arc<Self>, mut incoming: Box<Incoming>) {
        let waypoint = &self.waypoint;
        let peer = self.identify_peer(&incoming);
        let Ok(_permit) = waypoint.connection_permits.try_acquire() else {
            let failure = Failure::ConnectionLimit(waypoint.limits.connections);
            return reject(waypoint, &peer, *incoming, &failure);
        };
        // Boxed: this future is large and short-lived, while the connection may last for days.
        let admitted = Box::pin(async {
            tokio::select! {
                admitted = admit(waypoint, &peer) => admitted,
                error = incoming.cancelled() => Err(Failure::ClientGone(error.to_string().into())),
            }
        });
        let (destination, tracked) = match admitted.await {
            Ok(admitted) => admitted,
            Err(failure) => return reject(waypoint, &peer, *incoming, &failure),
        };
        let waypoint = Arc::clone(waypoint);
        let downstream = DownstreamConnection::new(waypoint, peer, destination, tracked);
        let downstream = Arc::new(downstream);
        connection::serve(downstream, incoming).await;
    }

    fn identify_peer(&self, incoming: &Incoming) -> DownstreamPeer {
        let xds = self.waypoint.state.read();
        let network = &self.waypoint.local.network;
        // Prefer the workload found by source IP to the client's unverified baggage.
        let source = match xds.mesh.workload_by_ip(network, self.peer_addr.ip()) {
            Some(workload) if workload.identity == incoming.peer => {
                PeerLabels::from_workload(workload)
            }
            _ => {
                let baggage = incoming.request.baggage.as_ref();
                baggage.map(PeerLabels::from_baggage).unwrap_or_default()
            }
        };
        DownstreamPeer {
            worker: self.worker,
            addr: self.peer_addr,
            identity: incoming.peer.clone(),
            source: source.with_principal(incoming.peer.clone()),
            request: incoming.request.clone(),
        }
    }
}

/// Resolves the destination and authorizes the connection at L4. Waits up to [`CONFIG_WAIT_TIMEOUT`] for missing
/// config.
async fn admit(
    waypoint: &Waypoint,
    peer: &DownstreamPeer,
) -> Result<(Destination, TrackedConnection), Failure> {
    let local = &waypoint.local;
    let mut attrs = peer.connection_attrs(local.address);
    let try_admit = |xds: &crate::state::XdsState| {
        let (authority, client) = (&peer.request.authority, peer.identity.namespace());
        let destination = Destination::resolve(xds, local, authority, client)?;
        let pod = own_workload(&xds.mesh, local)?;
        let policies = authorize::policies(&xds.mesh, pod);
        match authorize::decide(&policies, &attrs) {
            ConnectionVerdict::Allowed => Ok(Ok(destination)),
            ConnectionVerdict::Denied(reason) => Ok(Err(Failure::Denied(reason))),
            ConnectionVerdict::Missing(reason) => Err(Failure::Denied(reason)),
        }
    };
    let destination = waypoint
        .state
        .wait_for(CONFIG_WAIT_TIMEOUT, try_admit)
        .await??;
    if let Some(service) = destination.service() {
        attrs.service = Some(service.key());
        if let Authority::Host(..) = &peer.request.authority {
            attrs.destination_ips = service.vips.iter().map(|vip| vip.address).collect();
        }
    }
    let tracked = waypoint.connections.track(attrs);
    Ok((destination, tracked))
}

fn reject(waypoint: &Waypoint, peer: &DownstreamPeer, incoming: Incoming, failure: &Failure) {
    waypoint
        .recorder
        .record_rejection(&peer.connection_info(), failure);
    incoming.reject(failure.status());
}

impl DownstreamPeer {
    pub fn connection_info(&self) -> ConnectionInfo {
        ConnectionInfo {
            source: self.addr,
            identity: self.identity.clone(),
            authority: self.request.authority.to_string().into(),
        }
    }

    fn connection_attrs(&self, local_ip: std::net::IpAddr) -> ConnectionAttrs {
        let destination = match &self.request.authority {
            Authority::Addr(address) => *address,
            Authority::Host(_, port) => SocketAddr::new(local_ip, *port),
        };
        ConnectionAttrs {
            source_ip: self.addr.ip(),
            identity: self.identity.clone(),
            destination,
            destination_ips: [destination.ip()].into(),
            service: None,
            server_name: OnceLock::new(),
            routed: OnceLock::new(),
        }
    }

    /// The `Forwarded` header for the upstream tunnel.
    pub fn forwarded(&self, destination: &Destination) -> Option<Forwarded> {
        let received = self.request.forwarded.as_ref();
        Some(Forwarded {
            source: received
                .and_then(|received| received.source)
                .or(Some(self.addr)),
            host: destination
                .service()
                .map(|service| service.hostname.to_string()),
        })
    }
}
