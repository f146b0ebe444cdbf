// SPDX-License-Identifier: Apache-2.0
//! Computes the on-demand xDS keys that are required to route a connection.
//!
//! A response may require further keys: a service references its waypoint, and a waypoint the gateway to its network.
//! The caller therefore repeats until no key is missing.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use hbone::wire::Authority;
use mesh::egress::matching_hosts;
use mesh::service::Mode;
use mesh::{AddressOwner, GatewayAddress, GatewayDestination, NamespacedHostname, Store, Workload};

use super::{RouteInput, canonical};

/// xDS keys, each with whether the store has a resource for it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RequiredKeys(BTreeMap<String, KeyState>);

/// Whether the store has a resource for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyState {
    /// It has one, and receives updates for it.
    Present,
    /// It has none: the resource has not been received yet, or does not exist.
    Absent,
}

impl RequiredKeys {
    /// The keys, each once.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, KeyState)> {
        self.0.iter().map(|(key, state)| (&**key, *state))
    }

    /// Adds the keys needed to check whether a peer is a waypoint of the pod and may act on behalf of clients.
    pub(crate) fn add_waypoint_check(
        &mut self,
        store: &Store,
        local: &Workload,
        peer: IpAddr,
        network: &str,
    ) {
        self.add_address(store, network, peer.to_canonical());
        for service in local.services.iter().map(|membership| &membership.service) {
            let found = store.service(&service.namespace, &service.hostname);
            self.add(service.to_string(), found.is_some());
            for waypoint in found.into_iter().flat_map(|service| service.waypoints()) {
                self.add_once(store, waypoint, network, None);
            }
        }
        if let Some(waypoint) = &local.waypoint {
            self.add_once(store, waypoint, network, None);
        }
    }

    fn add(&mut self, key: String, present: bool) {
        let state = if present {
            KeyState::Present
        } else {
            KeyState::Absent
        };
        self.0.insert(key, state);
    }

    fn add_service(&mut self, store: &Store, key: &NamespacedHostname) {
        let present = store.service(&key.namespace, &key.hostname).is_some();
        self.add(key.to_string(), present);
    }

    pub(crate) fn add_address(&mut self, store: &Store, network: &str, ip: IpAddr) {
        let present = store.find(network, ip, None).is_some();
        self.add(format!("{network}/{ip}"), present);
    }

    /// Adds a waypoint or gateway, and the gateways to its network. If several services share its address, the client's
    /// namespace decides, as it does in routing.
    fn add_reference(
        &mut self,
        store: &Store,
        reference: &GatewayAddress,
        network: &str,
        client: Option<&str>,
    ) {
        let owner = store.gateway(&reference.destination, client);
        match &reference.destination {
            GatewayDestination::Hostname(host) => self.add(host.to_string(), owner.is_some()),
            GatewayDestination::Address(addr) => {
                self.add_address(store, &addr.network, addr.address)
            }
        }
        match owner {
            Some(AddressOwner::Service(service)) => {
                self.add_gateways(store, store.endpoints(&service), network, client)
            }
            Some(AddressOwner::Workload(workload)) => {
                self.add_gateways(store, &[workload], network, client)
            }
            None => {}
        }
    }

    /// Adds the gateways of endpoints on other networks.
    fn add_gateways(
        &mut self,
        store: &Store,
        endpoints: &[Arc<Workload>],
        network: &str,
        client: Option<&str>,
    ) {
        let remote = endpoints
            .iter()
            .filter(|endpoint| *endpoint.network != *network);
        for gateway in remote.filter_map(|endpoint| endpoint.network_gateway.as_ref()) {
            self.add_once(store, gateway, network, client);
        }
    }

    /// Adds a reference unless it is already present. This skips duplicates and breaks reference cycles.
    fn add_once(
        &mut self,
        store: &Store,
        reference: &GatewayAddress,
        network: &str,
        client: Option<&str>,
    ) {
        if !self.0.contains_key(&reference.destination.to_string()) {
            self.add_reference(store, reference, network, client);
        }
    }
}

/// The keys needed to route an outbound connection.
pub(crate) fn outbound(store: &Store, input: &RouteInput<'_>) -> RequiredKeys {
    let mut keys = RequiredKeys::default();
    let source = input.source;
    let ip = canonical(input.destination).ip();
    let client = Some(&*source.namespace);
    keys.add_address(store, input.network, ip);
    keys.add_address(store, &source.network, ip);
    let addressed = store.find(input.network, ip, client);
    if let Some(AddressOwner::Service(service)) = &addressed {
        let remote = service.cluster_waypoints.iter().flat_map(|all| &all.remote);
        for uid in remote.flat_map(|waypoint| &waypoint.instances) {
            keys.add(uid.clone(), store.workload(uid).is_some());
        }

        let mut waypoints = service.waypoints().peekable();
        if waypoints.peek().is_some() {
            waypoints
                .for_each(|waypoint| keys.add_reference(store, waypoint, &source.network, client));
            if !service.has_equivalent_waypoints() {
                return keys;
            }
        }
    }
    let endpoints = match store.service_by_vip(&source.network, ip, client) {
        Some(service) if service.load_balancer.mode == Mode::Passthrough => &[],
        Some(service) => store.endpoints(service),
        None => store
            .workload_by_ip(&source.network, ip)
            .map_or(&[][..], std::slice::from_ref),
    };
    keys.add_gateways(store, endpoints, &source.network, client);
    if !matches!(addressed, Some(AddressOwner::Service(_))) {
        // A connection addressed to a workload uses that workload's waypoint.
        for waypoint in endpoints.iter().flat_map(|endpoint| &endpoint.waypoint) {
            keys.add_once(store, waypoint, &source.network, client);
        }
    }
    keys
}

/// The keys of what may allow a connection under an egress mode: the owners of its addresses, and the ServiceEntries
/// that count and could list one of its names.
pub(crate) fn egress(
    store: &Store,
    source: &Workload,
    addresses: [IpAddr; 2],
    names: &[String],
) -> RequiredKeys {
    let mut keys = RequiredKeys::default();
    for address in addresses {
        keys.add_address(store, &source.network, address);
    }

    let listed = source.egress.iter().flat_map(|it| &it.entry_namespaces);
    for namespace in listed.map(String::as_str).chain([&*source.namespace]) {
        for host in names.iter().flat_map(|name| matching_hosts(name)) {
            keys.add_service(store, &NamespacedHostname::new(namespace, host));
        }
    }
    keys
}

/// The keys needed to route a tunneled inbound connection. Empty if the authority is the tunnel's local address.
pub(crate) fn inbound(
    store: &Store,
    local: &Workload,
    local_ip: IpAddr,
    network: &str,
    authority: &Authority,
) -> RequiredKeys {
    let mut keys = RequiredKeys::default();
    match authority {
        Authority::Host(host, _) => {
            let services = local.services.iter().map(|membership| &membership.service);
            for service in services.filter(|service| service.hostname.eq_ignore_ascii_case(host)) {
                keys.add_service(store, service);
            }
        }
        Authority::Addr(requested) => {
            let ip = requested.ip().to_canonical();
            if ip == local_ip.to_canonical() || local.application_tunnel.is_some() {
                return keys;
            }
            keys.add_address(store, network, ip);
            match store.find(network, ip, None) {
                Some(AddressOwner::Service(service)) => {
                    for waypoint in service.waypoints() {
                        keys.add_reference(store, waypoint, network, None);
                    }
                }
                Some(AddressOwner::Workload(workload)) => {
                    if let Some(waypoint) = &workload.waypoint {
                        keys.add_reference(store, waypoint, network, None);
                    }
                }
                None => {}
            }
        }
    }
    keys
}

/// The optional keys for the telemetry labels of an inbound connection: the source workload and the pod's services.
pub(crate) fn telemetry(
    store: &Store,
    local: &Workload,
    source: IpAddr,
    network: &str,
) -> RequiredKeys {
    let mut keys = RequiredKeys::default();
    keys.add_address(store, network, source.to_canonical());
    for service in local.services.iter().map(|membership| &membership.service) {
        keys.add_service(store, service);
    }
    keys
}
