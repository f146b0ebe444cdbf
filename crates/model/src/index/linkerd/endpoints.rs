// SPDX-License-Identifier: Apache-2.0
//! The endpoints that Linkerd's sidecars connect to. They are read from the Workloads that ztunnels get, so both kinds
//! of proxy agree on who is a member of a service and who speaks Linkerd's TLS.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kinds::linkerd::INBOUND_PORT;
use kinds::{Kind, ObjectKey};
use prost::Message as _;
use proto::workload as wire;

use crate::index::store::NamespaceObjects;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::service::{Distribution, Explicit, Membership, Service};
use crate::input::waypoint::binding::Binding;
use crate::object::{Labels, NamespacedName};
use crate::output::xds::{ResourceType, workload};
use crate::wellknown;

/// A sidecar's tap and admin ports. It terminates TLS on them itself, without a transport header.
const PROXY_PORTS: [u16; 2] = [4190, 4191];
/// A label that only the pods of one kind of owner have, and Linkerd's metric label for that owner.
const OWNERS: [(&str, &str); 4] = [
    ("pod-template-hash", "deployment"),
    ("statefulset.kubernetes.io/pod-name", "statefulset"),
    ("pod-template-generation", "daemonset"),
    ("job-name", "k8s_job"),
];

/// The pods and EndpointSlices that an answer was computed from. It may depend on any object of another kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Dependencies {
    AllWorkloads,
    /// Those in these namespaces.
    WorkloadsIn(Vec<Arc<str>>),
}

/// A port of a Service, or of one of its pods.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ServiceTarget {
    pub service: NamespacedName,
    pub port: u16,
    /// The pod that the host name starts with, as for a StatefulSet.
    pub pod: Option<String>,
}

/// The ready endpoints of a service port, by address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoints {
    pub service: NamespacedName,
    pub preference: Preference,
    pub endpoints: Vec<Endpoint>,
}

/// Which endpoints a client uses, if there are any such.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preference {
    None,
    Zone,
    /// Those on its node, else those in its zone.
    Node,
    /// Those on its node, and never others.
    OnlyNode,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    pub address: SocketAddr,
    pub node: String,
    pub zone: String,
    /// For the sidecar's metrics.
    pub labels: Vec<(&'static str, String)>,
    /// `None` if it is reached in plaintext.
    pub tls: Option<Tls>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tls {
    pub server_name: String,
    /// The identity, if it is not the server name.
    pub uri: Option<String>,
    /// The port that takes the transport header.
    pub inbound_port: u16,
    pub transport: Transport,
}

/// What a client sends inside the TLS connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transport {
    /// The application's bytes, to the endpoint's own port and without a transport header.
    Direct,
    /// A transport header. HTTP/1 is upgraded to HTTP/2, which the receiving sidecar reverses.
    Upgrade,
    /// A transport header and the application's own protocol.
    Opaque,
    /// A transport header that names this service, and the application's own protocol.
    Waypoint { authority: String },
}

impl Endpoint {
    /// An address that belongs to no known workload.
    pub fn unknown(address: SocketAddr) -> Self {
        Self {
            address,
            node: String::new(),
            zone: String::new(),
            labels: Vec::new(),
            tls: None,
        }
    }
}

impl Index {
    /// The zone of a node, or an empty string.
    pub fn zone_of(&self, node: &str) -> &str {
        self.store
            .nodes
            .get(node)
            .map_or("", |locality| &locality.zone)
    }

    /// Parses `[<pod>.]<service>.<namespace>.svc.<cluster domain>`. The Service need not exist.
    pub fn linkerd_service_target(&self, host: &str, port: u16) -> Option<ServiceTarget> {
        let names = host
            .strip_suffix(&self.mesh.cluster_domain)?
            .strip_suffix(".svc.")?;
        let (pod, service, namespace) = match names.split('.').collect::<Vec<_>>()[..] {
            [service, namespace] => (None, service, namespace),
            [pod, service, namespace] => (Some(pod.to_owned()), service, namespace),
            _ => return None,
        };
        let service = NamespacedName::new(namespace, service);
        Some(ServiceTarget { service, port, pod })
    }

    /// The endpoints of a service port, which are its waypoint's pods if it has one. `None` if there is no such Service.
    pub fn linkerd_endpoints(&self, target: &ServiceTarget) -> (Option<Endpoints>, Dependencies) {
        let name = &target.service;
        let within = |namespace: &Arc<str>| Dependencies::WorkloadsIn(vec![namespace.clone()]);
        let Some((ns, service)) = self
            .store
            .objects_in(&name.namespace)
            .zip(self.service(name))
        else {
            return (None, Dependencies::WorkloadsIn(Vec::new()));
        };
        let has_port = service.ports.iter().any(|port| port.port == target.port);
        let waypoint = self
            .waypoint_of(name, service)
            .filter(|_| has_port && target.pod.is_none());
        let (endpoints, preference, dependencies) = match waypoint {
            Some(waypoint) => {
                let endpoints = self.waypoint_endpoints(&waypoint, target, service);
                (endpoints, Preference::None, within(&waypoint.namespace))
            }
            None => {
                let mut slices = slice_names(ns, name).filter_map(|slice| ns.slices.get(slice));
                // Such an address may be that of a pod in any namespace.
                let dependencies = match slices.any(|slice| !slice.endpoints.is_empty()) {
                    true => Dependencies::AllWorkloads,
                    false => within(&name.namespace),
                };
                let preference = target
                    .pod
                    .as_ref()
                    .map_or_else(|| preference(ns, service), |_| Preference::None);
                (self.members(ns, target, service), preference, dependencies)
            }
        };
        let service = name.clone();
        (
            Some(Endpoints {
                service,
                preference,
                endpoints,
            }),
            dependencies,
        )
    }

    /// The workload that has this address, whether it is ready or not.
    pub fn linkerd_endpoint(&self, address: SocketAddr) -> Option<Endpoint> {
        Some(self.endpoint(&self.workload_at(address.ip())?, address))
    }

    /// What the inbound policy of a workload depends on: it admits the pods of its waypoints.
    pub fn linkerd_inbound_dependencies(&self, workload: &ObjectKey) -> Dependencies {
        let (Kind::Pod, Some(namespace)) = (workload.kind, &workload.namespace) else {
            return Dependencies::AllWorkloads;
        };
        let name = NamespacedName::new(namespace.as_str(), workload.name.as_str());
        let mut gateways = Vec::new();
        if let Some((ns, pod)) = self
            .store
            .objects_in(namespace)
            .zip(self.pod(namespace, &name.name))
        {
            self.waypoints_of((&name, pod), ns, &mut gateways);
        }
        Dependencies::WorkloadsIn(
            gateways
                .into_iter()
                .chain([name])
                .map(|name| name.namespace)
                .collect(),
        )
    }

    pub(super) fn waypoint_of(
        &self,
        name: &NamespacedName,
        service: &Service,
    ) -> Option<NamespacedName> {
        match self.bind_service(&service.waypoint, name, Visibility::Public, &mut Vec::new()) {
            Binding::Bound { gateway, .. } => Some(gateway),
            Binding::Unbound | Binding::Rejected { .. } => None,
        }
    }

    pub(super) fn workload_at(&self, ip: IpAddr) -> Option<wire::Workload> {
        self.store
            .addresses
            .claimants(ip)
            .find_map(|key| match key {
                DirtyKey::Pod(name) => workloads(self.derive_pod(name)).next(),
                DirtyKey::WorkloadEntry(name) => workloads(self.derive_workload_entry(name)).next(),
                _ => None,
            })
    }

    fn members(
        &self,
        ns: &NamespaceObjects,
        target: &ServiceTarget,
        service: &Service,
    ) -> Vec<Endpoint> {
        let qualify = |name: &str| NamespacedName::new(target.service.namespace.clone(), name);
        let selector = Some(&service.selector).filter(|selector| !selector.is_empty());
        let slices = || slice_names(ns, &target.service);
        let referenced = slices()
            .filter_map(|name| ns.slices.get(name))
            .flat_map(|slice| &slice.pods);
        let selected = selector
            .into_iter()
            .flat_map(|selector| ns.selected_pods(selector));
        let mut pods: Vec<&str> = selected
            .map(|name| &**name)
            .chain(referenced.map(|pod| &*pod.name))
            .collect();
        pods.retain(|name| target.pod.as_ref().is_none_or(|pod| pod == name));
        pods.sort_unstable();
        pods.dedup();
        let pods = pods.into_iter().map(|name| self.derive_pod(&qualify(name)));
        let entries = selector
            .into_iter()
            .flat_map(|selector| ns.selected_workload_entries(selector));
        let entries = entries.map(|name| self.derive_workload_entry(&qualify(name)));
        let others = entries.chain(slices().map(|name| self.derive_slice(&qualify(name))));
        let key = workload::service_key(&self.mesh, &target.service);
        let mut endpoints = BTreeMap::new();
        for member in pods
            .chain(others.filter(|_| target.pod.is_none()))
            .flat_map(workloads)
        {
            let mut ports = member
                .services
                .get(&key)
                .into_iter()
                .flat_map(|list| &list.ports);
            let port = ports.find(|port| port.service_port == u32::from(target.port));
            let port = port.and_then(|port| u16::try_from(port.target_port).ok());
            let is_ready = member.status() == wire::WorkloadStatus::Healthy
                || service.membership == Membership::All;
            let (Some(ip), Some(port), true) = (address(&member, service), port, is_ready) else {
                continue;
            };
            if member.network == self.network() {
                let address = SocketAddr::new(ip, port);
                // An EndpointSlice may list a workload by its address alone.
                let owner = member
                    .service_account
                    .is_empty()
                    .then(|| self.workload_at(ip))
                    .flatten();
                endpoints
                    .entry(address)
                    .or_insert_with(|| self.endpoint(owner.as_ref().unwrap_or(&member), address));
            }
        }
        endpoints.into_values().collect()
    }

    /// A waypoint's ready pods. A service whose waypoint has none is unreachable, as for ambient clients.
    fn waypoint_endpoints(
        &self,
        waypoint: &NamespacedName,
        target: &ServiceTarget,
        service: &Service,
    ) -> Vec<Endpoint> {
        let selector = Labels::from([(
            wellknown::GATEWAY_NAME.to_owned(),
            waypoint.name.to_string(),
        )]);
        let names = self
            .store
            .objects_in(&waypoint.namespace)
            .into_iter()
            .flat_map(|ns| ns.selected_pods(&selector));
        let pods = names.map(|name| NamespacedName::new(waypoint.namespace.clone(), name.clone()));
        let host = self
            .mesh
            .hostname(&target.service.namespace, &target.service.name);
        let endpoint = |pod: wire::Workload| {
            let ip =
                address(&pod, service).filter(|_| pod.status() == wire::WorkloadStatus::Healthy)?;
            let mut endpoint = self.endpoint(&pod, SocketAddr::new(ip, INBOUND_PORT));
            let authority = format!("{host}:{}", target.port);
            endpoint.tls = Some(Tls {
                transport: Transport::Waypoint { authority },
                ..tls(pod.linkerd.as_deref()?, INBOUND_PORT)?
            });
            Some(endpoint)
        };
        let mut endpoints: Vec<_> = pods
            .filter(|name| {
                self.pod(&name.namespace, &name.name)
                    .is_some_and(|pod| pod.is_waypoint())
            })
            .flat_map(|name| workloads(self.derive_pod(&name)))
            .filter_map(endpoint)
            .collect();
        endpoints.sort_by_key(|endpoint| endpoint.address);
        endpoints
    }

    fn endpoint(&self, workload: &wire::Workload, address: SocketAddr) -> Endpoint {
        let pod = self
            .pod(&workload.namespace, &workload.name)
            .filter(|_| workload.uid.contains("//Pod/"));
        let mut labels = vec![("namespace", workload.namespace.clone())];
        if let Some(pod) = pod {
            labels.extend([
                ("pod", workload.name.clone()),
                ("serviceaccount", workload.service_account.clone()),
            ]);
            let owner = OWNERS
                .iter()
                .find(|(label, _)| pod.labels.contains_key(*label));
            labels.extend(owner.map(|(_, owner)| (*owner, workload.workload_name.clone())));
            labels.extend(
                pod.labels
                    .get("pod-template-hash")
                    .map(|hash| ("pod_template_hash", hash.clone())),
            );
        } else if workload.linkerd.is_some() {
            labels.push(("external_workload", workload.name.clone()));
        }
        // A waypoint accepts Linkerd's TLS only for its services, not for its own ports.
        let linkerd = workload
            .linkerd
            .as_deref()
            .filter(|_| !workload.native_tunnel && !pod.is_some_and(|pod| pod.is_waypoint()));
        let tls = linkerd.and_then(|linkerd| tls(linkerd, address.port()));
        let settings = self.linkerd().filter(|_| tls.is_some());
        labels.extend(settings.map(|settings| ("control_plane_ns", settings.namespace.clone())));
        Endpoint {
            address,
            node: workload.node.clone(),
            zone: workload
                .locality
                .as_ref()
                .map(|locality| locality.zone.clone())
                .unwrap_or_default(),
            labels,
            tls,
        }
    }
}

fn tls(linkerd: &wire::Linkerd, port: u16) -> Option<Tls> {
    let has_port = |ranges: &[wire::linkerd::PortRange]| {
        ranges
            .iter()
            .any(|range| (range.first..=range.last).contains(&port.into()))
    };
    let transport = if linkerd.sidecar && PROXY_PORTS.contains(&port) {
        Transport::Direct
    } else if has_port(&linkerd.skipped_ports) {
        return None;
    } else if linkerd.sidecar && !has_port(&linkerd.opaque_ports) {
        Transport::Upgrade
    } else {
        // ztunnel does not parse HTTP, so it could not reverse an upgrade.
        Transport::Opaque
    };
    Some(Tls {
        server_name: linkerd.server_name.clone(),
        uri: Some(linkerd.uri_identity.clone()).filter(|uri| !uri.is_empty()),
        inbound_port: u16::try_from(linkerd.inbound_port)
            .ok()
            .filter(|port| *port > 0)
            .unwrap_or(INBOUND_PORT),
        transport,
    })
}

fn slice_names<'a>(
    ns: &'a NamespaceObjects,
    service: &NamespacedName,
) -> impl Iterator<Item = &'a Arc<str>> + use<'a> {
    ns.slices_by_service
        .get(&*service.name)
        .into_iter()
        .flatten()
}

fn preference(ns: &NamespaceObjects, service: &Service) -> Preference {
    let inherited = ns
        .namespace
        .distribution
        .filter(|_| service.distribution_explicit == Explicit::No);
    match inherited.unwrap_or(service.distribution) {
        Distribution::Any => Preference::None,
        Distribution::SameZone => Preference::Zone,
        Distribution::SameNode => Preference::Node,
        Distribution::NodeLocal => Preference::OnlyNode,
    }
}

/// One address of a workload: in the family of the service's first VIP, if it has one there.
fn address(workload: &wire::Workload, service: &Service) -> Option<IpAddr> {
    let ips = workload.addresses.iter().filter_map(|octets| {
        let v4 = <[u8; 4]>::try_from(&octets[..]).map(IpAddr::from);
        v4.or_else(|_| <[u8; 16]>::try_from(&octets[..]).map(IpAddr::from))
            .ok()
    });
    ips.min_by_key(|ip| {
        service
            .vips
            .first()
            .is_some_and(|vip| vip.is_ipv4() != ip.is_ipv4())
    })
}

fn workloads(derived: Option<Derived>) -> impl Iterator<Item = wire::Workload> {
    let resources = derived.into_iter().flat_map(|derived| derived.resources);
    let addresses = resources.filter(|(kind, ..)| *kind == ResourceType::Address);
    addresses.filter_map(
        |(_, _, body)| match wire::Address::decode(body).ok()?.r#type? {
            wire::address::Type::Workload(workload) => Some(workload),
            wire::address::Type::Service(_) => None,
        },
    )
}
