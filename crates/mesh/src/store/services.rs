// SPDX-License-Identifier: Apache-2.0
//! The service index: by hostname and VIP, with each service's endpoints.
//!
//! A workload may arrive before its service, so memberships are stored under the service's key even if the service is
//! unknown. Unhealthy endpoints are stored too. The health policy is applied at pick time, so changing it does not
//! require resending workloads.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use foldhash::HashMap;
use ipnet::IpNet;
use network_policy::Protocol;

use super::sorted;
use crate::address::NamespacedHostname;
use crate::service::Service;
use crate::workload::Workload;

type ByAddress = HashMap<IpAddr, Vec<Arc<Service>>>;

#[derive(Debug, Default)]
pub(super) struct ServiceIndex {
    /// By host name, then ordered by namespace.
    hosts: HashMap<Arc<str>, Vec<HostEntry>>,
    /// By network, then address. Each list is ordered by namespace and host.
    vips: HashMap<Arc<str>, ByAddress>,
    /// By network, then prefix length, then first address. Each list is ordered by namespace and host.
    ranges: HashMap<Arc<str>, BTreeMap<u8, ByAddress>>,
    balancers: ByAddress,
}

/// The service and endpoints of a hostname in one namespace.
#[derive(Debug)]
struct HostEntry {
    namespace: Arc<str>,
    service: Option<Arc<Service>>,
    endpoints: Vec<Arc<Workload>>,
}

impl HostEntry {
    fn is_unused(&self) -> bool {
        self.service.is_none() && self.endpoints.is_empty()
    }
}

impl ServiceIndex {
    /// Adds or replaces a service, keeping its existing endpoints.
    pub(super) fn insert(&mut self, service: &Arc<Service>) {
        self.remove(&service.namespace, &service.hostname);
        let host = self.host_or_insert(&service.namespace, &service.hostname);
        host.service = Some(service.clone());
        for address in service.balancer_addresses() {
            insert_service(self.balancers.entry(*address).or_default(), service);
        }
        for vip in &service.vips {
            let network = self.vips.entry(vip.network.clone()).or_default();
            insert_service(network.entry(vip.address).or_default(), service);
        }
        for range in &service.cidr_vips {
            let ranges = self.ranges.entry(range.network.clone()).or_default();
            let of_length = ranges.entry(range.cidr.prefix_len()).or_default();
            insert_service(of_length.entry(range.cidr.network()).or_default(), service);
        }
    }

    /// Removes a service. Its endpoints are kept in case it is added again.
    pub(super) fn remove(&mut self, namespace: &str, hostname: &str) -> Option<Arc<Service>> {
        let service = self.host_mut(namespace, hostname)?.service.take()?;
        self.drop_unused(namespace, hostname);
        for address in service.balancer_addresses() {
            remove_service(&mut self.balancers, *address, &service);
        }
        for vip in &service.vips {
            let Some(network) = self.vips.get_mut(&vip.network) else {
                continue;
            };
            remove_service(network, vip.address, &service);
            if network.is_empty() {
                self.vips.remove(&vip.network);
            }
        }
        for range in &service.cidr_vips {
            let Some(ranges) = self.ranges.get_mut(&range.network) else {
                continue;
            };
            if let Some(of_length) = ranges.get_mut(&range.cidr.prefix_len()) {
                remove_service(of_length, range.cidr.network(), &service);
                if of_length.is_empty() {
                    ranges.remove(&range.cidr.prefix_len());
                }
            }
            if ranges.is_empty() {
                self.ranges.remove(&range.network);
            }
        }
        Some(service)
    }

    /// Adds a workload as an endpoint of each service that it lists.
    pub(super) fn attach(&mut self, workload: &Arc<Workload>) {
        for membership in workload.services.iter() {
            let key = &membership.service;
            let host = self.host_or_insert(&key.namespace, &key.hostname);
            sorted::insert(&mut host.endpoints, workload);
        }
    }

    /// Undoes [`Self::attach`].
    pub(super) fn detach(&mut self, workload: &Workload) {
        for membership in workload.services.iter() {
            let key = &membership.service;
            if let Some(host) = self.host_mut(&key.namespace, &key.hostname) {
                sorted::remove(&mut host.endpoints, &workload.uid);
                self.drop_unused(&key.namespace, &key.hostname);
            }
        }
    }

    pub(super) fn get(&self, namespace: &str, hostname: &str) -> Option<&Arc<Service>> {
        self.host(namespace, hostname)?.service.as_ref()
    }

    /// All endpoints of a service, ready or not, ordered by UID.
    pub(super) fn endpoints(&self, namespace: &str, hostname: &str) -> &[Arc<Workload>] {
        self.host(namespace, hostname)
            .map_or(&[], |host| &host.endpoints)
    }

    /// The service with exactly this VIP that is visible to the client. A Kubernetes Service takes precedence.
    pub(super) fn by_address(
        &self,
        network: &str,
        address: IpAddr,
        client_namespace: Option<&str>,
    ) -> Option<&Arc<Service>> {
        let candidates = self.vips.get(network)?.get(&address)?;
        if let [only] = &candidates[..] {
            return only.is_visible_to(client_namespace).then_some(only);
        }
        let kubernetes = candidates.iter().filter(|service| service.is_kubernetes());
        preferred(kubernetes, client_namespace)
            .or_else(|| preferred(candidates.iter(), client_namespace))
    }

    /// Services may share a load balancer's address, on different ports or protocols.
    pub(super) fn by_balancer(
        &self,
        protocol: Protocol,
        address: SocketAddr,
    ) -> Option<&Arc<Service>> {
        let mut services = self.balancers.get(&address.ip())?.iter();
        services.find(|service| {
            service
                .balancer
                .iter()
                .any(|balancer| balancer.has_port(protocol, address.port()))
        })
    }

    /// The service whose CIDR contains the address. Prefers the client's namespace, then the longest prefix.
    pub(super) fn by_range(
        &self,
        network: &str,
        address: IpAddr,
        client_namespace: Option<&str>,
    ) -> Option<&Arc<Service>> {
        let containing = self
            .ranges
            .get(network)?
            .iter()
            .filter_map(|(length, ranges)| {
                let services = ranges.get(&IpNet::new(address, *length).ok()?.network())?;
                Some(services.iter().map(move |service| (*length, service)))
            });
        containing
            .flatten()
            .filter(|(_, service)| service.is_visible_to(client_namespace))
            .min_by_key(|(length, service)| {
                Reverse((
                    in_namespace(service, client_namespace),
                    *length,
                    Reverse(created(service)),
                    service.canonical,
                ))
            })
            .map(|(_, service)| service)
    }

    /// Resolves a hostname to a service, for a client in the given namespace.
    pub(super) fn by_host(
        &self,
        hostname: &str,
        client_namespace: Option<&str>,
    ) -> Option<&Arc<Service>> {
        self.all_by_host(hostname)
            .filter(|service| service.is_visible_to(client_namespace))
            .min_by_key(|service| {
                let same_namespace = in_namespace(service, client_namespace);
                (!same_namespace, !service.canonical, created(service))
            })
    }

    /// All services with this hostname, ordered by namespace.
    pub(super) fn all_by_host(&self, hostname: &str) -> impl Iterator<Item = &Arc<Service>> {
        let hosts = self.hosts.get(hostname).into_iter().flatten();
        hosts.filter_map(|host| host.service.as_ref())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Arc<Service>, &[Arc<Workload>])> {
        self.hosts.values().flatten().filter_map(|host| {
            let service = host.service.as_ref()?;
            Some((service, &*host.endpoints))
        })
    }

    /// Endpoints whose service has not been received.
    pub(super) fn staged(&self) -> impl Iterator<Item = (NamespacedHostname, &[Arc<Workload>])> {
        self.hosts.iter().flat_map(|(hostname, hosts)| {
            let unknown = hosts.iter().filter(|host| host.service.is_none());
            unknown.map(|host| {
                let key = NamespacedHostname::new(host.namespace.clone(), hostname.clone());
                (key, &*host.endpoints)
            })
        })
    }

    fn host(&self, namespace: &str, hostname: &str) -> Option<&HostEntry> {
        let hosts = self.hosts.get(hostname)?;
        hosts.iter().find(|host| *host.namespace == *namespace)
    }

    fn host_mut(&mut self, namespace: &str, hostname: &str) -> Option<&mut HostEntry> {
        let hosts = self.hosts.get_mut(hostname)?;
        hosts.iter_mut().find(|host| *host.namespace == *namespace)
    }

    fn host_or_insert(&mut self, namespace: &Arc<str>, hostname: &Arc<str>) -> &mut HostEntry {
        let hosts = self.hosts.entry(hostname.clone()).or_default();
        let index = match hosts.binary_search_by(|host| host.namespace.cmp(namespace)) {
            Ok(index) => index,
            Err(index) => {
                hosts.reserve_exact(1);
                hosts.insert(
                    index,
                    HostEntry {
                        namespace: namespace.clone(),
                        service: None,
                        endpoints: Vec::new(),
                    },
                );
                index
            }
        };
        &mut hosts[index]
    }

    fn drop_unused(&mut self, namespace: &str, hostname: &str) {
        if let Some(hosts) = self.hosts.get_mut(hostname) {
            hosts.retain(|host| *host.namespace != *namespace || !host.is_unused());
            if hosts.is_empty() {
                self.hosts.remove(hostname);
            }
        }
    }
}

/// Picks among the visible services: the client's namespace first, then the oldest, then a canonical one, then by name.
fn preferred<'a>(
    services: impl Iterator<Item = &'a Arc<Service>>,
    client_namespace: Option<&str>,
) -> Option<&'a Arc<Service>> {
    services
        .filter(|service| service.is_visible_to(client_namespace))
        .min_by_key(|service| {
            let same_namespace = in_namespace(service, client_namespace);
            (!same_namespace, created(service), !service.canonical)
        })
}

fn created(service: &Service) -> i64 {
    service.entry.as_ref().map_or(0, |entry| entry.created)
}

fn in_namespace(service: &Service, namespace: Option<&str>) -> bool {
    namespace.is_some_and(|namespace| *service.namespace == *namespace)
}

fn sort_key(service: &Service) -> (&str, &str) {
    (&service.namespace, &service.hostname)
}

fn insert_service(list: &mut Vec<Arc<Service>>, service: &Arc<Service>) {
    if let Err(index) = list.binary_search_by(|other| sort_key(other).cmp(&sort_key(service))) {
        list.reserve_exact(1);
        list.insert(index, service.clone());
    }
}

fn remove_service(lists: &mut ByAddress, address: IpAddr, service: &Service) {
    let Some(list) = lists.get_mut(&address) else {
        return;
    };
    if let Ok(index) = list.binary_search_by(|other| sort_key(other).cmp(&sort_key(service))) {
        list.remove(index);
    }
    if list.is_empty() {
        lists.remove(&address);
    }
}
