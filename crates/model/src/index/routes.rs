// SPDX-License-Identifier: Apache-2.0
//! Routes of all kinds and the policies of their backends: a service's configuration at its waypoints, and their status.

pub(crate) mod admission;
mod backend_policies;
pub(crate) mod backend_tls;
pub(crate) mod backends;
pub(crate) mod clusters;
pub(crate) mod destination_rule;
pub(crate) mod hops;
pub(crate) mod route;
pub(crate) mod siblings;
pub(crate) mod size;
mod unapplied;
pub(crate) mod virtual_service;
pub(crate) mod waypoint;
mod waypoint_budget;

use super::state::area;

area! {
    /// The objects that decide where a waypoint or an ingress gateway sends traffic.
    Routes {
        gateway_api: route::GatewayApiRoutes,
        virtual_services: virtual_service::VirtualServices,
        backends: route::RouteBackends,
        siblings: siblings::SiblingSummaries,
        sizes: size::RouteSizes,
        destination_rules: destination_rule::DestinationRules,
        tls_policies: backend_tls::TlsPolicies,
        bundles: backend_tls::Bundles,
    }
}
