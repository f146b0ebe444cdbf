// SPDX-License-Identifier: Apache-2.0
//! The ports of nodes that lead to pods. A sidecar connects to the pod itself, so that it can use mutual TLS.

use std::net::{IpAddr, SocketAddr};

use kinds::Kind;

use crate::index::engine::{Links, Table};
use crate::index::state::{Change, Component, State};
use crate::input::kubernetes::pod::{PodNetwork, PodPhase};
use crate::input::kubernetes::service::port_number;
use crate::object::NamespacedName;

#[derive(Debug, Default)]
pub(crate) struct HostPorts {
    /// Pods without a host port are left out.
    by_pod: Table<NamespacedName, Vec<HostPort>>,
    by_address: Links<SocketAddr, NamespacedName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct HostPort {
    node_address: SocketAddr,
    container_port: u16,
}

impl Component for HostPorts {
    const KINDS: &[Kind] = &[Kind::Pod];

    fn apply(&mut self, change: &mut Change<'_>) {
        let ports = change.object::<kinds::Pod>().and_then(|pod| parse(pod));
        let addresses = ports.iter().flatten().map(|port| port.node_address);
        self.by_address.set(change.name, addresses, change.work);
        self.by_pod.set(change.name, ports, change.work);
    }
}

/// Only the kubelet writes the node's addresses, so a pod cannot claim any other.
fn parse(pod: &kinds::Pod) -> Option<Vec<HostPort>> {
    let (spec, status) = (pod.spec.as_ref()?, pod.status.as_ref()?);
    let node_ips = status
        .host_ips
        .iter()
        .flatten()
        .map(|entry| &entry.ip)
        .chain(&status.host_ip);
    let node_ips = node_ips.filter_map(|ip| ip.parse::<IpAddr>().ok());

    let mut found = Vec::new();
    for port in spec
        .containers
        .iter()
        .flat_map(|container| container.ports.iter().flatten())
    {
        let numbers = port
            .host_port
            .and_then(port_number)
            .zip(port_number(port.container_port));
        let (Some((host_port, container_port)), None | Some("TCP")) =
            (numbers, port.protocol.as_deref())
        else {
            continue;
        };

        let bound = port
            .host_ip
            .as_ref()
            .and_then(|ip| ip.parse::<IpAddr>().ok());
        let ips = node_ips
            .clone()
            .filter(|ip| bound.is_none_or(|bound| bound.is_unspecified() || bound == *ip));
        found.extend(ips.map(|ip| HostPort {
            node_address: SocketAddr::new(ip, host_port),
            container_port,
        }));
    }
    (!found.is_empty()).then_some(found)
}

/// The pod's own address and port for a host port.
pub(super) fn pod_address(state: &State, node_address: SocketAddr) -> Option<SocketAddr> {
    let store = &state.linkerd.host_ports;
    store.by_address.get(&node_address).find_map(|name| {
        let pod = state.workloads.pods.get(name);
        let pod =
            pod.filter(|pod| pod.phase == PodPhase::Active && pod.network == PodNetwork::Own)?;
        let port = store
            .by_pod
            .get(name)?
            .iter()
            .find(|port| port.node_address == node_address)?;
        let ip = pod
            .addresses
            .iter()
            .find(|ip| ip.is_ipv4() == node_address.is_ipv4())?;
        Some(SocketAddr::new(*ip, port.container_port))
    })
}
