// SPDX-License-Identifier: Apache-2.0
//! The endpoints of a headless Service on another network. Their own addresses mean nothing here, so each gets a generated
//! Service with an address, which DNS answers for the Service's name and for the pod's.

use std::collections::BTreeMap;

use kinds::Kind;
use proto::workload as wire;

use super::allocate;
use super::derive::identity_of;
use super::object::RemoteObject;
use crate::index::state::State;
use crate::input::kubernetes::service::Service;
use crate::mesh::network_address;
use crate::object::NamespacedName;

/// One endpoint of one headless Service.
pub(super) struct HeadlessMember<'a> {
    pub(super) object: &'a RemoteObject,
    /// Among the endpoints of the object.
    pub(super) position: usize,
    pub(super) endpoint: &'a wire::Workload,
    /// The name that clients use.
    pub(super) service: &'a NamespacedName,
    pub(super) model: &'a Service,
    pub(super) ports: &'a wire::PortList,
}

impl HeadlessMember<'_> {
    /// As in the Multi-Cluster Services API, `POD.CLUSTER.SERVICE`.
    pub(super) fn name(&self) -> NamespacedName {
        let RemoteObject {
            cluster,
            kind,
            name,
        } = self.object;
        let suffix = match kind {
            Kind::Pod => String::new(),
            other => format!("_{other}{}", self.position),
        };
        let labels = format!("{}{suffix}.{cluster}.{}", name.name, self.service.name);
        NamespacedName::new(self.service.namespace.clone(), labels.to_ascii_lowercase())
    }

    /// `None` until it has an address.
    pub(super) fn message(&self, state: &State) -> Option<wire::Service> {
        let name = self.name();
        let offset = state.remote.shared.offset(&name)?;
        let addresses = allocate::addresses(offset, self.model.ip_families).into_iter();

        // Clients of a headless Service dial the pod's port, and the gateway is asked for the Service's.
        let mut ports = BTreeMap::new();
        for port in &self.ports.ports {
            ports.insert(port.target_port, port.service_port);
            ports.entry(port.service_port).or_insert(port.service_port);
        }
        let ports = ports
            .into_iter()
            .map(|(service_port, target_port)| wire::Port {
                service_port,
                target_port,
                app_protocol: 0,
            });

        let mesh = state.mesh();
        let balancing = wire::LoadBalancing {
            health_policy: wire::load_balancing::HealthPolicy::AllowAll.into(),
            ..wire::LoadBalancing::default()
        };
        Some(wire::Service {
            name: self.service.name.to_string(),
            namespace: name.namespace.to_string(),
            hostname: mesh.hostname(&name.namespace, &name.name),
            addresses: addresses
                .map(|ip| network_address(state.network(), ip))
                .collect(),
            ports: ports.collect(),
            subject_alt_names: Vec::from_iter(identity_of(self.endpoint)),
            load_balancing: Some(balancing),
            ip_families: self.model.ip_families.into(),
            canonical: true,
            member_of: mesh.hostname(&self.service.namespace, &self.service.name),
            ..wire::Service::default()
        })
    }
}
