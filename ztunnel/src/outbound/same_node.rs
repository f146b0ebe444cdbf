// SPDX-License-Identifier: Apache-2.0
//! From pod to pod of this node without a tunnel between them, where `SAME_NODE_SHORTCUT` allows it.
//!
//! ```text
//!  HBONE route to a pod served here ─► allowed? both certificates good? ─► arrives there like any other ─► relay
//!                                        └ any doubt: the tunnel, which says what is wrong
//! ```
//!
//! This process holds the keys of both pods: a handshake with itself would prove nothing that it does not know. What
//! it would have checked is checked here, all else is the destination's own: policy, limits, source address, record.
//! What ends a tunnel's connection ends this one: a policy, a revoked certificate of either pod, either pod's end.

use std::convert::Infallible;
use std::future::{pending, poll_fn};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;

use hbone::wire::{Authority, ConnectRequest};
use hbone::{Meter, relay_tcp};
use identity::{PeerRole, Standing, WorkloadCertificate};
use tokio::net::TcpStream;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{Instrument as _, debug_span};

use super::Caller;
use crate::connections::Tracked;
use crate::failure::Failure;
use crate::inbound::arrival::{Arrivals, Arrived};
use crate::proxy::PodProxy;
use crate::record::Security;
use crate::relaying::result_of;
use crate::route::Route;

/// Such a way.
pub(super) struct Shortcut {
    /// The application.
    pub(super) to: SocketAddr,
    pod: Arc<PodProxy>,
    /// Of the client, and of the destination.
    certificates: [(Arc<WorkloadCertificate>, PeerRole); 2],
}

/// A connection of two pods that is open at both.
pub(super) struct Local {
    arrived: Arrived,
    standings: [Standing; 2],
    _open: TaskTrackerToken,
}

/// Whether a route may be taken without its tunnel.
pub(super) fn shortcut(caller: &Caller<'_>, route: &Route) -> Option<Shortcut> {
    let Route::Hbone {
        authority: Authority::Addr(to),
        expected,
        workload,
        ..
    } = route
    else {
        return None;
    };
    let (shared, source) = (&caller.pod.shared, caller.source);
    let allowed = &shared.settings.same_node;
    if !allowed.allows(&source.namespace, &workload.namespace)
        // The destination would authorize by a source that the control plane has not confirmed.
        || !source.addresses.contains(&caller.peer.ip())
        || !workload.addresses.contains(&to.ip())
        || !expected.contains(&workload.identity)
    {
        return None;
    }
    let pod = shared.local.find(workload, to.ip())?;
    let client = shared.certificates.at_hand(&source.identity)?;
    let server = shared.certificates.at_hand(&workload.identity)?;
    let certificates = [(client, PeerRole::Client), (server, PeerRole::Server)];
    let all_good = certificates.iter().all(|(one, _)| one.is_good());
    all_good.then_some(Shortcut {
        to: *to,
        pod,
        certificates,
    })
}

impl Shortcut {
    /// Arrives at the destination's pod, as a stream of a tunnel would.
    pub(super) async fn open(
        &self,
        caller: &Caller<'_>,
        request: &ConnectRequest,
    ) -> Result<Local, Failure> {
        let span = debug_span!("inbound", id = format_args!("{:032x}", caller.trace), peer = %caller.source.identity);
        let standings = self.vouch()?;
        let open = self.pod.hold();
        let arrivals = Arrivals {
            pod: Arc::clone(&self.pod),
            worker: caller.worker,
            peer: caller.peer,
            reached: self.to,
            security: Security::SameNode,
        };
        let arrives = async {
            let permitted = arrivals.permit(request, &caller.source.identity).await?;
            permitted.connect(&self.pod, pending::<Infallible>()).await
        };
        // Until it is open here, the destination's end is only waited for by its own drain.
        let arrived = tokio::select! {
            biased;
            () = self.pod.cut() => return Err(Failure::Refused { to: self.to, status: 503 }),
            arrived = Box::pin(arrives.instrument(span)) => arrived,
        };
        let arrived = arrived.map_err(|status| Failure::Refused {
            to: self.to,
            status: status.as_u16(),
        })?;
        Ok(Local {
            arrived,
            standings,
            _open: open,
        })
    }

    fn vouch(&self) -> Result<[Standing; 2], Failure> {
        let [client, server] = &self.certificates;
        let vouch = |(certificate, role): &(Arc<WorkloadCertificate>, PeerRole)| {
            let unvouched = |reason| Failure::Unvouched {
                identity: certificate.identity().clone(),
                reason,
            };
            certificate.vouch(*role).map_err(unvouched)
        };
        Ok([vouch(client)?, vouch(server)?])
    }
}

impl Local {
    /// Relays until it ends; closes the destination's record and returns what the source's has to say.
    pub(super) async fn relay(
        self,
        client: TcpStream,
        meter: Arc<Meter>,
        mut at_source: Tracked,
    ) -> (Result<(), Failure>, Tracked) {
        let Self {
            arrived,
            mut standings,
            _open,
        } = self;
        let Arrived {
            application,
            record,
            mut tracked,
            ..
        } = arrived;
        let both = Arc::new(Meter::of_both_ends(&meter, record.meter()));
        // Whatever comes before the relay's own end drops it, and so resets both sides.
        let (source, destination) = tokio::select! {
            biased;
            // To the other pod, a stop in one looks like a reset.
            failure = poll_fn(|cx| at_source.poll_stopped(cx)) => match failure {
                Failure::Drained => (Err(failure), Err(Failure::Drained)),
                _ => (Err(failure), Ok(())),
            },
            failure = poll_fn(|cx| tracked.poll_stopped(cx)) => (Ok(()), Err(failure)),
            reason = withdrawn(&mut standings) => {
                (Err(Failure::Revoked(Arc::clone(&reason))), Err(Failure::Revoked(reason)))
            }
            outcome = relay_tcp(client, application, &both) => {
                (result_of(outcome.end.clone()), result_of(outcome.end))
            }
        };
        record.close(destination);
        (source, at_source)
    }
}

async fn withdrawn(standings: &mut [Standing]) -> Arc<str> {
    poll_fn(|cx| {
        let mut polled = standings.iter_mut().map(|one| one.poll_withdrawn(cx));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}
