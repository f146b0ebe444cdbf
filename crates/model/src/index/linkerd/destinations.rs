// SPDX-License-Identifier: Apache-2.0
//! What a Linkerd sidecar needs to know about a destination before it picks an endpoint.

use std::net::SocketAddr;

use kinds::linkerd::annotations::Annotations;

use super::endpoints::{ServiceTarget, workload_at};
use super::workload::service_opaque_ports;
use crate::index::state::State;
use crate::index::workloads::binding::waypoint_of;
use crate::input::kubernetes::namespace::Namespace;
use crate::input::kubernetes::service::Service;
use crate::object::NamespacedName;

/// A destination as a sidecar names it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Target {
    Address(SocketAddr),
    /// A host name in lower case, and a port.
    Host(String, u16),
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    pub host: String,
    pub protocol: Declared,
    /// Whether a waypoint applies its routes, so that a sidecar must not.
    pub has_waypoint: bool,
}

/// The protocol that a port declares, by Linkerd's rules: a port's name does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Declared {
    None,
    Http1,
    Http2,
    Opaque,
}

/// `None` if the Service does not exist, and `Some(None)` if it has no such port.
pub(crate) fn linkerd_service_port(
    state: &State,
    target: &ServiceTarget,
) -> Option<Option<ServicePort>> {
    let name = &target.service;
    let service = state.workloads.services.get(name)?;
    if !service.ports.iter().any(|port| port.port == target.port) {
        return Some(None);
    }

    Some(Some(ServicePort {
        host: state.mesh().hostname(&name.namespace, &name.name),
        protocol: declared_protocol(state, &name.namespace, service, target.port),
        has_waypoint: waypoint_of(state, name, service).is_some(),
    }))
}

pub(super) fn declared_protocol(
    state: &State,
    namespace: &str,
    service: &Service,
    port: u16,
) -> Declared {
    let namespace = state.workloads.namespaces.get(namespace);
    let opaque = service_opaque_ports(state, &service.linkerd, namespace, &|name| {
        service.port_named(name)
    });

    match service
        .app_protocols
        .get(&port)
        .map(|text| text.to_ascii_lowercase())
        .as_deref()
    {
        Some("http") => Declared::Http1,
        Some("kubernetes.io/h2c") => Declared::Http2,
        None if !opaque.contains(port) => Declared::None,
        _ => Declared::Opaque,
    }
}

/// Whether a connection to this address is relayed without protocol detection. For an address outside the mesh, the
/// default list decides.
pub(crate) fn linkerd_is_opaque(state: &State, address: SocketAddr) -> bool {
    let port = address.port();
    let workload = workload_at(state, address.ip()).unwrap_or_default();
    if let Some(linkerd) = workload.linkerd.filter(|linkerd| linkerd.sidecar) {
        return linkerd
            .opaque_ports
            .iter()
            .any(|range| (range.first..=range.last).contains(&port.into()));
    }

    let name = NamespacedName::new(workload.namespace, workload.name);
    let ports = match state.workloads.pods.get(&name) {
        Some(pod) => service_opaque_ports(
            state,
            pod.linkerd_annotations(),
            state.workloads.namespaces.get(&name.namespace),
            &|name| pod.port(name),
        ),
        None => service_opaque_ports(
            state,
            &Annotations::default(),
            &Namespace::default(),
            &|_| None,
        ),
    };
    ports.contains(port)
}
