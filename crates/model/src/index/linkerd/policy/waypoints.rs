// SPDX-License-Identifier: Apache-2.0
//! The waypoints that send to a pod or an ExternalWorkload, and that its policies therefore admit.

use proto::workload::Port;

use crate::index::state::State;
use crate::index::workloads::binding::{bind_service, bind_workload};
use crate::index::workloads::hosts::entry_visibility;
use crate::index::workloads::pod::services_of_pod;
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::workload_entry::WorkloadEntry;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::{Service, ServicePort};
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::Binding;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::ports;

/// Waypoints, each with a port that it sends to. `None` for any port.
pub(super) type WaypointPorts = Vec<(NamespacedName, Option<u16>)>;

/// A Service of a workload, and the workload's ports behind it.
pub(super) struct Membership<'s> {
    pub name: &'s NamespacedName,
    pub service: &'s Service,
    pub ports: Vec<Port>,
}

pub(super) fn pod_memberships<'s>(
    state: &'s State,
    name: &'s NamespacedName,
    pod: &'s Pod,
) -> Vec<Membership<'s>> {
    let services = services_of_pod(state, name, pod).into_iter();
    let memberships = services.map(|backed| Membership {
        name: backed.name,
        service: backed.service,
        ports: backed.ports,
    });
    memberships.collect()
}

pub(super) fn entry_memberships<'s>(
    state: &'s State,
    name: &'s NamespacedName,
    entry: &'s WorkloadEntry,
) -> Vec<Membership<'s>> {
    let services = state
        .workloads
        .services
        .selecting(&name.namespace, &entry.endpoint.labels);
    let memberships = services.map(|(name, service)| Membership {
        name,
        service,
        ports: ports::service_at_endpoint(service, &entry.endpoint),
    });
    memberships.collect()
}

/// The waypoints that are bound to a pod or its services.
pub(super) fn waypoint_ports(state: &State, name: &NamespacedName, pod: &Pod) -> WaypointPorts {
    let services = pod_memberships(state, name, pod);
    bound(state, name, &pod.labels, &services, |ports| {
        ports::entry_at_pod(ports, pod)
    })
}

/// The waypoints that are bound to an ExternalWorkload or its services.
pub(super) fn entry_waypoint_ports(
    state: &State,
    name: &NamespacedName,
    entry: &WorkloadEntry,
) -> WaypointPorts {
    let (services, endpoint) = (entry_memberships(state, name, entry), &entry.endpoint);
    bound(state, name, &endpoint.labels, &services, |ports| {
        ports::entry_at_endpoint(ports, endpoint)
    })
}

/// `resolve` finds the workload's ports behind those of a ServiceEntry.
fn bound(
    state: &State,
    name: &NamespacedName,
    labels: &Labels,
    services: &[Membership<'_>],
    resolve: impl Fn(&[ServicePort]) -> Vec<Port>,
) -> WaypointPorts {
    let own = bind_workload(state, &WaypointChoice::parse(labels), name);
    let mut found: Vec<_> = own
        .gateways()
        .map(|waypoint| (waypoint.clone(), None))
        .collect();
    let mut add = |binding: Binding, ports: &[Port]| {
        for waypoint in binding.gateways() {
            let targets = ports
                .iter()
                .filter_map(|port| u16::try_from(port.target_port).ok());
            found.extend(targets.map(|port| (waypoint.clone(), Some(port))));
        }
    };

    for Membership {
        name,
        service,
        ports,
    } in services
    {
        add(
            bind_service(state, &service.waypoint, name, Visibility::Public),
            ports,
        );
    }

    for (entry_name, entry) in state.workloads.entries.selecting(&name.namespace, labels) {
        let visibility = entry_visibility(state, &name.namespace);
        add(
            bind_service(state, &entry.waypoint, entry_name, visibility),
            &resolve(&entry.ports),
        );
    }
    found
}
