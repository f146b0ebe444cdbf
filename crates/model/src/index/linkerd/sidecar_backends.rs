// SPDX-License-Identifier: Apache-2.0
//! Resolves the backends of routes for sidecars. As in Linkerd, a port that the Service lacks is that port of its pods.

use proto::waypoint as wire;

use crate::index::state::State;
use crate::index::workloads::binding::waypoint_of;
use crate::input::kubernetes::service::Service;
use crate::input::route::tables::{Resolver, ServedService};
use crate::input::route::{Reference, ResolveError, RouteId, TrafficKind};
use crate::object::NamespacedName;

pub(super) struct SidecarResolver<'a>(pub(super) &'a State);

/// Whether a port leads to the same port of the Service's pods. With a waypoint it does not, because it would bypass that.
pub(super) fn is_pod_port(
    state: &State,
    name: &NamespacedName,
    service: &Service,
    port: u16,
) -> bool {
    !service.ports.is_empty()
        && service.ports.iter().all(|declared| declared.port != port)
        && waypoint_of(state, name, service).is_none()
}

impl Resolver for SidecarResolver<'_> {
    fn is_at_gateway(&self) -> bool {
        false
    }

    fn policy(
        &self,
        service: &ServedService<'_>,
        port: u16,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError> {
        Resolver::policy(self.0, service, port)
    }

    fn resolve(
        &self,
        route: &RouteId,
        reference: &Reference,
        traffic: (Option<u16>, TrafficKind),
    ) -> Result<wire::Destination, ResolveError> {
        let Self(state) = *self;
        let resolved = state.resolve(route, reference, traffic);
        if resolved.is_err()
            && let Reference::Service { name, port } = reference
            && let Some(service) = state.workloads.services.get(name)
            && is_pod_port(state, name, service, *port)
        {
            return Ok(wire::Destination {
                namespace: name.namespace.to_string(),
                hostname: state.mesh().hostname(&name.namespace, &name.name),
                port: (*port).into(),
                ..wire::Destination::default()
            });
        }
        resolved
    }
}
