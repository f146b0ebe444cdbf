// SPDX-License-Identifier: Apache-2.0
//! The listener for Linkerd's mutual TLS (port 4143). A sidecar names the service in its transport header or as the TLS
//! server name, and the connection is then served like an HBONE stream to that authority. The last release's ztunnel uses this listener
//! for callers outside the mesh, whose requests go only to its own pod.
//!
//! It listens only once the control plane says that this pod accepts Linkerd's TLS.

use std::net::{Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use hbone::wire::Authority;
use l7_proxy::connection;
use l7_proxy::destination::Destination;
use l7_proxy::downstream::{Downstream, DownstreamPeer, PropagatedMetadata};
use l7_proxy::endpoints::Reach;
use l7_proxy::failure::{Failure, Flag};
use l7_proxy::gateway::Accepted;
use l7_proxy::proxy::Proxy;
use l7_proxy::state::own_workload;
use linkerd_bridge::AcceptError;
use ops::handshake_limiter::HandshakeLimiter;
use ops::workers::WorkerId;
use proxy_core::telemetry::WorkloadLabels;
use spiffe::SpiffeId;
use tokio::net::{TcpListener, TcpStream};
use tracing::info;

use super::hbone::{admit, admit_to, record_serve_error};
use crate::worker;

/// How long connections are still accepted in a drain. A sidecar does not retry a refused connection, and it learns of this
/// pod's deletion at about the same time as this process.
const ACCEPT_GRACE: Duration = Duration::from_secs(2);

/// Listens as soon as Linkerd is enabled, and serves until the drain has ended.
///
/// # Errors
/// The port cannot be opened, or the listener fails.
pub async fn run(proxy: Arc<Proxy>) -> anyhow::Result<()> {
    let port = tokio::select! {
        port = inbound_port(&proxy) => port,
        () = proxy.draining.requested() => return Ok(()),
    };
    let listener = ops::listen::bind((Ipv6Addr::UNSPECIFIED, port).into())
        .with_context(|| format!("cannot listen on port {port}"))?;
    info!(port, "serving Linkerd sidecars");
    serve(proxy, listener).await
}

/// Serves `listener` until the drain has ended.
///
/// # Errors
/// The listener fails.
pub async fn serve(proxy: Arc<Proxy>, listener: TcpListener) -> anyhow::Result<()> {
    let limits = &proxy.limits;
    // Pending handshakes must never use up all slots of the listener.
    let handshakes = HandshakeLimiter::new(limits.tunnels.min(limits.connections / 2).max(1));
    let (stop, stopped) = ops::shutdown::channel();
    let serving = ops::serve::serve(
        listener,
        "linkerd",
        limits.connections,
        stopped,
        |socket, peer| {
            let (proxy, handshakes) = (Arc::clone(&proxy), Arc::clone(&handshakes));
            async move {
                let shared = Arc::clone(&proxy);
                let serve = move |worker, socket, peer| {
                    serve_connection(shared, handshakes, worker, socket, peer)
                };
                worker::serve(&proxy.workers, socket, peer, serve).await;
            }
        },
    );
    let stopping = async {
        proxy.draining.requested().await;
        tokio::time::sleep(ACCEPT_GRACE).await;
        stop.start();
        Ok(())
    };
    tokio::try_join!(serving, stopping).context("Linkerd listener failed")?;
    Ok(())
}

/// Waits until this pod's workload has Linkerd settings.
async fn inbound_port(proxy: &Proxy) -> u16 {
    let mut changes = proxy.state.subscribe();
    loop {
        let pod = own_workload(&proxy.state.read().mesh, &proxy.local).cloned();
        if let Some(linkerd) = pod.ok().and_then(|pod| pod.linkerd.clone()) {
            return linkerd.inbound_port;
        }
        // The proxy holds the sender, so this does not fail.
        let _ = changes.changed().await;
    }
}

async fn serve_connection(
    proxy: Arc<Proxy>,
    handshakes: Arc<HandshakeLimiter>,
    worker: WorkerId,
    socket: TcpStream,
    addr: SocketAddr,
) {
    // Boxed: these futures are large and short-lived, while the connection may last for days.
    let Some(accepted) = Box::pin(accept(&proxy, &handshakes, socket, addr)).await else {
        return;
    };
    let linkerd_bridge::Accepted {
        peer: identity,
        server_name,
        header,
        stream,
    } = accepted;

    // A sidecar that has the service's name in its header also puts it into `Host`.
    let service = header
        .name
        .or(server_name.filter(|name| name.split('.').nth(2) == Some("svc")));
    let is_named = service.is_some();
    let own_port = SocketAddr::new(addr.ip(), header.port);
    let peer = match (header.plaintext_client, service) {
        (Some(client), _) => {
            super::hbone::reported_caller(&proxy, worker, client, None, own_port.into())
        }
        (None, Some(name)) => identify_peer(
            &proxy,
            worker,
            (addr, identity.clone()),
            Authority::Host(name, header.port),
        ),
        (None, None) => {
            let authority = SocketAddr::new(proxy.local.address, header.port).into();
            identify_peer(&proxy, worker, (addr, identity.clone()), authority)
        }
    };

    let admitted = Box::pin(async {
        let permit = proxy.connection_quota.acquire(identity.namespace(), 1);
        let permit = permit.ok_or(Failure::ConnectionLimit(proxy.limits.connections))?;
        let destination = if header.plaintext_client.is_some() {
            admit_to(&proxy, &peer, |xds| {
                Destination::of_sender(xds, &proxy.local, &identity, own_port)
            })
            .await?
        } else if is_named {
            admit(&proxy, &peer).await?
        } else {
            return Err(Failure::Routing {
                flag: Flag::NoRoute,
                reason: "the Linkerd transport header names no service".into(),
            });
        };
        Ok((permit, destination))
    });
    match admitted.await {
        Ok((_permit, destination)) => {
            let downstream = Downstream {
                peer,
                server_name: None,
                destination,
            };
            connection::serve(Arc::clone(&proxy), downstream, Accepted(stream)).await;
        }
        Err(failure) => super::hbone::record_rejection(&proxy, &peer, &failure),
    }
}

/// Authenticates the client and reads its header. Returns `None` after a failure, which has been recorded.
async fn accept(
    proxy: &Proxy,
    handshakes: &Arc<HandshakeLimiter>,
    socket: TcpStream,
    addr: SocketAddr,
) -> Option<linkerd_bridge::Accepted> {
    let permit = handshakes.acquire(addr.ip());
    let accepting = async {
        let certificate = proxy.certificates.certificate(&proxy.local.identity).await;
        let certificate = certificate
            .map_err(|error| hbone::ServeError::Certificate(error.to_string().into()))?;
        linkerd_bridge::accept(socket, &certificate, proxy.hbone.handshake_timeout).await
    };
    let (label, reason) = tokio::select! {
        biased;
        accepted = accepting => match accepted {
            Ok(accepted) => return Some(accepted),
            Err(AcceptError::Tls(error)) => {
                record_serve_error(proxy, addr, error);
                return None;
            }
            Err(error @ AcceptError::Header { .. }) => ("transport_header", error.to_string()),
        },
        () = permit.evicted() => ("other", "too many handshakes are pending".to_owned()),
    };
    proxy
        .recorder
        .record_tunnel_failure(addr, &Failure::ClientHandshake(reason.into()));
    proxy.recorder.count_handshake_failure(label);
    None
}

fn identify_peer(
    proxy: &Proxy,
    worker: WorkerId,
    (addr, identity): (SocketAddr, SpiffeId),
    authority: Authority,
) -> DownstreamPeer {
    let xds = proxy.state.read();
    let source = match xds.mesh.workload_by_ip(&proxy.local.network, addr.ip()) {
        Some(workload) if workload.identity == identity => WorkloadLabels::from_workload(workload),
        _ => WorkloadLabels::from_peer(None, &identity),
    };
    let propagated = PropagatedMetadata {
        default_host: authority.to_string().parse().ok(),
        ..PropagatedMetadata::default()
    };
    DownstreamPeer {
        scheme: "http",
        worker,
        addr,
        source: source.with_principal(identity.clone()),
        identity: Some(identity),
        authority,
        propagated,
        reach: Reach::AnyCluster,
    }
}
