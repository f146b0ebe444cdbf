// SPDX-License-Identifier: Apache-2.0
//! The configuration of a service at its waypoints: routes, policies, telemetry and plugins.

use super::backend_policies::{BackendPolicies, backend_policies, newer_claimants};
use super::backends::WaypointResolver;
use super::siblings::routes_for;
use super::virtual_service::virtual_services_for;
use super::waypoint_budget::{
    AdmittedRoutes, MatchedVirtualServices, ServiceRoutes, admit_service,
};
use crate::index::budget::Charges;
use crate::index::derived::Resource;
use crate::index::linkerd::route_tables::add_linkerd_routes;
use crate::index::linkerd::routes::profiles_for;
use crate::index::linkerd::workload::follows_linkerd;
use crate::index::plugins::chain::plugins_at_waypoint;
use crate::index::policy::request_policies::RequestPolicies;
use crate::index::policy::telemetry::telemetry_for;
use crate::index::state::State;
use crate::input::kubernetes::service::ServicePort;
use crate::input::route::tables::{AttachedRoute, ServedService};
use crate::input::route::{ParentKey, tables, tcp_ports};
use crate::input::waypoint::binding::Binding;
use crate::output::xds::{ResourceType, workload};

/// A Service, ServiceEntry or EgressNetwork, as its waypoints get it.
pub(crate) struct WaypointService<'a> {
    pub(crate) parent: &'a ParentKey,
    /// The creation time, which ranks it within its namespace's budget.
    pub(crate) created: i64,
    pub(crate) hosts: &'a [&'a str],
    pub(crate) ports: &'a [ServicePort],
    pub(crate) binding: &'a Binding,
}

/// A resource for each host of a service and each waypoint that serves it.
pub(crate) fn waypoint_resources(
    state: &State,
    service: &WaypointService<'_>,
    charges: &mut Charges,
) -> Vec<Resource> {
    let WaypointService {
        parent, binding, ..
    } = *service;
    let Some(first_waypoint) = binding.gateways().next() else {
        return Vec::new();
    };
    let Some(traffic_policy_bytes) = admit_service(state, service, first_waypoint, charges) else {
        return Vec::new();
    };
    let namespace = &parent.name().namespace;
    let mut routes = routes_for(state, parent);

    // A mirror without routes of its own has those of the Service that it mirrors.
    let mut mirrored_host = None;
    if let (ParentKey::Service(name), [host]) = (parent, service.hosts)
        && let Some(original) = state.remote.shared.mirrored(name)
        && routes.is_empty()
        && virtual_services_for(state, host, namespace, binding).is_empty()
    {
        routes = routes_for(state, &ParentKey::Service(original.clone()));
        mirrored_host = Some(state.mesh().hostname(namespace, &original.name));
    }

    let ports: Vec<_> = tcp_ports(service.ports)
        .map(|(port, _)| port.port)
        .collect();
    let mut matched = MatchedVirtualServices::new(&ports);
    for host in service.hosts {
        let host = mirrored_host.as_deref().unwrap_or(host);
        for attached in virtual_services_for(state, host, namespace, binding) {
            matched.add(host, &attached);
        }
    }
    let profiles = profiles_for(state, parent);
    let merges_routes =
        !matches!(parent, ParentKey::ServiceEntry(_)) && follows_linkerd(state, namespace);
    let all = ServiceRoutes {
        merges_routes,
        routes: &routes,
        profiles: &profiles,
        virtual_services: matched,
        traffic_policy_bytes,
    };
    let admitted = AdmittedRoutes::new(state, service, all, charges);
    let routes = admitted.filter(routes);
    let profiles = admitted.filter(profiles);

    let resources = service.hosts.iter().flat_map(|hostname| {
        let mut targets = vec![parent.target()];
        targets.extend(newer_claimants(state, parent, hostname));
        let policies = RequestPolicies::of_targets(state, &targets);
        let routed_host = mirrored_host.as_deref().unwrap_or(hostname);
        let virtual_services =
            admitted.filter(virtual_services_for(state, routed_host, namespace, binding));

        let input = ServedService {
            namespace,
            waypoint: first_waypoint,
            hostname,
            ports: service.ports,
            routes: &routes,
            merges_routes,
            policies: policies.copy_authorization(),
            token_rules: policies.jwt.to_proto(state),
            virtual_services: &virtual_services,
        };
        host_resources(
            state,
            service,
            &input,
            &profiles,
            &admitted.backend_policies,
        )
    });
    resources.collect()
}

fn host_resources(
    state: &State,
    service: &WaypointService<'_>,
    input: &ServedService<'_>,
    profiles: &[AttachedRoute<'_>],
    policies: &BackendPolicies<'_>,
) -> Vec<Resource> {
    let WaypointService {
        parent, binding, ..
    } = *service;
    let target = parent.target();
    let name = workload::host_key(input.namespace, input.hostname);

    let routes = input.routes.iter().chain(input.virtual_services);
    let backends = policies.listed(routes.chain(profiles));
    let mut message = tables::service_config(input, &WaypointResolver::new(state, input));
    state.mesh_defaults().add_retry(&mut message);
    if state.linkerd().is_some() {
        add_linkerd_routes(state, parent, input, profiles, &mut message);
        message.any_upgrade = input.merges_routes;
    }

    let resources = binding.gateways().map(|waypoint| {
        let mut config = message.clone();
        config.backends = backends
            .iter()
            .filter_map(|backend| backend_policies(state, backend, waypoint))
            .collect();
        config.telemetry = telemetry_for(state, waypoint, Some(&target));

        let plugins = plugins_at_waypoint(state, Some(&target), waypoint);
        config.plugins = plugins.references;
        for block in plugins.blocks {
            block.apply(&mut config);
        }
        Resource::for_proxy(ResourceType::WaypointService, waypoint, &name, &config)
    });
    resources.collect()
}
