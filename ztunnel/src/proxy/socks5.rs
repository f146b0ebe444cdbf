// SPDX-License-Identifier: Apache-2.0
//! SOCKS5 proxy (RFC 1928) on port 15080 of the pod's loopback. The application names a destination by address or host
//! name; from there on it is a normal [`outbound`] connection.
//!
//! ```text
//!  app ── SOCKS5 to 127.0.0.1:15080 ──► handshake (pure) ─► host name? the pod's DNS proxy ─► outbound ─► reply
//! ```
//! The reply reports the connect result, so it is sent only once that is known. Only the pod itself can reach its
//! loopback; as elsewhere, its identity is verified by its address in the namespace.
//!
//! A client has `SOCKS5_HANDSHAKE_TIMEOUT` to send its request, and counts towards the pod's connection limit
//! meanwhile.

pub mod handshake;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use mesh::Workload;
use ops::workers::WorkerId;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tracing::debug;

use self::handshake::{Handshake, HandshakeProgress, NO_AUTH_REPLY, Target};
use super::context::PodContext;
use super::outbound::{self, ClientSocket, OutboundContext};
use super::socks5_reply::{Reply, reply_and_close};
use crate::binding::BindingError;
use crate::dns::ResolveError;
use crate::dns::message::Family;
use crate::failure::{Failure, Socks5Error};
use crate::route::canonical;
use crate::telemetry::Reporter;

pub(crate) async fn serve(
    pod: Arc<PodContext>,
    worker: WorkerId,
    mut client: TcpStream,
    peer: SocketAddr,
) {
    let local_addr = match client.local_addr() {
        Ok(local_addr) => canonical(local_addr),
        Err(error) => {
            return debug!(%peer, %error, "connection ended before it was served");
        }
    };
    let reject = |destination, failure: &Failure| {
        let source = log_source(&pod, peer);
        pod.record_rejection(Reporter::Source, source, destination, failure);
    };
    let mut handshake = Handshake::default();
    let limit = pod.shared.settings.socks5_handshake_timeout;
    let result = timeout(limit, run_handshake(&mut client, &mut handshake)).await;
    let target = match result {
        Ok(Ok(target)) => target,
        Ok(Err(HandshakeError::Closed)) => {
            return debug!(%peer, "SOCKS5 client closed without sending data");
        }
        Ok(Err(HandshakeError::Io(error))) => {
            return reject(local_addr, &Failure::Relay(error.to_string()));
        }
        Ok(Err(HandshakeError::Protocol(error))) => {
            reject(local_addr, &error.into());
            return reply_and_close(client, &error.reply()).await;
        }
        Ok(Err(HandshakeError::Truncated)) => {
            reject(local_addr, &Failure::Socks5Truncated);
            return reply_and_close(client, &handshake.abort_reply()).await;
        }
        Err(_) => {
            reject(local_addr, &Failure::Socks5Timeout(limit));
            return reply_and_close(client, &handshake.abort_reply()).await;
        }
    };
    match resolve_request(&pod, peer, &target).await {
        Ok(request) => {
            let ctx = OutboundContext {
                pod: &pod,
                worker,
                peer: SocketAddr::new(request.source_ip, peer.port()),
                original: request.destination,
                source: &request.source,
                trace: rand::random(),
            };
            outbound::route_and_relay(ctx, ClientSocket::Socks5(client)).await;
        }
        Err(failure) => {
            let destination = match target {
                Target::Address(address) => address,
                Target::Host(..) => local_addr,
            };
            reject(destination, &failure);
            reply_and_close(client, &Reply::from_failure(&failure).bytes()).await;
        }
    }
}

/// Why a handshake did not yield a destination.
enum HandshakeError {
    /// The client closed without sending data, like a TCP probe.
    Closed,
    Io(io::Error),
    Protocol(Socks5Error),
    Truncated,
}

/// The source address for logs: the pod's address instead of loopback.
fn log_source(pod: &PodContext, peer: SocketAddr) -> SocketAddr {
    let workload = pod.workload();
    let source_ip = workload
        .ok()
        .and_then(|workload| workload.addresses.first().copied());
    source_ip.map_or(peer, |source_ip| SocketAddr::new(source_ip, peer.port()))
}

async fn run_handshake(
    client: &mut TcpStream,
    handshake: &mut Handshake,
) -> Result<Target, HandshakeError> {
    loop {
        let count = client.read(handshake.read_buffer()).await;
        let count = count.map_err(HandshakeError::Io)?;
        if count == 0 {
            return Err(match handshake.is_empty() {
                true => HandshakeError::Closed,
                false => HandshakeError::Truncated,
            });
        }
        match handshake.advance(count).map_err(HandshakeError::Protocol)? {
            HandshakeProgress::NeedMore => {}
            HandshakeProgress::MethodSelected => {
                let written = client.write_all(&NO_AUTH_REPLY).await;
                written.map_err(HandshakeError::Io)?;
            }
            HandshakeProgress::Complete(target) => return Ok(target),
        }
    }
}

/// The client workload and the resolved destination of a request.
struct ResolvedRequest {
    source: Arc<Workload>,
    /// The pod's source address towards the destination.
    source_ip: IpAddr,
    destination: SocketAddr,
}

async fn resolve_request(
    pod: &PodContext,
    peer: SocketAddr,
    target: &Target,
) -> Result<ResolvedRequest, Failure> {
    let towards = match target {
        Target::Address(address) => address.ip(),
        Target::Host(..) => peer.ip(),
    };
    let (source, source_ip) = pod.workload_and_source_ip(towards).await?;
    if !peer.ip().is_loopback() && !source.addresses.contains(&peer.ip()) {
        let foreign = BindingError::UnlistedAddress {
            address: peer.ip(),
            pod: pod.info.clone(),
        };
        return Err(foreign.into());
    }
    let destination = match target {
        Target::Address(address) => *address,
        Target::Host(host, port) => SocketAddr::new(resolve(pod, &source, host).await?, *port),
    };
    // A host name may resolve to the other address family.
    let source_ip = match source_ip.is_ipv4() == destination.is_ipv4() {
        true => source_ip,
        false => pod.workload_and_source_ip(destination.ip()).await?.1,
    };
    if pod.proxy_ports().is_loop(destination, &[source_ip]) {
        return Err(Failure::Loop(destination));
    }
    Ok(ResolvedRequest {
        source,
        source_ip,
        destination,
    })
}

/// Resolves a host name in a family that the pod has. Prefers IPv4, because the listener is IPv4.
async fn resolve(pod: &PodContext, source: &Workload, host: &str) -> Result<IpAddr, ResolveError> {
    let Some(resolver) = &pod.shared.resolver else {
        return Err(ResolveError::Disabled(host.to_owned()));
    };
    let has = |family: &Family| {
        let mut addresses = source.addresses.iter();
        addresses.any(|address| Family::of(*address) == *family)
    };
    let mut outcome = Err(ResolveError::InvalidName(host.to_owned()));
    for family in [Family::V4, Family::V6].into_iter().filter(has) {
        let (mesh, sockets) = (&pod.shared.mesh, pod.dns_sockets());
        outcome = resolver
            .resolve(mesh, sockets, &pod.names, source, host, family)
            .await;
        if !matches!(outcome, Err(ResolveError::NoAddress { .. })) {
            break;
        }
    }
    outcome
}
