// SPDX-License-Identifier: Apache-2.0
//! The configuration of a service at its waypoints: routes, policies, telemetry and plugins.
//!
//! A cross-namespace route is one in another namespace than its parent service. The service's resource includes the
//! policies of such a route's backends.

use std::collections::BTreeSet;

use proto::waypoint as wire;

use super::siblings::routes_for;
use super::virtual_service::virtual_services_for;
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

/// A service's resource for each waypoint that serves it.
pub(crate) fn waypoint_resources(
    state: &State,
    parent: &ParentKey,
    hostname: &str,
    ports: &[ServicePort],
    binding: &Binding,
) -> Vec<Resource> {
    let Some(first_waypoint) = binding.gateways().next() else {
        return Vec::new();
    };
    let namespace = &parent.name().namespace;
    let target = parent.target();

    let mut routes = routes_for(state, parent);
    let mut virtual_services = virtual_services_for(state, hostname, namespace, binding);
    // A mirror without routes of its own has those of the Service that it mirrors.
    if let ParentKey::Service(name) = parent
        && let Some(original) = state.remote.shared.mirrored(name)
        && routes.is_empty()
        && virtual_services.is_empty()
    {
        let host = state.mesh().hostname(namespace, &original.name);
        routes = routes_for(state, &ParentKey::Service(original.clone()));
        virtual_services = virtual_services_for(state, &host, namespace, binding);
    }

    let input = ServedService {
        namespace,
        waypoint: first_waypoint,
        hostname,
        ports,
        routes: &routes,
        policies: policies_for(state, &target),
        token_rules: jwt_rules_for(state, &target),
        virtual_services: &virtual_services,
    };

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

    let name = workload::host_key(namespace, hostname);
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
