// SPDX-License-Identifier: Apache-2.0
//! Same-node shortcut: connects two pods of this node without a tunnel, if `SAME_NODE_SHORTCUT` allows it.
//!
//! ```text
//!  HBONE route to a local pod ─► allowed, both certificates valid? ─► normal inbound path ─► relay
//!                                  └ otherwise: HBONE, whose handshake reports any error
//! ```
//!
//! This process holds the keys of both pods, so a handshake with itself would prove nothing. The handshake's
//! certificate checks are made here. The destination's inbound path does the rest: policy, limits, source address and
//! record. As with a tunnel, the connection ends on a policy change, or when either pod is removed or its certificate
//! is revoked.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use hbone::wire::{Authority, ConnectRequest};
use hbone::{Meter, SocketPair, ValidityState};
use identity::{PeerRole, PeerValidity, WorkloadCertificate};
use tokio::net::TcpStream;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{Instrument as _, debug_span};

use super::OutboundContext;
use crate::failure::Failure;
use crate::proxy::connections::{SAME_NODE, TrackedConnection};
use crate::proxy::context::PodContext;
use crate::proxy::inbound::connection::{AppConnection, InboundContext};
use crate::proxy::relay::{Ending, SocketsEnd, relay_sockets};
use crate::proxy::suspended::{ConnectionState, PodId, SameNodeState};
use crate::route::Route;
use crate::telemetry::Security;

/// A same-node path to a destination pod.
pub(super) struct Shortcut {
    /// The address of the application.
    pub(super) to: SocketAddr,
    pod: Arc<PodContext>,
    /// The client's and the destination's certificate.
    certificates: [(Arc<WorkloadCertificate>, PeerRole); 2],
}

/// A same-node connection that is open in both pods.
pub(crate) struct SameNodeConnection {
    /// The destination.
    pub pod: Arc<PodContext>,
    pub app: AppConnection,
    /// Of the client and the destination.
    pub validity: [PeerValidity; 2],
    pub _drain_guard: TaskTrackerToken,
}

/// Returns the shortcut if the route may skip its tunnel.
pub(super) fn shortcut(ctx: &OutboundContext<'_>, route: &Route) -> Option<Shortcut> {
    let Route::Hbone {
        authority: Authority::Addr(to),
        expected,
        workload,
        ..
    } = route
    else {
        return None;
    };
    let (shared, source) = (&ctx.pod.shared, ctx.source);
    let allowed = &shared.settings.same_node;
    if !allowed.allows(&source.namespace, &workload.namespace)
        // The destination would authorize by a source that the control plane has not confirmed.
        || !source.addresses.contains(&ctx.peer.ip())
        || !workload.addresses.contains(&to.ip())
        || !expected.contains(&workload.identity)
    {
        return None;
    }
    let pod = shared.local_pods.find(workload, to.ip())?;
    let client = shared.certificates.cached(&source.identity)?;
    let server = shared.certificates.cached(&workload.identity)?;
    let certificates = [(client, PeerRole::Client), (server, PeerRole::Server)];
    let all_valid = certificates
        .iter()
        .all(|(certificate, _)| certificate.is_valid());
    all_valid.then_some(Shortcut {
        to: *to,
        pod,
        certificates,
    })
}

impl Shortcut {
    /// Enters the destination pod's inbound path, as a tunnel stream would.
    pub(super) async fn open(
        &self,
        ctx: &OutboundContext<'_>,
        request: &ConnectRequest,
    ) -> Result<SameNodeConnection, Failure> {
        let span = debug_span!("inbound", id = format_args!("{:032x}", ctx.trace), peer = %ctx.source.identity);
        let validity = self.verify_certificates()?;
        let drain_guard = self.pod.drain_guard();
        let inbound = InboundContext {
            pod: Arc::clone(&self.pod),
            worker: ctx.worker,
            peer: ctx.peer,
            local_addr: self.to,
            security: Security::SameNode,
            protocol: SAME_NODE,
        };
        let connecting = async {
            let authorized = inbound.authorize(request, &ctx.source.identity).await?;
            authorized.connect(&self.pod, pending::<Infallible>()).await
        };
        // Until the connection is open, the destination's drain only waits for it, so check for an abort here.
        let app = tokio::select! {
            biased;
            () = self.pod.aborted() => return Err(Failure::SameNodeRejected { to: self.to, status: 503 }),
            app = Box::pin(connecting.instrument(span)) => app,
        };
        let (app, _) = app.map_err(|status| Failure::SameNodeRejected {
            to: self.to,
            status: status.as_u16(),
        })?;
        Ok(SameNodeConnection {
            pod: Arc::clone(&self.pod),
            app,
            validity,
            _drain_guard: drain_guard,
        })
    }

    fn verify_certificates(&self) -> Result<[PeerValidity; 2], Failure> {
        let [client, server] = &self.certificates;
        let verify = |(certificate, role): &(Arc<WorkloadCertificate>, PeerRole)| {
            let invalid = |reason| Failure::InvalidCertificate {
                identity: certificate.identity().clone(),
                reason,
            };
            certificate.verify(*role).map_err(invalid)
        };
        Ok([verify(client)?, verify(server)?])
    }
}

impl SameNodeConnection {
    /// Relays until the connection ends. Closes or suspends the destination's record and returns the ending for the
    /// source's record.
    pub(super) async fn relay(
        self,
        client: TcpStream,
        unsent: Option<Box<[Bytes; 2]>>,
        meter: Arc<Meter>,
        mut source_tracked: TrackedConnection,
    ) -> (Ending, TrackedConnection) {
        let Self {
            pod,
            app,
            mut validity,
            _drain_guard,
        } = self;
        let AppConnection {
            application,
            record,
            mut tracked,
            _permit,
        } = app;
        let both = Arc::new(Meter::for_both_ends(&meter, record.meter()));
        // The relay may be dropped before its first poll.
        let _ = (client.set_zero_linger(), application.set_zero_linger());
        let sockets = SocketPair {
            near: client,
            far: application,
            unsent,
        };
        let closed = |result| Ending::Closed(result);
        // Any branch that completes before the relay drops it, which resets both sides. A stop in one pod appears as a
        // reset to the other, and a drain applies to both.
        let relay = relay_sockets(sockets, &both, &mut source_tracked);
        let (source, destination) = tokio::select! {
            biased;
            failure = poll_fn(|cx| tracked.poll_stopped(cx)) => match failure {
                Failure::Drained => (closed(Err(Failure::Drained)), closed(Err(failure))),
                _ => (closed(Ok(())), closed(Err(failure))),
            },
            reason = revoked(&mut validity) => {
                let revoked = || closed(Err(Failure::Revoked(Arc::clone(&reason))));
                (revoked(), revoked())
            }
            end = relay => match end {
                SocketsEnd::Stopped(Failure::Drained) => {
                    (closed(Err(Failure::Drained)), closed(Err(Failure::Drained)))
                }
                SocketsEnd::Stopped(failure) => (closed(Err(failure)), closed(Ok(()))),
                SocketsEnd::Ended(end) => (end.clone().into(), end.into()),
                SocketsEnd::Suspended(suspended) => (Ending::Sockets(suspended), closed(Ok(()))),
            },
        };
        let Ending::Sockets(mut suspended) = source else {
            destination.finish(record, &tracked, None, None);
            return (source, source_tracked);
        };
        let [Some(client), Some(server)] = validity.each_ref().map(ValidityState::export) else {
            let revoked = || Err(Failure::Revoked("a certificate was revoked".into()));
            record.close(revoked());
            return (closed(revoked()), source_tracked);
        };
        suspended.same_node = Some(SameNodeState {
            pod: PodId::of(&pod),
            connection: ConnectionState::export(record, &tracked, None, None),
            client,
            server,
        });
        (Ending::Sockets(suspended), source_tracked)
    }
}

async fn revoked(validity: &mut [PeerValidity]) -> Arc<str> {
    poll_fn(|cx| {
        let mut polled = validity.iter_mut().map(|peer| peer.poll_revoked(cx));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}
