// SPDX-License-Identifier: Apache-2.0
//! Binds services and workloads to their waypoints.

use std::collections::BTreeSet;

use kinds::ObjectKey;

use super::hosts::entry_visibility;
use super::pod::services_of_pod;
use crate::index::findings::{Findings, add_conditions};
use crate::index::state::State;
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::Service;
use crate::input::kubernetes::service::{ServicePort, ServiceWaypoint};
use crate::input::route::ParentKey;
use crate::input::waypoint::binding::{BindTarget, Binding, DestinationKind, GatewayWithClass};
use crate::input::waypoint::status::waypoint_bound;
use crate::input::waypoint::{WaypointChoice, binding};
use crate::object::{Labels, NamespacedName};
use crate::wellknown;

/// Binds a service to its waypoint and its canary waypoint.
pub(crate) fn bind_service(
    state: &State,
    config: &ServiceWaypoint,
    object: &NamespacedName,
    visibility: Visibility,
) -> Binding {
    let ServiceWaypoint::Labels { choice, canary } = config else {
        return Binding::Unbound;
    };
    let kind = DestinationKind::Service;
    let binding = bind(state, choice, object, kind, visibility);

    let namespaces = &state.workloads.namespaces;
    let inherited = namespaces.get(&object.namespace).canary.as_ref();
    let Some(requested) = binding::canary((choice, canary.as_ref()), inherited) else {
        return binding;
    };
    let resolved = state
        .workloads
        .gateways
        .with_class(&requested.gateway(&object.namespace));
    let target = BindTarget {
        namespace: &object.namespace,
        labels: &namespaces.labels(&object.namespace),
        kind,
        visibility,
    };
    binding::add_canary(binding, requested, resolved, target, state.network())
}

/// Whether the labels of a service or of its namespace name a waypoint, which need not exist.
pub(crate) fn names_waypoint(state: &State, config: &ServiceWaypoint, namespace: &str) -> bool {
    let ServiceWaypoint::Labels { choice, .. } = config else {
        return false;
    };
    let inherited = &state.workloads.namespaces.get(namespace).waypoint;
    binding::requested_waypoint(choice, inherited, namespace).is_some()
}

pub(crate) fn bind_workload(
    state: &State,
    choice: &WaypointChoice,
    object: &NamespacedName,
) -> Binding {
    bind(
        state,
        choice,
        object,
        DestinationKind::Workload,
        Visibility::Public,
    )
}

fn bind(
    state: &State,
    choice: &WaypointChoice,
    object: &NamespacedName,
    kind: DestinationKind,
    visibility: Visibility,
) -> Binding {
    let namespaces = &state.workloads.namespaces;
    let inherited = &namespaces.get(&object.namespace).waypoint;
    let Some(requested) = binding::requested_waypoint(choice, inherited, &object.namespace) else {
        return Binding::Unbound;
    };

    let resolved = state.workloads.gateways.with_class(&requested.gateway);
    let target = BindTarget {
        namespace: &object.namespace,
        labels: &namespaces.labels(&object.namespace),
        kind,
        visibility,
    };
    binding::bind(requested, resolved, target, state.network())
}

/// The Gateway that a workload with these labels is an instance of, if any.
pub(crate) fn instance_of<'s>(
    state: &'s State,
    labels: &Labels,
    object: &NamespacedName,
) -> Option<GatewayWithClass<'s>> {
    let gateway = labels.get(wellknown::GATEWAY_NAME)?;
    state.workloads.gateways.of_label(&NamespacedName::new(
        object.namespace.clone(),
        gateway.as_str(),
    ))
}

/// The ports and waypoint binding of a Service or ServiceEntry. `None` if it does not exist or is visible to no client.
pub(crate) fn parent_service<'s>(
    state: &'s State,
    parent: &ParentKey,
) -> Option<(&'s [ServicePort], Binding)> {
    match parent {
        ParentKey::Service(name) => {
            let service = state.workloads.services.get(name)?;
            Some((
                &service.ports,
                bind_service(state, &service.waypoint, name, Visibility::Public),
            ))
        }
        ParentKey::ServiceEntry(name) => {
            let entry = state.workloads.entries.get(name)?;
            match entry_visibility(state, &name.namespace) {
                Visibility::None => None,
                visibility => Some((
                    &entry.ports,
                    bind_service(state, &entry.waypoint, name, visibility),
                )),
            }
        }
        ParentKey::EgressNetwork(_) => None,
    }
}

/// A Service's waypoint, if it is usable.
pub(crate) fn waypoint_of(
    state: &State,
    name: &NamespacedName,
    service: &Service,
) -> Option<NamespacedName> {
    match bind_service(state, &service.waypoint, name, Visibility::Public) {
        Binding::Bound { gateway, .. } => Some(gateway),
        Binding::Unbound | Binding::Rejected { .. } => None,
    }
}

/// The waypoints that a pod and the services that it backs ask for, including unusable ones.
pub(crate) fn waypoints_of(
    state: &State,
    name: &NamespacedName,
    pod: &Pod,
) -> BTreeSet<NamespacedName> {
    let services = services_of_pod(state, name, pod).into_iter();
    waypoints_of_backend(
        state,
        name,
        &pod.labels,
        services.map(|backed| (backed.name, backed.service)),
    )
}

/// The same for any workload, with the Services that it backs.
pub(crate) fn waypoints_of_backend<'s>(
    state: &State,
    name: &NamespacedName,
    labels: &Labels,
    services: impl Iterator<Item = (&'s NamespacedName, &'s Service)>,
) -> BTreeSet<NamespacedName> {
    let mut bindings = vec![bind_workload(state, &WaypointChoice::parse(labels), name)];
    bindings.extend(
        services.map(|(name, service)| {
            bind_service(state, &service.waypoint, name, Visibility::Public)
        }),
    );

    for (entry_name, entry) in state.workloads.entries.selecting(&name.namespace, labels) {
        let visibility = entry_visibility(state, &name.namespace);
        bindings.push(bind_service(state, &entry.waypoint, entry_name, visibility));
    }
    bindings
        .iter()
        .flat_map(requested_gateways)
        .cloned()
        .collect()
}

/// The Gateways that a binding names, including unusable ones.
pub(crate) fn requested_gateways(binding: &Binding) -> impl Iterator<Item = &NamespacedName> {
    let rejected = match binding {
        Binding::Rejected { gateway, .. } => Some(gateway),
        Binding::Unbound | Binding::Bound { .. } => None,
    };
    rejected.into_iter().chain(binding.gateways())
}

/// Namespaces and pods have no conditions. This reports the one that a WorkloadEntry with the same label would get.
pub(crate) fn check_waypoint_label(
    state: &State,
    object: &ObjectKey,
    choice: &WaypointChoice,
    findings: &mut Findings,
) {
    let namespace = object.namespace.as_deref().unwrap_or(&object.name);
    let binding = bind_workload(state, choice, &NamespacedName::new(namespace, namespace));
    let condition = waypoint_bound(&binding, None, DestinationKind::Workload);
    add_conditions(findings, object, condition.iter());
}
