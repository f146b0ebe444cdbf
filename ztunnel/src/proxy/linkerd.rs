// SPDX-License-Identifier: Apache-2.0
//! Inbound Linkerd mutual TLS (sidecar → port 4143 of the pod): authenticate, read the transport header, then continue like
//! an HBONE stream to the header's port. The capture rules deliver these connections to the plaintext listener.

use std::convert::Infallible;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use hbone::wire::ConnectRequest;
use linkerd_bridge::{AcceptError, Accepted};
use mesh::Workload;
use ops::workers::WorkerId;
use proxy_core::log_throttle::ThrottleDecision;
use spiffe::SpiffeId;
use tokio::net::TcpStream;
use tracing::warn;

use super::connections::LINKERD;
use super::context::PodContext;
use super::inbound::connection::{AppConnection, InboundContext};
use super::inbound::{HANDSHAKES_REFUSED, tunnel_result};
use super::relay::relay_linkerd;
use crate::failure::Failure;
use crate::route::{self, InboundRouteError};
use crate::telemetry::{Reporter, Security};

/// Whether a connection to `port` of the workload begins with Linkerd's handshake.
pub(super) fn is_inbound_port(workload: &Workload, port: u16) -> bool {
    let linkerd = workload.linkerd.as_ref();
    linkerd.is_some_and(|linkerd| !linkerd.sidecar && linkerd.inbound_port == port)
}

/// Serves a connection to `local_addr`, an address of `workload`. The socket is reset unless the relay finishes.
pub(super) async fn serve(
    pod: &Arc<PodContext>,
    worker: WorkerId,
    socket: TcpStream,
    (peer, local_addr): (SocketAddr, SocketAddr),
    workload: Arc<Workload>,
) {
    let ctx = InboundContext {
        pod: Arc::clone(pod),
        worker,
        peer,
        local_addr,
        security: Security::MutualTls,
        protocol: LINKERD,
    };
    // Boxed: the setup future is large and short-lived, while the relay may run for days.
    let opening = Box::pin(async move {
        let accepted = accept(&ctx, socket, &workload.identity).await?;
        let app = open(&ctx, &workload, &accepted).await?;
        Some((accepted.stream, app))
    });
    let Some((stream, app)) = opening.await else {
        return;
    };
    let AppConnection {
        application,
        record,
        mut tracked,
        _permit: permit,
    } = app;
    // The accepted socket already holds one.
    drop(permit);
    let ending = relay_linkerd(application, stream, record.meter(), &mut tracked).await;
    ending.finish(record, &tracked, None, None);
}

/// Authenticates the client and reads its header. Returns `None` after a failure, which has been recorded.
async fn accept(ctx: &InboundContext, socket: TcpStream, own: &SpiffeId) -> Option<Accepted> {
    let (pod, peer, local_addr) = (&ctx.pod, ctx.peer, ctx.local_addr);
    let half_open = pod.limiters.half_open_tunnels.acquire(peer.ip());
    let accepting = async {
        let certificate = pod.certificate(own).await;
        let certificate = certificate.map_err(|error| Failure::Certificate {
            identity: own.clone(),
            error: Box::new(error),
        })?;
        let limit = pod.shared.settings.hbone.handshake_timeout;
        Ok(linkerd_bridge::accept(socket, &certificate, limit).await)
    };
    let accepted = tokio::select! {
        biased;
        accepted = accepting => accepted,
        () = half_open.evicted() => {
            pod.record_eviction(peer, local_addr);
            return None;
        }
    };
    let failure = match accepted {
        Ok(Ok(accepted)) => return Some(accepted),
        Ok(Err(AcceptError::Header {
            peer: identity,
            error,
        })) => {
            metrics::counter!(HANDSHAKES_REFUSED, "reason" => "transport_header").increment(1);
            let failure = Failure::TransportHeader(Box::new(error));
            pod.record_stream_rejection(&identity, peer, local_addr, &failure);
            return None;
        }
        Ok(Err(AcceptError::Tls(error))) => tunnel_result(pod, peer, Err(error)).err()?,
        Err(failure) => failure,
    };
    pod.record_rejection(Reporter::Destination, peer, local_addr, &failure);
    None
}

/// Authorizes the connection and connects to the application. Returns `None` after a failure, which has been recorded.
async fn open(
    ctx: &InboundContext,
    workload: &Workload,
    accepted: &Accepted,
) -> Option<AppConnection> {
    let (pod, Accepted { peer, header, .. }) = (&ctx.pod, accepted);
    if let Some(name) = &header.name {
        let failure = InboundRouteError::NotAGateway(name.clone()).into();
        pod.record_stream_rejection(peer, ctx.peer, ctx.local_addr, &failure);
        return None;
    }
    let destination = SocketAddr::new(ctx.local_addr.ip(), header.port);
    let authorized = ctx
        .authorize(&ConnectRequest::new(destination.into()), peer)
        .await;
    let result = if authorized.is_ok() {
        "allowed"
    } else {
        "refused"
    };
    report_bypass(ctx, workload, (peer, destination), result);
    let connected = authorized.ok()?.connect(pod, pending::<Infallible>()).await;
    connected.ok().map(|(app, _workload)| app)
}

/// Counts and logs a connection that should have gone through a waypoint. Policy decides whether it is refused.
fn report_bypass(
    ctx: &InboundContext,
    workload: &Workload,
    (identity, destination): (&SpiffeId, SocketAddr),
    result: &'static str,
) {
    let pod = &ctx.pod;
    let service =
        route::service_behind_waypoint(&pod.shared.mesh.read(), workload, destination.port());
    if service.is_none() && workload.waypoint.is_none() {
        return;
    }
    let service = service
        .as_ref()
        .map_or("unknown", |service| &service.hostname);
    metrics::counter!(
        "culvert_linkerd_waypoint_bypasses_total",
        "destination_service" => service.to_owned(), "result" => result,
    )
    .increment(1);
    if let ThrottleDecision::Log { suppressed } = pod.limiters.bypass_log.check(Instant::now()) {
        let (src, dst) = (ctx.peer, destination);
        warn!(pod = %pod.info, %src, %dst, %identity, service, result, suppressed, "a Linkerd sidecar bypassed the waypoint");
    }
}
