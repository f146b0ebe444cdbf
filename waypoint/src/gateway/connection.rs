// SPDX-License-Identifier: Apache-2.0
//! The life of one client connection on its worker, under the gateway's limits.
//!
//! At a limit, the new connection is admitted and the oldest one of the client that has the most is closed. One client
//! therefore cannot lock others out, and no fixed share hurts the many clients behind one NAT address.

use std::future::poll_fn;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::task::Poll;

use l7_proxy::gateway::{self as engine, Accepted, Client};
use ops::workers::WorkerId;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::Gateway;
use super::handshake::{ClientStream, Established, Expected, establish};
use super::refusal::Refusal;
use super::socket::ClientSocket;
use crate::worker;

/// Serves an accepted socket on a worker, and waits until it is closed.
pub(super) async fn serve(gateway: Arc<Gateway>, socket: TcpStream, peer: SocketAddr) {
    let proxy = Arc::clone(&gateway.proxy);
    let serve = move |worker, socket: TcpStream, mut source| async move {
        // Either fails only if the client is already gone.
        let (Ok(local), Ok(())) = (socket.local_addr(), socket.set_nodelay(true)) else {
            return;
        };
        let local = SocketAddr::new(local.ip().to_canonical(), local.port());
        if let Err(refusal) = supervise(&gateway, worker, socket, local, &mut source).await {
            gateway.refusals.record(source, local, &refusal);
        }
    };
    worker::serve(&proxy.workers, socket, peer, serve).await;
}

async fn supervise(
    gateway: &Gateway,
    worker: WorkerId,
    socket: TcpStream,
    local: SocketAddr,
    source: &mut SocketAddr,
) -> Result<(), Refusal> {
    let (socket, mut handle) = ClientSocket::new(socket);
    let (activity, inactivity_timeout) = (socket.activity(), gateway.config.inactivity_timeout);
    // Boxed: this future is large and short-lived, while the connection may last for days.
    let Some(established) = Box::pin(admit(gateway, socket, local.port(), source)).await? else {
        return Ok(());
    };

    // A TCP route may lead back here through NAT. Closing the oldest connection of that loop would never end it.
    let key = client_key(source.ip());
    if !established.listener.is_http() && gateway.connections.is_filled_by(key) {
        return Err(Refusal::ConnectionLimit(gateway.proxy.limits.connections));
    }
    let permit = gateway.connections.acquire(key);

    let (listener, removal) = (Arc::clone(&established.listener.name), established.removal);
    let mut mesh_client = established.mesh_client;
    let client = Client {
        worker,
        addr: *source,
        local,
        listener: established.listener,
        server_name: established.server_name,
        tls: established.tls,
        identity: mesh_client.as_ref().map(|client| client.identity.clone()),
        limits: gateway.config.http,
    };
    // Its own task, so that moving bytes does not poll the conditions below. An upgraded connection outlives that task.
    let proxy = Arc::clone(&gateway.proxy);
    let serving = match established.stream {
        ClientStream::Plain(stream) => tokio::spawn(engine::serve(proxy, client, Accepted(stream))),
        ClientStream::Tls(stream) => tokio::spawn(engine::serve(proxy, client, Accepted(stream))),
    };
    let removed = async {
        removal.requested().await;
        sleep(gateway.config.listener_drain_deadline).await;
    };
    let revoked = poll_fn(|cx| match &mut mesh_client {
        Some(client) => client.validity.poll_revoked(cx),
        None => Poll::Pending,
    });
    let refusal = tokio::select! {
        biased;
        () = handle.closed() => return Ok(()),
        () = permit.evicted() => Refusal::ConnectionLimit(gateway.proxy.limits.connections),
        () = activity.absent_for(inactivity_timeout) => Refusal::Inactive(inactivity_timeout),
        reason = revoked => Refusal::Revoked(reason),
        () = removed => Refusal::ListenerRemoved(listener),
    };
    // The task may be waiting for its upstream only.
    serving.abort();
    Err(refusal)
}

/// Runs the handshake within its limits.
async fn admit(
    gateway: &Gateway,
    socket: ClientSocket,
    port: u16,
    source: &mut SocketAddr,
) -> Result<Option<Established>, Refusal> {
    let expected = Expected::on_port(&gateway.snapshot(), port);
    let key = client_key(source.ip());
    let establishing = establish(gateway, socket, port, expected, source);
    if expected.is_nothing() {
        return establishing.await;
    }
    let (permit, limit) = (
        gateway.handshakes.acquire(key),
        gateway.config.handshake_timeout,
    );
    tokio::select! {
        biased;
        () = permit.evicted() => Err(Refusal::HandshakeLimit(gateway.config.handshakes)),
        result = timeout(limit, establishing) => result.unwrap_or(Err(Refusal::HandshakeTimeout(limit))),
    }
}

/// What counts as one client: an IPv4 address, or the /64 that an IPv6 host can choose addresses from.
fn client_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
    }
}
