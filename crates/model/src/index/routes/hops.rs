// SPDX-License-Identifier: Apache-2.0
//! The Services to which routes and ServiceProfiles make a waypoint connect, for checks of whether their pods admit it.

use kinds::ObjectKey;

use super::siblings::routes_for;
use crate::index::linkerd::routes::profiles_for;
use crate::index::state::State;
use crate::index::workloads::binding::waypoint_of;
use crate::index::workloads::hosts::service_of_host;
use crate::input::route::{ParentKey, Reference};
use crate::object::NamespacedName;

/// One backend of a route, with the waypoint of the route's parent Service.
pub(crate) struct WaypointHop<'s> {
    pub route: ObjectKey,
    pub field: String,
    pub parent: &'s NamespacedName,
    pub waypoint: NamespacedName,
    pub backend: NamespacedName,
    pub port: Option<u16>,
}

pub(crate) fn waypoint_hops(state: &State) -> Vec<WaypointHop<'_>> {
    let mut hops = Vec::new();
    for (parent, service) in state.workloads.services.objects().iter() {
        let Some(waypoint) = waypoint_of(state, parent, service) else {
            continue;
        };

        let key = ParentKey::Service(parent.clone());
        for attached in routes_for(state, &key)
            .into_iter()
            .chain(profiles_for(state, &key))
        {
            for (_, target) in attached.route.targets() {
                if let Some((backend, port)) = backend_service(state, &target.reference) {
                    hops.push(WaypointHop {
                        route: attached.id.name.key(attached.id.kind),
                        field: target.field.clone(),
                        parent,
                        waypoint: waypoint.clone(),
                        backend,
                        port,
                    });
                }
            }
        }
    }
    hops
}

fn backend_service(state: &State, reference: &Reference) -> Option<(NamespacedName, Option<u16>)> {
    match reference {
        Reference::Service { name, port } => Some((name.clone(), Some(*port))),
        Reference::Host { host, port } => Some((service_of_host(state, host)?, Some(*port))),
        Reference::Destination { host, port, .. } => Some((service_of_host(state, host)?, *port)),
        Reference::EgressNetwork { .. } | Reference::Invalid(_) => None,
    }
}
