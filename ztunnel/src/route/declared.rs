// SPDX-License-Identifier: Apache-2.0
//! Endpoints that a user declared at an address that Kubernetes assigned.
//!
//! An EndpointSlice, WorkloadEntry or ServiceEntry can name the address of a mesh pod or a cluster IP, or a host name that
//! resolves to one. The connection then takes the route of a client that dials that address, with its tunnel and waypoint.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hbone::wire::Authority;
use mesh::{AddressOwner, Service, Store, Workload};
use rand::Rng;

use super::{Route, RouteError, RouteInput, canonical, to_destination};

/// The longest useful chain is a host name, a cluster IP, a hand-written slice and a pod.
const MAX_STEPS: usize = 3;

/// The address that a route connects to, if it is that of a declared endpoint.
pub fn declared_address(route: &Route) -> Option<SocketAddr> {
    declared(route).map(|(address, ..)| address)
}

fn declared(route: &Route) -> Option<(SocketAddr, &Workload, Option<&Arc<Service>>)> {
    match route {
        Route::Direct {
            destination: address,
            workload,
            service,
        }
        | Route::Hbone {
            authority: Authority::Addr(address),
            workload,
            service,
            ..
        } if workload.is_declared() => Some((canonical(*address), workload, service.as_ref())),
        _ => None,
    }
}

/// The node may lead the address of a Service that is not yet announced to a mesh pod, so it gets no plaintext.
pub(super) fn check_announced(
    store: &Store,
    source: &Workload,
    ip: IpAddr,
) -> Result<(), RouteError> {
    let is_cluster_ip = source
        .service_ranges
        .iter()
        .any(|range| range.contains(&ip));
    if is_cluster_ip && store.kubernetes_owner(&source.network, ip).is_none() {
        return Err(RouteError::UnknownService(ip));
    }
    Ok(())
}

/// Replaces a route to a declared endpoint by the route to the mesh pod or Service that has its address. Rejects plaintext to a
/// Service that is not announced.
pub fn reroute_declared(
    store: &Store,
    input: &RouteInput<'_>,
    mut route: Route,
    rng: &mut impl Rng,
) -> Route {
    let mut steps = 0;
    while let Some((destination, endpoint, service)) = declared(&route)
        && let Some(owner) = store.kubernetes_owner(input.network, destination.ip())
    {
        let (uid, addressed) = (endpoint.uid.clone(), service.cloned());
        steps += 1;
        if steps > MAX_STEPS {
            return Route::Rejected {
                reason: RouteError::EndpointLoop(destination),
                service: addressed,
            };
        }
        let direct = RouteInput {
            destination,
            ..*input
        };
        route = to_destination(store, &direct, rng);
        if let AddressOwner::Workload(_) = owner {
            if let Route::Hbone {
                workload, service, ..
            }
            | Route::Direct {
                workload, service, ..
            } = &mut route
            {
                // Retries and health tracking identify an endpoint by the UID under which it was picked.
                Arc::make_mut(workload).uid = uid;
                *service = addressed;
            }
            break;
        }
    }

    if let Route::Passthrough { destination } | Route::Direct { destination, .. } = &route
        && let Err(reason) = check_announced(store, input.source, destination.ip())
    {
        return Route::Rejected {
            reason,
            service: None,
        };
    }
    route
}
