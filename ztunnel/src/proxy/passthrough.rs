// SPDX-License-Identifier: Apache-2.0
//! Inbound plaintext (port 15006, client → pod): authorize, connect, relay.
//!
//! A connection that did not come through a tunnel has no identity; authorization policies decide whether it is
//! allowed.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use futures_util::TryFutureExt as _;
use hbone::SocketPair;
use network_policy::Protocol;
use ops::workers::WorkerId;
use tokio::net::TcpStream;

use super::connections::{ConnectionView, TCP, TrackedConnection};
use super::context::{PodContext, reset};
use super::judge::{Detour, InboundAttributes};
use super::relay::{Ending, relay_sockets};
use super::{linkerd, network_policies};
use crate::failure::Failure;
use crate::route;
use crate::telemetry::{
    ConnectionInfo, ConnectionLabels, ConnectionRecord, PeerLabels, Reporter, Security,
};

/// Serves a plaintext connection. `destination` is its original destination.
pub(crate) async fn serve(
    pod: Arc<PodContext>,
    worker: WorkerId,
    socket: TcpStream,
    peer: SocketAddr,
    destination: SocketAddr,
) {
    if let Err(failure) = handle(&pod, worker, socket, peer, destination).await {
        pod.record_rejection(Reporter::Destination, peer, destination, &failure);
    }
}

/// Returns only failures that occur before the record is opened; later ones close the record.
async fn handle(
    pod: &Arc<PodContext>,
    worker: WorkerId,
    client: TcpStream,
    peer: SocketAddr,
    destination: SocketAddr,
) -> Result<(), Failure> {
    if pod.proxy_ports().contains(destination.port()) {
        reset(client);
        return Err(Failure::Loop(destination));
    }
    let workload = match pod.workload_for_plaintext(destination.ip()).await {
        Ok(workload) => workload,
        Err(failure) => {
            reset(client);
            return Err(failure);
        }
    };
    if linkerd::is_inbound_port(&workload, destination.port()) {
        // Boxed, so that it does not enlarge the future of a plaintext connection.
        Box::pin(linkerd::serve(
            pod,
            worker,
            client,
            (peer, destination),
            workload,
        ))
        .await;
        return Ok(());
    }

    let plaintext = PlaintextClient {
        pod,
        worker,
        workload: &workload,
        peer,
        destination,
        protocol: Protocol::Tcp,
    };
    let Some(Admitted {
        record,
        tracked,
        detour,
    }) = plaintext.admit(TCP).await
    else {
        reset(client);
        return Ok(());
    };

    let application = match detour {
        None => pod.connect_to_app(destination, peer.ip()).await,
        Some(detour) => Box::pin(detour.connect(pod, worker, &workload, destination)).await,
    };
    let application = match application {
        Ok(application) => application,
        Err(failure) => {
            reset(client);
            record.close(Err(failure));
            return Ok(());
        }
    };
    // The pod's socket is the near side, so the bytes sent are counted from the pod's view.
    let sockets = SocketPair {
        near: application,
        far: client,
        unsent: None,
    };
    relay(pod, sockets, destination, record, tracked).await;
    Ok(())
}

/// Whether plaintext from `peer` would be passed to the application at `destination`. False if that is not known yet.
pub(crate) fn would_reach_application(
    pod: &PodContext,
    peer: IpAddr,
    destination: SocketAddr,
) -> bool {
    let Ok(workload) = pod.try_workload_for_address(destination.ip()) else {
        return false;
    };
    let attrs = InboundAttributes::new(peer, None, destination, Protocol::Tcp);
    let inbound = network_policies::Inbound {
        peer,
        identity: None,
        claimed_caller: None,
        destination,
        protocol: Protocol::Tcp,
    };
    !linkerd::is_inbound_port(&workload, destination.port())
        && inbound.is_allowed(pod, &workload)
        && pod.allows_directly(&attrs)
}

/// A connection or a UDP flow that did not come through a tunnel.
pub(super) struct PlaintextClient<'a> {
    pub pod: &'a PodContext,
    pub worker: WorkerId,
    pub workload: &'a mesh::Workload,
    pub peer: SocketAddr,
    pub destination: SocketAddr,
    pub protocol: Protocol,
}

/// A [`PlaintextClient`] that policy allows.
pub(super) struct Admitted {
    pub record: ConnectionRecord,
    pub tracked: TrackedConnection,
    pub detour: Option<Box<Detour>>,
}

impl PlaintextClient<'_> {
    /// Records, tracks and authorizes it. `None` if it is denied. `transport` is its [`ConnectionView::protocol`].
    pub(super) async fn admit(self, transport: &'static str) -> Option<Admitted> {
        let record = self.open_record();
        let Self {
            pod,
            worker,
            workload,
            peer,
            destination,
            protocol,
        } = self;
        let attrs = InboundAttributes::new(peer.ip(), None, destination, protocol);
        let view = ConnectionView {
            src: peer,
            original_dst: None,
            actual_dst: destination,
            protocol: transport,
            verdict: None,
            direct_to: None,
        };
        let tracked = pod.connections.track(worker, Some(attrs.clone()), view);

        let inbound = network_policies::Inbound {
            peer: peer.ip(),
            identity: None,
            claimed_caller: None,
            destination,
            protocol,
        };
        match inbound
            .authorize(pod, workload, &tracked)
            .and_then(|()| pod.authorize(&attrs, &tracked))
            .await
        {
            Ok(detour) => Some(Admitted {
                record,
                tracked,
                detour,
            }),
            Err(denied) => {
                record.close(Err(denied));
                None
            }
        }
    }

    fn open_record(&self) -> ConnectionRecord {
        let Self {
            pod,
            worker,
            workload,
            peer,
            destination,
            protocol,
        } = *self;
        pod.prefetch_labels(workload, peer.ip());
        let (source, service) = {
            let store = pod.shared.mesh.read();
            let source = store
                .workload_by_ip(&pod.shared.settings.network, peer.ip())
                .map(|source| PeerLabels::from_workload(source));
            let candidates = route::candidate_services(&store, workload);
            let service =
                route::destination_service(&candidates, workload, destination.port(), None);
            (
                source.unwrap_or_default(),
                service.as_deref().map(Into::into),
            )
        };
        pod.shared.recorder.open(
            worker,
            ConnectionInfo {
                labels: ConnectionLabels {
                    reporter: Reporter::Destination,
                    source,
                    destination: PeerLabels::with_identity_of(workload),
                    service,
                    security: Security::Unknown,
                    is_detour: false,
                    protocol,
                },
                source: peer,
                destination,
                authority: None,
            },
        )
    }
}

/// Relays until the connection ends.
pub(super) async fn relay(
    pod: &PodContext,
    sockets: SocketPair,
    destination: SocketAddr,
    record: ConnectionRecord,
    mut tracked: TrackedConnection,
) {
    let end = Box::pin(relay_sockets(sockets, record.meter(), &mut tracked)).await;
    pod.hints.record(destination, record.meter());
    Ending::from(end).finish(record, &tracked, None, None);
}
