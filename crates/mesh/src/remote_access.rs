// SPDX-License-Identifier: Apache-2.0
//! Decides which cluster's waypoint a request passes, if linked clusters share its service.
//!
//! On one network the client's proxy connects to the other cluster's waypoint itself. Across networks it says which proxy
//! the request has passed, and the east-west gateway decides.

use std::sync::Arc;

use rand::Rng;
use spiffe::SpiffeId;

use crate::balance::{self, Candidate, NoEndpoint, Upstream};
use crate::cluster_waypoints::RemoteWaypoint;
use crate::{PickContext, Service, Store, Workload};

/// The port on which waypoints accept tunnels.
const WAYPOINT_PORT: u16 = 15008;

/// How a request may reach the endpoints of other clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RemoteAccess {
    /// Not at all: it has come from another cluster, and could loop.
    None,
    /// Without their waypoints, because the service's policies apply to it here.
    Direct,
    /// Through those of their waypoints that ingress gateways must use.
    Ingress,
    /// Through their waypoints, where they have one.
    Client,
    /// Only through their waypoints, which replace an unusable one of this cluster.
    Failover,
}

impl RemoteAccess {
    /// The waypoint of its own cluster through which an endpoint must be reached.
    pub fn waypoint_for<'s>(
        self,
        service: &'s Service,
        endpoint: &Workload,
    ) -> Option<&'s RemoteWaypoint> {
        let mut remote = service.cluster_waypoints.as_ref()?.remote.iter();
        let waypoint = remote.find(|waypoint| *waypoint.cluster_id == *endpoint.cluster_id)?;
        match self {
            Self::None | Self::Direct => None,
            Self::Ingress => waypoint.for_ingress.then_some(waypoint),
            Self::Client | Self::Failover => Some(waypoint),
        }
    }

    /// Removes the candidates that the request cannot reach.
    ///
    /// # Errors
    /// If none is left.
    pub fn retain(
        self,
        candidates: &mut Vec<Candidate<'_>>,
        service: &Service,
        source: &Workload,
    ) -> Result<(), NoEndpoint> {
        if self == Self::None {
            candidates.retain(|(endpoint, _)| {
                endpoint.network == source.network && endpoint.cluster_id == source.cluster_id
            });
        } else if self == Self::Failover || service.cluster_waypoints.is_some() {
            candidates.retain(|(endpoint, _)| match self.waypoint_for(service, endpoint) {
                Some(waypoint) => {
                    endpoint.network != source.network || !waypoint.instances.is_empty()
                }
                None => self != Self::Failover,
            });
        }

        match self {
            _ if !candidates.is_empty() => Ok(()),
            Self::None => Err(NoEndpoint::Locality),
            _ => Err(NoEndpoint::NoRemoteWaypoint),
        }
    }
}

impl RemoteWaypoint {
    /// Picks one of its pods on this network.
    ///
    /// # Errors
    /// If none is known and untried.
    pub fn pick(
        &self,
        store: &Store,
        context: PickContext<'_>,
        rng: &mut impl Rng,
    ) -> Result<Upstream, NoEndpoint> {
        let pods = self.instances.iter().filter_map(|uid| store.workload(uid));
        let mut candidates = Vec::from_iter(pods.map(|pod| (pod, WAYPOINT_PORT)));
        candidates.retain(|candidate| !context.tried.contains(&balance::endpoint(candidate)));
        let candidates = balance::without_ejected(candidates, context);

        let load =
            |candidate: &Candidate<'_>| context.health.load(&balance::endpoint(candidate)).into();
        let (pod, port) =
            balance::pick_p2c(&candidates, |_| 1, load, rng).ok_or(NoEndpoint::NoRemoteWaypoint)?;
        Ok(Upstream {
            workload: Arc::clone(pod),
            port,
            service: None,
        })
    }
}

impl Service {
    /// Whether a request needs only one waypoint, and other clusters have one too.
    pub fn has_equivalent_waypoints(&self) -> bool {
        let waypoints = self.cluster_waypoints.as_ref();
        waypoints.is_some_and(|waypoints| waypoints.single && !waypoints.remote.is_empty())
    }

    /// Whether its waypoint may send a request from another cluster on to a remote endpoint, if this cluster has none. The
    /// next cluster then sees a waypoint as the peer, so the request cannot loop.
    pub fn may_cross_again(&self, peer: Option<&SpiffeId>) -> bool {
        let knows_waypoints = self
            .cluster_waypoints
            .as_ref()
            .is_some_and(|waypoints| !waypoints.trusted.is_empty());
        self.has_equivalent_waypoints()
            && knows_waypoints
            && peer.is_some_and(|peer| !self.trusts_waypoint(peer))
    }

    /// Whether it is headless, so that clients on other networks dial its members as local ones do, without its waypoint.
    /// Not if ingress gateways must use that, because they could pass for such clients.
    pub fn has_direct_members(&self) -> bool {
        self.vips.is_empty() && !self.ingress_use_waypoint
    }

    /// Whether a verified peer is the service's waypoint in another cluster, and may skip this cluster's.
    pub fn trusts_waypoint(&self, peer: &SpiffeId) -> bool {
        let waypoints = self.cluster_waypoints.as_ref();
        waypoints.is_some_and(|waypoints| waypoints.trusted.contains(peer))
    }

    /// Whether a verified peer is an ingress gateway of another cluster, and may skip the waypoint. `east_west` is the pod that
    /// relays it.
    pub fn admits_ingress(&self, peer: &SpiffeId, east_west: &Workload) -> bool {
        let waypoints = self.cluster_waypoints.as_ref();
        waypoints.is_some_and(|waypoints| waypoints.admits_ingress)
            && east_west.remote_ingresses.contains(peer)
    }
}
