// SPDX-License-Identifier: Apache-2.0
//! Ingress gateways, as the Gateway API, Istio's kinds and Kubernetes' Ingress configure them.
//!
//! ```text
//!  Gateways, ListenerSets, Istio Gateways, Ingresses, pods, Secrets ─► listeners ─► routes, policies ─► reports
//! ```
//!
//! A route depends on the listeners of its parents, and a report on the number of routes per listener. Neither depends
//! on other routes, so a route's change derives only that route.

mod findings;
pub(crate) mod gateway;
mod gateway_policy;
mod held_hosts;
pub(super) mod host_ages;
mod host_owners;
mod istio_gateway;
mod istio_listeners;
pub(crate) mod istio_routes;
mod istio_servers;
mod istio_tls;
pub(crate) mod kubernetes;
mod listener_tls;
mod listeners;
mod older_sites;
pub(crate) mod policies;
mod port_limit;
mod references;
mod reports;
pub(crate) mod rollout;
pub(crate) mod routes;
mod takeovers;
pub(crate) mod workload;

use super::state::area;

area! {
    /// The objects that configure ingress gateways, and the listeners that are resolved from them.
    Ingress {
        reports: reports::Reports,
        routes: routes::GatewayRoutes,
        gateways: gateway::IngressGateways,
        istio_gateways: istio_gateway::IstioGateways,
        kubernetes: kubernetes::Ingresses,
        host_ages: host_ages::HostAges,
        gateway_policies: gateway_policy::GatewayPolicies,
        workloads: workload::GatewayWorkloads,
        secrets: references::Secrets,
        rollouts: rollout::Rollouts,
        grants: super::consent::ReferenceGrants,
    }
}
