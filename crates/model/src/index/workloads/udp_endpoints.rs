// SPDX-License-Identifier: Apache-2.0
//! The addresses in a Service's manually managed EndpointSlices that must get no plaintext UDP.
//!
//! Such a slice goes on listing a deleted pod, whose address then looks like one outside the mesh. So a condition of the Service
//! records the addresses of the pods that take UDP in tunnels. It outlasts the pods, and a restart of any component.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::index::state::State;
use crate::input::kubernetes::pod::Health;
use crate::input::kubernetes::service::Service;
use crate::object::NamespacedName;
use crate::status::{Condition, UDP_TUNNEL_REQUIRED, Verdict, condition};

/// A condition's message holds 32 KiB.
const MAX_ADDRESSES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct TunnelledEndpoints {
    addresses: Vec<IpAddr>,
    /// Those whose pod is gone.
    pub(super) withdrawn: Vec<IpAddr>,
}

impl TunnelledEndpoints {
    pub(super) fn of(state: &State, name: &NamespacedName, service: &Service) -> Self {
        let mut found = Self::default();
        if service.udp_ports.is_empty() {
            return found;
        }

        let pods = &state.workloads.pods;
        let slices = state.workloads.slices.of_service(name);
        for &ip in BTreeSet::from_iter(slices.flat_map(|(_, slice)| &slice.static_udp_addresses)) {
            let owners = || {
                pods.by_address()
                    .get(ip)
                    .iter()
                    .filter_map(|name| pods.get(name))
            };
            // A terminating pod leaves the mesh before it loses its address. One that is ready has opted out, or is a new one.
            let is_gone = || owners().all(|pod| pod.health != Health::Ready);
            if owners().any(|pod| pod.captures_udp) {
                found.addresses.push(ip);
            } else if service.tunnelled_addresses.contains(&ip) && is_gone() {
                found.addresses.push(ip);
                found.withdrawn.push(ip);
            }
            if found.addresses.len() == MAX_ADDRESSES {
                break;
            }
        }
        found
    }

    pub(super) fn condition(&self) -> Option<Condition> {
        let reason = if self.withdrawn.is_empty() {
            "PodsOptedIn"
        } else {
            "PodsDeleted"
        };
        let message = Vec::from_iter(self.addresses.iter().map(IpAddr::to_string)).join(", ");
        (!message.is_empty())
            .then(|| condition(UDP_TUNNEL_REQUIRED, Verdict::True, reason, message))
    }
}
