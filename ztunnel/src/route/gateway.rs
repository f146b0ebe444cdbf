// SPDX-License-Identifier: Apache-2.0
//! Routing to other clusters: picks the network gateway, the CONNECT authority, and the identities expected at both tunnel
//! ends.
//!
//! Addresses of another network are not routable here, so both CONNECT requests name the service by host name. The
//! gateway is trusted only with that name: the destination authenticates directly to the source, with one of the
//! service's identities.

use std::net::SocketAddr;
use std::sync::Arc;

use hbone::wire::Authority;
use mesh::balance::{PortRule, Upstream, server_identities};
use mesh::cluster_waypoints::RemoteWaypoint;
use mesh::{Service, Store};
use rand::Rng;

use super::{
    DialTarget, GatewayRole, Route, RouteError, RouteInput, pick_gateway, preferred_family,
};

/// Routes to an endpoint or waypoint that is on a different network than the source.
pub(super) fn through_gateway(
    store: &Store,
    input: &RouteInput<'_>,
    upstream: Upstream,
    addressed: Option<&Arc<Service>>,
    rng: &mut impl Rng,
) -> Result<Route, RouteError> {
    let Upstream {
        workload,
        port,
        service,
    } = upstream;
    let network = || Arc::clone(&workload.network);
    let Some(reference) = &workload.network_gateway else {
        return Err(RouteError::NoGateway {
            workload: workload.uid.clone(),
            network: network(),
        });
    };
    let Some(addressed) = addressed else {
        return Err(RouteError::NotAService {
            workload: workload.uid.clone(),
            network: network(),
        });
    };
    let serving = service.as_ref().unwrap_or(addressed);
    if serving.subject_alt_names.is_empty() {
        return Err(RouteError::NoIdentities {
            service: serving.key(),
            network: network(),
        });
    }
    let role = GatewayRole::NetworkGateway;
    let hop = pick_gateway(store, reference, input, PortRule::Defined, role, rng)?;
    let family = preferred_family(reference, input);
    let target = DialTarget::choose(&hop.workload, hop.service.as_deref(), family)?;
    let expected_inner = serving.subject_alt_names.iter().cloned().collect();
    let authority = match &addressed.member_of {
        Some(host) => Authority::Host(host.to_string(), port),
        None => service_authority(addressed, input),
    };
    Ok(target.route(family, |ip| Route::Gateway {
        tunnel: SocketAddr::new(ip, hop.port),
        authority,
        expected: server_identities(&hop.workload, hop.service.as_deref()),
        gateway: hop.workload,
        expected_inner,
        workload,
        port,
        service: Arc::clone(addressed),
    }))
}

/// Routes to the service's waypoint in another cluster of this network, which may not know the service's local address.
pub(super) fn through_remote_waypoint(
    store: &Store,
    input: &RouteInput<'_>,
    waypoint: &RemoteWaypoint,
    service: &Arc<Service>,
    rng: &mut impl Rng,
) -> Result<Route, RouteError> {
    let hop = waypoint.pick(store, input.pick_context, rng);
    let hop = hop.map_err(|reason| RouteError::NoEndpoint {
        service: service.key(),
        reason,
    })?;

    let family = input.destination.ip();
    let target = DialTarget::choose(&hop.workload, None, family)?;
    Ok(target.route(family, |ip| Route::Waypoint {
        tunnel: SocketAddr::new(ip, hop.port),
        authority: service_authority(service, input),
        expected: server_identities(&hop.workload, None),
        waypoint: hop.workload,
        service: Some(Arc::clone(service)),
    }))
}

fn service_authority(service: &Service, input: &RouteInput<'_>) -> Authority {
    Authority::Host(
        service.hostname.to_ascii_lowercase(),
        input.destination.port(),
    )
}
