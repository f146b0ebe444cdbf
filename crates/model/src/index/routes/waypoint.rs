// SPDX-License-Identifier: Apache-2.0
//! The configuration of a service at its waypoints: routes, policies, telemetry and plugins.
//!
//! A cross-namespace route is one in another namespace than its parent service. The service's resource includes the
//! policies of such a route's backends.

use std::collections::BTreeSet;

use proto::waypoint as wire;

use super::siblings::routes_for;
use super::virtual_service::virtual_services_for;
use super::waypoint_budget::{MatchedVirtualServices, admit_service, retain_admitted_routes};
use crate::index::budget::Charges;
use crate::index::derived::Resource;
use crate::index::linkerd::route_tables::add_linkerd_routes;
use crate::index::linkerd::routes::profiles_for;
use crate::index::plugins::chain::plugins_at_waypoint;
use crate::index::policy::authorization::policies_for;
use crate::index::policy::request_authentication::jwt_rules_for;
use crate::index::policy::telemetry::telemetry_for;
use crate::index::state::State;
use crate::index::workloads::binding::parent_service;
use crate::index::workloads::hosts::service_of_host;
use crate::input::istio::target_refs::TargetKey;
use crate::input::kubernetes::service::ServicePort;
use crate::input::route::tables::{Resolver as _, ServedService};
use crate::input::route::{ParentKey, tables};
use crate::input::waypoint::binding::Binding;
use crate::object::NamespacedName;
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
    if !admit_service(state, service, first_waypoint, charges) {
        return Vec::new();
    }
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

    retain_admitted_routes(state, service, &mut routes, charges);
    let mut matched = MatchedVirtualServices::default();
    for host in service.hosts {
        let host = mirrored_host.as_deref().unwrap_or(host);
        for attached in virtual_services_for(state, host, namespace, binding) {
            matched.add(host, &attached);
        }
    }
    let admitted = matched.admit(state, service, charges);

    let target = parent.target();
    let resources = service.hosts.iter().flat_map(|hostname| {
        let routed_host = mirrored_host.as_deref().unwrap_or(hostname);
        let mut virtual_services = virtual_services_for(state, routed_host, namespace, binding);
        virtual_services.retain(|attached| admitted.contains(attached.id));

        let input = ServedService {
            namespace,
            waypoint: first_waypoint,
            hostname,
            ports: service.ports,
            routes: &routes,
            policies: policies_for(state, &target),
            token_rules: jwt_rules_for(state, &target),
            virtual_services: &virtual_services,
        };
        host_resources(state, service, input)
    });
    resources.collect()
}

fn host_resources(
    state: &State,
    service: &WaypointService<'_>,
    input: ServedService<'_>,
) -> Vec<Resource> {
    let WaypointService {
        parent, binding, ..
    } = *service;
    let target = parent.target();
    let name = workload::host_key(input.namespace, input.hostname);

    let mut backends = cross_namespace_backends(state, &input);
    let mut message = tables::service_config(&input, state);
    state.mesh_defaults().add_retry(&mut message);
    if state.linkerd().is_some() {
        add_linkerd_routes(state, parent, &input, &mut message);
        backends.extend(cross_namespace_backends(
            state,
            &ServedService {
                routes: &profiles_for(state, parent),
                ..input
            },
        ));
    }

    let resources = binding.gateways().map(|waypoint| {
        let mut config = message.clone();
        config.backends = backends
            .iter()
            .filter_map(|(namespace, host)| backend_policies(state, namespace, host, waypoint))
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

/// The namespace and host of each backend and mirror of a service's cross-namespace routes.
fn cross_namespace_backends(
    state: &State,
    served: &ServedService<'_>,
) -> BTreeSet<(String, String)> {
    let routes = served.routes.iter().chain(served.virtual_services);
    let mut backends = BTreeSet::new();
    for attached in routes {
        let route_ns = &*attached.id.name.namespace;
        if route_ns == served.namespace && route_ns == &*served.waypoint.namespace {
            continue;
        }

        for (traffic, target) in attached.route.targets() {
            let resolved = state.resolve(attached.id, &target.reference, (None, traffic));
            let external = resolved
                .ok()
                .filter(|backend| route_ns != served.namespace || route_ns != backend.namespace);
            backends.extend(external.map(|backend| (backend.namespace, backend.hostname)));
        }
    }
    backends
}

/// The policies for calls to a backend, if a waypoint other than `caller` serves it.
fn backend_policies(
    state: &State,
    namespace: &str,
    hostname: &str,
    caller: &NamespacedName,
) -> Option<wire::Service> {
    let backend = unique_owner(state, namespace, hostname)?;
    let (_, binding) = parent_service(state, &backend)?;
    let waypoint = binding.gateways().next()?;
    // The caller does not run the plugins of another waypoint.
    let plugins = plugins_at_waypoint(state, Some(&backend.target()), waypoint);
    let is_blocked = !plugins.blocks.is_empty();
    if is_blocked || binding.gateways().any(|gateway| gateway == caller) {
        return None;
    }
    let targets = [
        TargetKey::Gateway(waypoint.clone()),
        TargetKey::GatewayClass(state.workloads.gateways.get(waypoint)?.class.clone()),
        backend.target(),
    ];

    Some(wire::Service {
        namespace: namespace.to_owned(),
        hostname: hostname.to_owned(),
        policies: targets
            .iter()
            .flat_map(|key| policies_for(state, key))
            .collect(),
        token_rules: targets
            .iter()
            .flat_map(|key| jwt_rules_for(state, key))
            .collect(),
        ..wire::Service::default()
    })
}

/// The Service with this host, or else the ServiceEntry of this namespace, unless there are several.
fn unique_owner(state: &State, namespace: &str, host: &str) -> Option<ParentKey> {
    if let Some(service) = service_of_host(state, host)
        && *service.namespace == *namespace
    {
        return Some(ParentKey::Service(service));
    }

    let mut entries = state.workloads.entries.claimants_in(host, namespace);
    let (name, _) = entries.next()?;
    entries
        .next()
        .is_none()
        .then(|| ParentKey::ServiceEntry(name.clone()))
}
