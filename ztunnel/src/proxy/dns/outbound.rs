// SPDX-License-Identifier: Apache-2.0
//! Forwards a TCP query as an outbound connection of its pod, so that a server in the mesh gets it through a tunnel,
//! with the pod's identity.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use mesh::AddressOwner;
use tokio::net::{TcpListener, TcpStream};

use crate::proxy::context::PodContext;
use crate::proxy::outbound;

/// Whether a connection to `server` may need a tunnel.
pub(super) fn is_in_mesh(pod: &PodContext, server: SocketAddr) -> bool {
    let mesh = pod.shared.mesh.read();
    match mesh.find(
        &pod.shared.settings.network,
        server.ip().to_canonical(),
        None,
    ) {
        Some(AddressOwner::Workload(workload)) => workload.is_protected(),
        Some(AddressOwner::Service(service)) => {
            let mut endpoints = mesh.endpoints(&service).iter();
            service.waypoints().next().is_some()
                || endpoints.any(|workload| workload.is_protected())
        }
        None => false,
    }
}

/// Connects to `server` on behalf of the pod's socket `peer`. The outbound proxy relays only sockets, so it gets one end
/// of a loopback connection.
pub(super) async fn connect(
    pod: &Arc<PodContext>,
    peer: SocketAddr,
    server: SocketAddr,
) -> io::Result<TcpStream> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let near = TcpStream::connect(listener.local_addr()?).await?;
    let (far, accepted) = listener.accept().await?;
    if accepted != near.local_addr()? {
        return Err(io::Error::other(
            "another process connected to the loopback listener",
        ));
    }

    pod.spawn(outbound::serve(
        Arc::clone(pod),
        pod.home,
        outbound::ClientSocket::Captured(far),
        peer,
        server,
    ));
    Ok(near)
}
