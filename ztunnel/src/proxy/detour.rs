// SPDX-License-Identifier: Apache-2.0
//! Sends an inbound connection through a waypoint, which checks its requests and sends them back to the same pod.
//!
//! ```text
//!  caller ─► inbound relay ═ socket pair ═ outbound relay ── HBONE ─► waypoint ── HBONE ─► ztunnel ─► application
//! ```
//!
//! The socket pair takes the application's place. Each half is then a relay of a usual kind, whatever the caller's
//! transport, and moves to another process like any other.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use hbone::wire::{ConnectRequest, PORT};
use hbone::{OpenError, PoolKey, Stream};
use http::StatusCode;
use mesh::{Endpoint, PickContext, Workload, balance};
use ops::workers::WorkerId;
use parking_lot::Mutex;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::TcpStream;

use super::connections::{ConnectionView, HBONE, RequestedDestination};
use super::context::PodContext;
use super::judge::{Detour, pick_instance};
use super::outbound::{OpenConnection, PodDialer, Upstream, labels};
use crate::failure::Failure;
use crate::telemetry::{ConnectionInfo, ConnectionLabels, PeerLabels, Security};

/// How many pods of a waypoint are tried.
const MAX_ATTEMPTS: usize = 3;

/// A connect on loopback ends at once, unless another process has filled the listener's queue.
const PAIR_TIMEOUT: Duration = Duration::from_millis(200);

impl Detour {
    /// Returns the socket that stands for the application at `destination`, an address of `workload`.
    pub(super) async fn connect(
        &self,
        pod: &Arc<PodContext>,
        worker: WorkerId,
        workload: &Workload,
        destination: SocketAddr,
    ) -> Result<TcpStream, Failure> {
        let (stream, waypoint, to) = self.open(pod, worker, workload, destination).await?;
        let (near, client) = socket_pair(pod.shared.settings.inpod.mark)
            .map_err(|error| Failure::Relay(format!("no socket pair for a detour: {error}")))?;

        let source = SocketAddr::new(destination.ip(), 0);
        let peer = PeerLabels::with_identity_of(&waypoint);
        let info = ConnectionInfo {
            labels: ConnectionLabels {
                is_detour: true,
                ..labels(workload, peer, None, Security::MutualTls)
            },
            source,
            destination: to,
            authority: Some(destination.into()),
        };
        let view = ConnectionView {
            src: source,
            original_dst: Some(RequestedDestination::Address(destination)),
            actual_dst: to,
            protocol: HBONE,
            verdict: None,
            direct_to: None,
        };
        let open = OpenConnection {
            client,
            upstream: Upstream::Tunnel(stream),
            original: destination,
            record: pod.shared.recorder.open(worker, info),
            tracked: pod.connections.track(worker, None, view),
            guard: None,
        };
        let permit = pod.limiters.connections.acquire();
        let relay = open
            .relay(Arc::clone(pod), None)
            .map(move |()| drop(permit));
        tokio::spawn(pod.tasks.track_future(relay));
        Ok(near)
    }

    /// Opens a stream with the pod's identity, by which the waypoint knows where the calls go.
    async fn open(
        &self,
        pod: &Arc<PodContext>,
        worker: WorkerId,
        workload: &Workload,
        destination: SocketAddr,
    ) -> Result<(Stream, Arc<Workload>, SocketAddr), Failure> {
        let shared = &pod.shared;
        let mut tried = Vec::new();
        let mut failure = Failure::Relay("the waypoint has no ready pod".to_owned());
        while tried.len() < MAX_ATTEMPTS {
            let picked = {
                let (store, health) = (shared.mesh.read(), shared.endpoints.health());
                let context = PickContext {
                    health: &health,
                    tried: &tried,
                    now: Instant::now(),
                };
                pick_instance(&store, &self.waypoint, workload, context)
            };
            let Some(picked) = picked else { break };
            let addresses = picked.workload.addresses.iter();
            let Some(ip) = addresses.min_by_key(|ip| ip.is_ipv4() != destination.is_ipv4()) else {
                break;
            };

            let key = PoolKey {
                source: workload.identity.clone(),
                destination: balance::server_identities(
                    &picked.workload,
                    picked.service.as_deref(),
                ),
                address: SocketAddr::new(*ip, PORT),
                source_ip: destination.ip(),
            };
            let request = ConnectRequest {
                caller: self.caller.clone(),
                caller_address: Some(self.caller_address),
                checks: Some(self.checks.encode()),
                ..ConnectRequest::new(destination.into())
            };
            let endpoint = Endpoint {
                workload: picked.workload.uid.clone(),
                port: picked.port,
            };
            let attempt = shared.endpoints.begin(endpoint.clone());
            failure = match pod
                .pool(worker)
                .open(&key, &PodDialer(pod, worker), request)
                .await
            {
                Ok((stream, _)) => {
                    attempt.record_success();
                    return Ok((stream, picked.workload, key.address));
                }
                // Its replicas would decide the same.
                Err(error @ OpenError::Rejected { .. }) => return Err(Failure::Tunnel(error)),
                Err(error) => Failure::Tunnel(error),
            };
            attempt.record_failure(key.address, &failure);
            tried.push(endpoint);
        }
        Err(failure)
    }
}

/// The status for a client whose connection has not reached the application or its waypoint.
pub(super) fn status_of(failure: &Failure) -> StatusCode {
    match failure {
        Failure::Tunnel(OpenError::Rejected {
            status: 401 | 403, ..
        }) => StatusCode::UNAUTHORIZED,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

/// Two connected TCP sockets on this process's loopback. Unix sockets could not pass on a reset.
fn socket_pair(mark: u32) -> io::Result<(TcpStream, TcpStream)> {
    static LISTENER: Mutex<Option<TcpListener>> = Mutex::new(None);

    let mut listener = LISTENER.lock();
    let listener = match &mut *listener {
        Some(listener) => listener,
        none => {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
            SockRef::from(&listener).set_read_timeout(Some(PAIR_TIMEOUT))?;
            none.insert(listener)
        }
    };

    let near = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    // On a machine, ztunnel's own namespace is captured.
    capture::socket::prepare(&near, Some(mark), None)?;
    near.connect_timeout(&listener.local_addr()?.into(), PAIR_TIMEOUT)?;
    let near = std::net::TcpStream::from(near);
    let own = near.local_addr()?;
    let far = loop {
        let (socket, peer) = listener.accept()?;
        if peer == own {
            break socket;
        }
    };

    let into_async = |socket: std::net::TcpStream| {
        socket.set_nodelay(true)?;
        socket.set_nonblocking(true)?;
        TcpStream::from_std(socket)
    };
    Ok((into_async(near)?, into_async(far)?))
}
