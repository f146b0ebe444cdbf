// SPDX-License-Identifier: Apache-2.0
//! Workloads and services: their Address resources, their waypoints, and their claims on hosts and IP addresses.

pub(crate) mod addresses;
pub(crate) mod binding;
mod egress;
mod exclusions;
pub(crate) mod gateway;
pub(crate) mod hosts;
pub(crate) mod namespace;
pub(crate) mod network_policy;
pub(crate) mod networks;
mod opt_in_labels;
pub(crate) mod pod;
pub(crate) mod service;
pub(crate) mod service_entry;
mod service_ranges;
mod size;
pub(crate) mod slice;
mod udp_endpoints;
pub(crate) mod workload_entry;

use super::state::area;

area! {
    /// The objects that Address resources are derived from.
    Workloads {
        namespaces: namespace::Namespaces,
        nodes: namespace::Nodes,
        pods: pod::Pods,
        services: service::Services,
        service_ranges: service_ranges::ServiceRanges,
        slices: slice::Slices,
        entries: service_entry::ServiceEntries,
        workload_entries: workload_entry::WorkloadEntries,
        gateways: gateway::Gateways,
        network_policies: network_policy::NetworkPolicies,
        cilium_policies: network_policy::cilium::CiliumPolicies,
    }
}
