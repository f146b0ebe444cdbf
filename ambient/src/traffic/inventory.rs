// SPDX-License-Identifier: Apache-2.0
//! The namespaces, workloads and services that a proxy knows, with the number of their pods that are in the mesh.

use std::collections::BTreeMap;

use admin_api::mesh::{Mesh, Protocol, Workload};

use super::filter::Grouping;
use super::sample::Name;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Meshed {
    pub(crate) meshed: usize,
    pub(crate) total: usize,
}

impl Meshed {
    fn count(&mut self, workload: &Workload, gateways: &[Name]) {
        let name = Name::new(&workload.namespace, &workload.workload_name);
        self.total += 1;
        self.meshed +=
            usize::from(workload.protocol == Protocol::Hbone || gateways.contains(&name));
    }
}

#[derive(Debug, Default)]
pub(crate) struct Inventory {
    namespaces: BTreeMap<Name, Meshed>,
    workloads: BTreeMap<Name, Meshed>,
    services: BTreeMap<Name, Meshed>,
}

impl Inventory {
    /// Reads a proxy's `/config_dump`. The workloads in `gateways` are waypoints and gateways, which are in the mesh
    /// without a ztunnel.
    pub(crate) fn from_dump(mesh: &Mesh, gateways: &[Name]) -> Self {
        let mut inventory = Self::default();
        let mut by_uid = BTreeMap::new();
        for workload in &mesh.workloads {
            let namespace = workload.namespace.clone();
            let name = workload.workload_name.clone();
            by_uid.insert(&*workload.uid, workload);
            if name.is_empty() {
                continue;
            }
            let namespaces = inventory
                .namespaces
                .entry(Name::new(&namespace, &namespace));
            namespaces.or_default().count(workload, gateways);
            let workloads = inventory.workloads.entry(Name { namespace, name });
            workloads.or_default().count(workload, gateways);
        }
        for service in &mesh.services {
            let name = Name::new(&service.namespace, &service.name);
            let pods = inventory.services.entry(name).or_default();
            for uid in service.endpoint_uids() {
                if let Some(workload) = by_uid.get(uid) {
                    pods.count(workload, gateways);
                }
            }
        }
        inventory
    }

    /// A namespace's key has its name in both fields.
    pub(super) fn of(&self, grouping: Grouping) -> Option<&BTreeMap<Name, Meshed>> {
        match grouping {
            Grouping::Namespaces => Some(&self.namespaces),
            Grouping::Workloads => Some(&self.workloads),
            Grouping::Services => Some(&self.services),
            Grouping::Routes => None,
        }
    }
}
