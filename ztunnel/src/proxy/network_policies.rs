// SPDX-License-Identifier: Apache-2.0
//! Enforces NetworkPolicies on the real peer and port of a pod's traffic: when it starts, and after each change.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh::{Store, Workload};
use network_policy::{Denial, Direction, Endpoint, Flow, Protocol};
use proxy_core::network_policies::{check, count_denial, in_family_of, known_source, refresh};
use spiffe::SpiffeId;
use tokio::time::{Instant, timeout_at};

use super::connections::TrackedConnection;
use super::context::PodContext;
use crate::failure::Failure;
use crate::route;
use crate::route::required_keys::RequiredKeys;

/// How long a denied connection from an unknown address waits for its pod to be published. A packet filter would drop the
/// first SYN of a new pod, and pass a later one.
const UNKNOWN_SOURCE_WAIT: Duration = Duration::from_secs(2);

/// A flow, and the directions in which this proxy decides it.
#[derive(Debug, Clone)]
pub(crate) struct CheckedFlow {
    pub flow: Flow,
    pub directions: &'static [Direction],
}

impl CheckedFlow {
    pub(crate) fn outbound(flow: Flow) -> Self {
        Self {
            flow,
            directions: &[Direction::Egress],
        }
    }

    /// A tunnel has hidden the port from the source's CNI, and a gateway has no ztunnel, so its egress is decided here too.
    pub(crate) fn inbound(flow: Flow, identity: Option<&SpiffeId>) -> Self {
        let directions: &[_] = if identity.is_some() {
            &Direction::BOTH
        } else {
            &[Direction::Ingress]
        };
        Self { flow, directions }
    }

    /// Decides with the current labels.
    pub(crate) fn recheck(&mut self, store: &Store, network: &str) -> Result<(), Arc<Denial>> {
        refresh(store, network, &mut self.flow);
        check(store, &self.flow, self.directions).inspect_err(|denial| count_denial(denial))
    }

    /// Decides a new connection. If it is allowed, later changes are applied to it. The store must stay locked from
    /// before this call until after it, so that none is missed.
    pub(crate) fn admit(
        self,
        store: &Store,
        tracked: &TrackedConnection,
    ) -> Result<(), Arc<Denial>> {
        check(store, &self.flow, self.directions)?;
        tracked.set_flow(self);
        Ok(())
    }
}

pub(crate) fn denied(denial: Arc<Denial>) -> Failure {
    count_denial(&denial);
    Failure::NetworkPolicy(denial)
}

/// Traffic to a pod.
pub(crate) struct Inbound<'a> {
    pub peer: IpAddr,
    pub identity: Option<&'a SpiffeId>,
    /// The client that the peer claims to act for. Trusted only if the peer is a waypoint of the pod.
    pub claimed_caller: Option<IpAddr>,
    pub destination: SocketAddr,
    pub protocol: Protocol,
}

impl Inbound<'_> {
    pub(crate) async fn authorize(
        &self,
        pod: &PodContext,
        workload: &Workload,
        tracked: &TrackedConnection,
    ) -> Result<(), Failure> {
        if workload.network_policy.is_none() {
            return Ok(());
        }
        // Boxed, so that it does not enlarge the futures of a mesh that enforces none.
        Box::pin(self.enforce(pod, workload, tracked)).await
    }

    /// Like [`Self::authorize`], but waits for nothing, and records nothing.
    pub(crate) fn is_allowed(&self, pod: &PodContext, workload: &Workload) -> bool {
        workload.network_policy.is_none() || {
            let store = pod.shared.mesh.read();
            let flow = self.flow(&store, &pod.shared.settings.network, workload);
            let checked = CheckedFlow::inbound(flow, self.identity);
            check(&store, &checked.flow, checked.directions).is_ok()
        }
    }

    async fn enforce(
        &self,
        pod: &PodContext,
        workload: &Workload,
        tracked: &TrackedConnection,
    ) -> Result<(), Failure> {
        let shared = &pod.shared;
        let network = &*shared.settings.network;
        if let Some(on_demand) = &shared.on_demand {
            let required = |store: &Store| {
                let mut keys = RequiredKeys::default();
                keys.add_address(store, network, self.claimed_caller.unwrap_or(self.peer));
                if self.claimed_caller.is_some() {
                    keys.add_waypoint_check(store, workload, self.peer, network);
                }
                keys
            };
            on_demand.fetch(&shared.mesh, required).await?;
        }

        let mut changes = shared.mesh.changes();
        let deadline = Instant::now() + UNKNOWN_SOURCE_WAIT;
        loop {
            let (denial, is_known) = {
                let store = shared.mesh.read();
                let flow = self.flow(&store, network, workload);
                match CheckedFlow::inbound(flow, self.identity).admit(&store, tracked) {
                    Ok(()) => return Ok(()),
                    Err(denial) => (denial, self.source(&store, network, workload).is_ok()),
                }
            };
            if is_known || timeout_at(deadline, changes.changed()).await.is_err() {
                return Err(denied(denial));
            }
        }
    }

    /// The traffic as policies see it.
    pub(crate) fn flow(&self, store: &Store, network: &str, workload: &Workload) -> Flow {
        let source = self
            .source(store, network, workload)
            .unwrap_or_else(|ip| Endpoint {
                is_in_mesh: self.identity.is_some(),
                ..Endpoint::unknown(ip)
            });
        let address = in_family_of(source.ip, workload, self.destination.ip());
        Flow {
            source,
            destination: workload.policy_endpoint(address),
            protocol: self.protocol,
            port: self.destination.port(),
        }
    }

    /// The original client, or else its address, which no known workload has.
    fn source(
        &self,
        store: &Store,
        network: &str,
        workload: &Workload,
    ) -> Result<Endpoint, IpAddr> {
        let is_waypoint =
            |identity| route::is_trusted_waypoint(store, workload, network, (identity, self.peer));
        match self
            .claimed_caller
            .filter(|_| self.identity.is_some_and(is_waypoint))
        {
            Some(caller) => known_source(store, network, caller, None).ok_or(caller),
            None => known_source(store, network, self.peer, self.identity).ok_or(self.peer),
        }
    }
}

/// Whether both ends of a suspended connection have been looked up. If not, requests them.
pub(super) fn can_resume(pod: &PodContext, checked: &CheckedFlow) -> bool {
    let shared = &pod.shared;
    shared.on_demand.as_ref().is_none_or(|on_demand| {
        on_demand.prefetch(&shared.mesh, |store| {
            let mut keys = RequiredKeys::default();
            for end in [&checked.flow.source, &checked.flow.destination] {
                keys.add_address(store, &shared.settings.network, end.ip);
            }
            keys
        })
    })
}

/// Closes the pod's connections that are no longer allowed.
pub(crate) fn reauthorize(pod: &PodContext) {
    let store = pod.shared.mesh.read();
    if store.enforces_network_policy() {
        pod.connections
            .recheck_flows(&store, &pod.shared.settings.network);
    }
}
