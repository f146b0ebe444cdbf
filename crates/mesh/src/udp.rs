// SPDX-License-Identifier: Apache-2.0
//! The endpoints of a service's UDP port, and the choice among them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::balance::{self, PortRule, locality_rank};
use crate::endpoint_health::Endpoint;
use crate::hash::{self, Key};
use crate::service::{Mode, Service};
use crate::store::Store;
use crate::workload::Workload;

#[derive(Debug, Clone, Copy)]
pub struct UdpEndpoint<'s> {
    /// For an endpoint that only lists a pod's address, that pod.
    pub workload: &'s Arc<Workload>,
    pub address: SocketAddr,
    /// Whether the service's traffic policy lets this client use it, and it is ready, or draining while none is ready.
    pub is_eligible: bool,
}

impl UdpEndpoint<'_> {
    /// As under kube-proxy, a terminating pod keeps its flows for as long as it serves.
    pub fn keeps_flows(&self) -> bool {
        self.is_eligible || self.workload.draining
    }
}

/// The endpoints in the client's cluster and network that have an address, preferably of the family of `dialled`.
pub fn endpoints<'s>(
    store: &'s Store,
    service: &Service,
    source: &Workload,
    dialled: SocketAddr,
) -> Vec<UdpEndpoint<'s>> {
    let balancer = &service.load_balancer;
    let scopes = &balancer.routing_preferences;
    // `internalTrafficPolicy` applies only to the cluster IPs.
    let is_strict =
        balancer.mode == Mode::Strict && !service.balancer_addresses().contains(&dialled.ip());
    let local = store.endpoints(service).iter().filter(|listed| {
        listed.network == source.network && listed.cluster_id == source.cluster_id
    });
    let is_allowed =
        |listed: &Workload| !is_strict || locality_rank(scopes, source, listed) == scopes.len();
    let is_any_ready = local
        .clone()
        .any(|listed| is_allowed(listed) && service.counts_as_ready(listed));

    let found = local.filter_map(|listed| {
        let ip = *listed
            .addresses
            .iter()
            .min_by_key(|ip| ip.is_ipv4() != dialled.is_ipv4())?;
        let serves = service.counts_as_ready(listed) || listed.draining && !is_any_ready;
        Some(UdpEndpoint {
            workload: store
                .visible_workload(&source.network, ip, Some(&source.namespace))
                .filter(|_| listed.is_declared())
                .unwrap_or(listed),
            address: SocketAddr::new(ip, target_port(service, listed, dialled.port())?),
            is_eligible: serves && is_allowed(listed),
        })
    });
    found.collect()
}

fn target_port(service: &Service, workload: &Workload, port: u16) -> Option<u16> {
    let mut listed = workload
        .udp_services
        .iter()
        .filter(|listed| listed.service.hostname == service.hostname);
    listed
        .find_map(|listed| listed.ports.target(port))
        .or_else(|| balance::target_port(service, workload, port, PortRule::Defined))
}

/// Picks by a hash of the client, so that a flow keeps its endpoint even if a proxy forgets it.
pub fn pick<'s>(
    mut endpoints: Vec<UdpEndpoint<'s>>,
    service: &Service,
    source: &Workload,
    client: SocketAddr,
) -> Option<UdpEndpoint<'s>> {
    endpoints.retain(|endpoint| endpoint.is_eligible);
    let balancer = &service.load_balancer;
    if balancer.mode == Mode::Failover {
        let rank = |endpoint: &UdpEndpoint<'_>| {
            locality_rank(&balancer.routing_preferences, source, endpoint.workload)
        };
        let highest = endpoints.iter().map(rank).max();
        endpoints.retain(|endpoint| Some(rank(endpoint)) == highest);
    }

    let mut key = match client.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    if !balancer.client_ip_affinity {
        key.extend(client.port().to_be_bytes());
    }
    let names = Vec::from_iter(endpoints.iter().map(|endpoint| Endpoint {
        workload: endpoint.workload.uid.clone(),
        port: endpoint.address.port(),
    }));
    let weights = endpoints
        .iter()
        .map(|endpoint| endpoint.workload.capacity.into());
    hash::choose(Key::new(&key), names.iter().zip(weights)).map(|index| endpoints[index])
}
