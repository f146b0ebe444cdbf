// SPDX-License-Identifier: Apache-2.0
//! The index for on-demand xDS: resolves a subscription key to the names of workloads and services.
//!
//! | key | resolves to |
//! |---|---|
//! | a workload's uid | that workload |
//! | `namespace/hostname` | that service, and all workloads that back it |
//! | `network/address` | all workloads with that address; all services whose VIP or CIDR matches, and their backends |
//!
//! Several services may share an address. The client chooses among them, because that depends on the namespace of the
//! source pod.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use prost::Message as _;
use proto::workload::address::Type;
use proto::workload::{Address, NetworkMode, Service, Workload};

type Names = BTreeSet<Arc<str>>;

/// Workloads and services, indexed by subscription key.
#[derive(Debug, Default)]
pub struct AddressIndex {
    keys: HashMap<Arc<str>, LookupKeys>,
    by_address: HashMap<Arc<str>, Names>,
    ranges: HashMap<Box<str>, Vec<(IpNet, Arc<str>)>>,
    members: HashMap<Arc<str>, Names>,
    by_node: HashMap<Arc<str>, Names>,
}

/// The keys of a resource other than its name.
#[derive(Debug)]
pub struct LookupKeys {
    /// `network/address` of each of its addresses.
    pub addresses: Box<[Arc<str>]>,
    /// The keys specific to its kind.
    pub kind: KindKeys,
}

/// The keys specific to workloads or to services.
#[derive(Debug)]
pub enum KindKeys {
    /// A workload.
    Workload {
        /// The names of the services that it backs.
        services: Box<[Arc<str>]>,
        /// Its node, or empty.
        node: Arc<str>,
    },
    /// A service.
    Service {
        /// Its CIDR ranges, each with its network.
        ranges: Box<[(Box<str>, IpNet)]>,
    },
}

impl AddressIndex {
    /// Indexes a resource, replacing any previous one of the same name.
    pub(super) fn insert(&mut self, name: &Arc<str>, body: &[u8]) {
        self.remove(name);
        let keys = match Address::decode(body).map(|address| address.r#type) {
            Ok(Some(Type::Workload(workload))) => workload_keys(&workload),
            Ok(Some(Type::Service(service))) => service_keys(&service),
            // Neither a workload nor a service, so it has no keys.
            Ok(None) | Err(_) => return,
        };
        for key in &keys.addresses {
            link(&mut self.by_address, key, name);
        }
        match &keys.kind {
            KindKeys::Workload { services, node } => {
                for service in services {
                    link(&mut self.members, service, name);
                }
                if !node.is_empty() {
                    link(&mut self.by_node, node, name);
                }
            }
            KindKeys::Service { ranges } => {
                for (network, range) in ranges {
                    let network_ranges = self.ranges.entry(network.clone()).or_default();
                    network_ranges.push((*range, name.clone()));
                }
            }
        }
        self.keys.insert(name.clone(), keys);
    }

    /// Removes a resource from the index.
    pub(super) fn remove(&mut self, name: &str) {
        let Some(keys) = self.keys.remove(name) else {
            return;
        };
        for key in &keys.addresses {
            unlink(&mut self.by_address, key, name);
        }
        match &keys.kind {
            KindKeys::Workload { services, node } => {
                for service in services {
                    unlink(&mut self.members, service, name);
                }
                unlink(&mut self.by_node, node, name);
            }
            KindKeys::Service { ranges } => {
                for (network, _) in ranges {
                    if let Some(network_ranges) = self.ranges.get_mut(network) {
                        network_ranges.retain(|(_, other)| **other != *name);
                        if network_ranges.is_empty() {
                            self.ranges.remove(network);
                        }
                    }
                }
            }
        }
    }

    /// The keys of a resource.
    pub fn keys(&self, name: &str) -> Option<&LookupKeys> {
        self.keys.get(name)
    }

    /// The names of the resources that a key matches, without the backends of services.
    pub fn matches(&self, key: &str) -> BTreeSet<&Arc<str>> {
        if let Some((name, _)) = self.keys.get_key_value(key) {
            return BTreeSet::from([name]);
        }

        let mut names: BTreeSet<_> = self.by_address.get(key).into_iter().flatten().collect();
        if let Some((network, ip)) = parse_address(key) {
            let ranges = self.ranges.get(network).into_iter().flatten();
            let containing = ranges.filter(|(range, _)| range.contains(&ip));
            names.extend(containing.map(|(_, name)| name));
        }
        names
    }

    /// The names of the resources that any of the keys matches, and of their backends.
    pub fn resolve(&self, keys: &BTreeSet<String>) -> BTreeSet<&Arc<str>> {
        // Many keys can match one service, whose backends are visited only once.
        let mut matches = BTreeSet::new();
        for key in keys {
            matches.extend(self.matches(key));
        }

        let backends = matches.iter().flat_map(|name| self.members(name));
        backends.chain(matches.iter().copied()).collect()
    }

    /// The workloads that back a service.
    pub fn members(&self, service: &str) -> impl Iterator<Item = &Arc<str>> {
        self.members.get(service).into_iter().flatten()
    }

    /// The workloads on a node.
    pub fn on_node(&self, node: &str) -> impl Iterator<Item = &Arc<str>> {
        self.by_node.get(node).into_iter().flatten()
    }
}

/// Parses a key of the form `network/address`.
pub(crate) fn parse_address(key: &str) -> Option<(&str, IpAddr)> {
    let (network, ip) = key.rsplit_once('/')?;
    Some((network, ip.parse().ok()?))
}

fn workload_keys(workload: &Workload) -> LookupKeys {
    // A host-network workload shares the node's address, which therefore does not identify it.
    let has_own_address = workload.network_mode() != NetworkMode::HostNetwork;
    let addresses = workload.addresses.iter().filter(|_| has_own_address);
    LookupKeys {
        addresses: addresses
            .filter_map(|octets| Some(key(&workload.network, ip(octets)?)))
            .collect(),
        kind: KindKeys::Workload {
            services: workload
                .services
                .keys()
                .map(|name| name.as_str().into())
                .collect(),
            node: workload.node.as_str().into(),
        },
    }
}

fn service_keys(service: &Service) -> LookupKeys {
    let (mut addresses, mut ranges) = (Vec::new(), Vec::new());
    for address in &service.addresses {
        let Some(ip) = ip(&address.address) else {
            continue;
        };
        let length = address.length.and_then(|length| u8::try_from(length).ok());
        match length.and_then(|length| IpNet::new(ip, length).ok()) {
            Some(range) if range.prefix_len() < range.max_prefix_len() => {
                ranges.push((address.network.as_str().into(), range));
            }
            _ => addresses.push(key(&address.network, ip)),
        }
    }
    LookupKeys {
        addresses: addresses.into(),
        kind: KindKeys::Service {
            ranges: ranges.into(),
        },
    }
}

fn key(network: &str, ip: IpAddr) -> Arc<str> {
    format!("{network}/{ip}").into()
}

fn ip(octets: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
        .ok()
}

fn link(links: &mut HashMap<Arc<str>, Names>, key: &Arc<str>, name: &Arc<str>) {
    links.entry(key.clone()).or_default().insert(name.clone());
}

fn unlink(links: &mut HashMap<Arc<str>, Names>, key: &str, name: &str) {
    if let Some(names) = links.get_mut(key) {
        names.remove(name);
        if names.is_empty() {
            links.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::workload::{NetworkAddress, PortList};

    use super::*;

    fn octets(ip: &str) -> bytes::Bytes {
        match ip.parse().expect("an address") {
            IpAddr::V4(ip) => bytes::Bytes::copy_from_slice(&ip.octets()),
            IpAddr::V6(ip) => bytes::Bytes::copy_from_slice(&ip.octets()),
        }
    }

    fn encode(resource: Type) -> Vec<u8> {
        Address {
            r#type: Some(resource),
        }
        .encode_to_vec()
    }

    fn workload(ip: &str, services: &[&str], mode: NetworkMode) -> Vec<u8> {
        encode(Type::Workload(Workload {
            addresses: vec![octets(ip)],
            network: "n".into(),
            node: "node-a".into(),
            services: services
                .iter()
                .map(|s| ((*s).into(), PortList::default()))
                .collect(),
            network_mode: mode.into(),
            ..Workload::default()
        }))
    }

    fn service(addresses: &[(&str, Option<u32>)]) -> Vec<u8> {
        let address = |(ip, length): &(&str, Option<u32>)| NetworkAddress {
            network: "n".into(),
            address: octets(ip),
            length: *length,
        };
        encode(Type::Service(Service {
            addresses: addresses.iter().map(address).collect(),
            ..Service::default()
        }))
    }

    fn lookup() -> AddressIndex {
        let mut lookup = AddressIndex::default();
        let standard = NetworkMode::Standard;
        for (name, body) in [
            ("c//Pod/x/a", workload("10.0.0.1", &["x/a.host"], standard)),
            ("c//Pod/x/b", workload("10.0.0.2", &["x/a.host"], standard)),
            (
                "c//Pod/x/host",
                workload("10.0.0.3", &[], NetworkMode::HostNetwork),
            ),
            (
                "x/a.host",
                service(&[("10.9.0.1", None), ("2001:db8::1", None)]),
            ),
            ("y/a.host", service(&[("10.9.0.1", Some(32))])),
            ("y/range", service(&[("10.9.0.0", Some(16))])),
        ] {
            lookup.insert(&name.into(), &body);
        }
        lookup
    }

    #[track_caller]
    fn check(lookup: &AddressIndex, key: &str, expected: &[&str]) {
        let keys = BTreeSet::from([key.to_owned()]);
        let names: Vec<_> = lookup.resolve(&keys).iter().map(|name| &***name).collect();
        assert_eq!(names, expected, "{key}");
    }

    #[test]
    fn each_form_of_key_resolves_to_its_resources() {
        let lookup = lookup();
        check(&lookup, "c//Pod/x/a", &["c//Pod/x/a"]);
        check(&lookup, "n/10.0.0.1", &["c//Pod/x/a"]);
        let service = ["c//Pod/x/a", "c//Pod/x/b", "x/a.host"];
        check(&lookup, "x/a.host", &service);
        check(&lookup, "n/2001:db8::1", &service);
        let shared = [
            "c//Pod/x/a",
            "c//Pod/x/b",
            "x/a.host",
            "y/a.host",
            "y/range",
        ];
        check(&lookup, "n/10.9.0.1", &shared);
        check(&lookup, "n/10.9.0.2", &["y/range"]);
        for unknown in [
            "n/10.0.0.3",
            "m/10.0.0.1",
            "n/10.8.0.1",
            "x/b.host",
            "nonsense",
            "/",
        ] {
            check(&lookup, unknown, &[]);
        }
        assert_eq!(lookup.on_node("node-a").count(), 3);
    }

    #[test]
    fn removed_or_replaced_resources_leave_no_entries() {
        let mut lookup = lookup();
        lookup.insert(
            &"c//Pod/x/a".into(),
            &workload("10.0.0.9", &[], NetworkMode::Standard),
        );
        check(&lookup, "n/10.0.0.1", &[]);
        check(&lookup, "n/10.0.0.9", &["c//Pod/x/a"]);
        check(&lookup, "x/a.host", &["c//Pod/x/b", "x/a.host"]);
        for name in [
            "c//Pod/x/a",
            "c//Pod/x/b",
            "c//Pod/x/host",
            "x/a.host",
            "y/a.host",
            "y/range",
        ] {
            lookup.remove(name);
        }
        assert!(
            lookup.keys.is_empty() && lookup.by_address.is_empty() && lookup.members.is_empty()
        );
        assert!(lookup.by_node.is_empty() && lookup.ranges.is_empty());
    }
}
