// SPDX-License-Identifier: Apache-2.0
//! The endpoints that Linkerd's sidecars connect to. They are read from the Workloads that ztunnels get, so both kinds
//! of proxy agree on who is a member of a service and who speaks Linkerd's TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kinds::Kind;
use kinds::linkerd::INBOUND_PORT;
use proto::workload as wire;

use super::sidecar_backends;
use crate::index::state::State;
use crate::index::workloads::addresses::{Claimant, address_claimants};
use crate::index::workloads::binding::waypoint_of;
use crate::index::workloads::pod::pod_workload;
use crate::index::workloads::slice::slice_workloads;
use crate::index::workloads::workload_entry::entry_workload;
use crate::input::kubernetes::namespace::Namespace;
use crate::input::kubernetes::service::{Distribution, Explicit, Membership, Service};
use crate::input::kubernetes::slice::Details;
use crate::object::NamespacedName;
use crate::output::xds::workload;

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
    /// The host name of one endpoint, as for a StatefulSet.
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
    /// The topology hint of its EndpointSlice.
    pub for_zones: Vec<String>,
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
    /// The same upgrade, to the endpoint's own port and without a transport header.
    DirectUpgrade,
    /// A transport header and the application's own protocol.
    Opaque,
    /// A transport header and the application's own protocol, to a waypoint that must learn this service and port.
    Waypoint { host: String, port: u16 },
}

impl Endpoint {
    /// An address that belongs to no known workload.
    pub fn unknown(address: SocketAddr) -> Self {
        Self {
            address,
            node: String::new(),
            zone: String::new(),
            for_zones: Vec::new(),
            labels: Vec::new(),
            tls: None,
        }
    }
}

/// The endpoints of a service port, which are its waypoint's pods if it has one. `None` if there is no such Service.
pub(crate) fn service_endpoints(
    state: &State,
    target: &ServiceTarget,
) -> (Option<Endpoints>, Dependencies) {
    let name = &target.service;
    let Some(service) = state.workloads.services.get(name) else {
        return (None, Dependencies::WorkloadsIn(Vec::new()));
    };
    let within = |namespace: &Arc<str>| Dependencies::WorkloadsIn(vec![namespace.clone()]);
    let mut answer = Endpoints {
        service: name.clone(),
        preference: Preference::None,
        endpoints: Vec::new(),
    };

    let has_port = service.ports.iter().any(|port| port.port == target.port);
    if let Some(waypoint) = waypoint_of(state, name, service)
        && has_port
        && target.pod.is_none()
    {
        answer.endpoints = waypoint_endpoints(state, &waypoint, target, service);
        return (Some(answer), within(&waypoint.namespace));
    }

    answer.endpoints = member_endpoints(state, target, service);
    if target.pod.is_none() {
        answer.preference = preference(state.workloads.namespaces.get(&name.namespace), service);
    }
    // A bare address may be that of a pod in any namespace.
    let has_bare_address = state
        .workloads
        .slices
        .of_service(name)
        .any(|(_, slice)| !slice.endpoints.is_empty());
    let dependencies = if has_bare_address {
        Dependencies::AllWorkloads
    } else {
        within(&name.namespace)
    };
    (Some(answer), dependencies)
}

pub(crate) fn workload_at(state: &State, ip: IpAddr) -> Option<wire::Workload> {
    address_claimants(state, ip).find_map(|Claimant { kind, name }| match kind {
        Kind::Pod => workload_of_pod(state, name),
        Kind::WorkloadEntry => Some(entry_workload(
            state,
            name,
            state.workloads.workload_entries.get(name)?,
        )),
        _ => None,
    })
}

fn member_endpoints(state: &State, target: &ServiceTarget, service: &Service) -> Vec<Endpoint> {
    let key = workload::service_key(state.mesh(), &target.service);
    let is_pod_port = sidecar_backends::is_pod_port(state, &target.service, service, target.port);
    let mut endpoints = BTreeMap::new();
    for member in candidates(state, target, service) {
        let mut ports = member
            .services
            .get(&key)
            .into_iter()
            .flat_map(|list| &list.ports);
        let port = ports.find(|port| port.service_port == u32::from(target.port));
        let port = port.and_then(|port| u16::try_from(port.target_port).ok());
        let port =
            port.or((is_pod_port && member.services.contains_key(&key)).then_some(target.port));
        let is_ready = member.status() == wire::WorkloadStatus::Healthy
            || service.membership == Membership::All;
        let (Some(ip), Some(port), true) = (address(&member, service), port, is_ready) else {
            continue;
        };

        if member.network == state.network() {
            let address = SocketAddr::new(ip, port);
            // An EndpointSlice may list a workload by its address alone.
            let owner = member
                .service_account
                .is_empty()
                .then(|| workload_at(state, ip))
                .flatten();
            endpoints.entry(address).or_insert_with(|| Endpoint {
                for_zones: details(state, target, ip)
                    .map(|details| details.for_zones.clone())
                    .unwrap_or_default(),
                ..linkerd_view(state, owner.as_ref().unwrap_or(&member), address)
            });
        }
    }
    endpoints.into_values().collect()
}

fn details<'s>(state: &'s State, target: &ServiceTarget, ip: IpAddr) -> Option<&'s Details> {
    let mut slices = state.workloads.slices.of_service(&target.service);
    slices.find_map(|(_, slice)| slice.details.get(&ip))
}

/// A waypoint's ready pods. A service whose waypoint has none is unreachable, as for ambient clients.
fn waypoint_endpoints(
    state: &State,
    waypoint: &NamespacedName,
    target: &ServiceTarget,
    service: &Service,
) -> Vec<Endpoint> {
    let host = state
        .mesh()
        .hostname(&target.service.namespace, &target.service.name);
    let endpoint = |pod: wire::Workload| {
        let ip =
            address(&pod, service).filter(|_| pod.status() == wire::WorkloadStatus::Healthy)?;
        let mut endpoint = linkerd_view(state, &pod, SocketAddr::new(ip, INBOUND_PORT));
        endpoint.tls = Some(Tls {
            transport: Transport::Waypoint {
                host: host.clone(),
                port: target.port,
            },
            ..tls(pod.linkerd.as_deref()?, INBOUND_PORT)?
        });
        Some(endpoint)
    };

    let pods = state.workloads.pods.of_gateway(waypoint).into_iter();
    let mut endpoints: Vec<_> = pods
        .filter(|(_, pod)| pod.is_waypoint())
        .filter_map(|(name, _)| workload_of_pod(state, name))
        .filter_map(endpoint)
        .collect();
    endpoints.sort_by_key(|endpoint| endpoint.address);
    endpoints
}

pub(crate) fn linkerd_view(
    state: &State,
    workload: &wire::Workload,
    address: SocketAddr,
) -> Endpoint {
    let pod = state
        .workloads
        .pods
        .get(&NamespacedName::new(&*workload.namespace, &*workload.name))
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
    let mut tls = linkerd.and_then(|linkerd| tls(linkerd, address.port()));
    if let Some(tls) = &mut tls
        && tls.transport == Transport::Upgrade
        && state
            .linkerd()
            .is_some_and(|settings| !settings.always_uses_inbound_port)
    {
        tls.transport = Transport::DirectUpgrade;
    }

    let settings = state.linkerd().filter(|_| tls.is_some());
    labels.extend(settings.map(|settings| ("control_plane_ns", settings.namespace.clone())));
    Endpoint {
        address,
        node: workload.node.clone(),
        for_zones: Vec::new(),
        zone: workload
            .locality
            .as_ref()
            .map(|locality| locality.zone.clone())
            .unwrap_or_default(),
        labels,
        tls,
    }
}

fn tls(linkerd: &wire::Linkerd, port: u16) -> Option<Tls> {
    let has_port = |ranges: &[wire::linkerd::PortRange]| {
        ranges
            .iter()
            .any(|range| (range.first..=range.last).contains(&port.into()))
    };
    let transport = if linkerd.admin_ports.contains(&port.into()) {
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

fn preference(namespace: &Namespace, service: &Service) -> Preference {
    let inherited = namespace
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

/// The Workloads that may be members of a service, or those with the host name that the target names.
fn candidates(state: &State, target: &ServiceTarget, service: &Service) -> Vec<wire::Workload> {
    let workloads = &state.workloads;
    let namespace = &target.service.namespace;

    let selected = workloads
        .pods
        .labels()
        .selected(namespace, &service.selector);
    let mut pods: BTreeSet<_> = selected.map(|(name, _)| name.clone()).collect();
    for (_, slice) in workloads.slices.of_service(&target.service) {
        pods.extend(
            slice
                .pods
                .iter()
                .map(|pod| NamespacedName::new(namespace.clone(), pod.name.as_str())),
        );
    }

    if let Some(hostname) = target.pod.as_deref() {
        let is_listed = |ip: IpAddr| {
            details(state, target, ip)
                .is_some_and(|details| details.hostname.as_deref() == Some(hostname))
        };
        pods.retain(|name| {
            workloads.pods.get(name).is_some_and(|pod| {
                let own = pod
                    .member
                    .as_ref()
                    .map_or(&*name.name, |member| &member.hostname);
                own == hostname || pod.addresses.iter().copied().any(is_listed)
            })
        });

        let slices = workloads.slices.of_service(&target.service);
        let bare = slices.flat_map(|(name, slice)| slice_workloads(state, name, slice));
        let bare = bare.filter(|workload| address(workload, service).is_some_and(is_listed));
        return pods
            .iter()
            .filter_map(|name| workload_of_pod(state, name))
            .chain(bare)
            .collect();
    }

    let mut candidates: Vec<_> = pods
        .iter()
        .filter_map(|name| workload_of_pod(state, name))
        .collect();
    for (name, entry) in workloads
        .workload_entries
        .selected(namespace, &service.selector)
    {
        candidates.push(entry_workload(state, name, entry));
    }
    for (name, slice) in workloads.slices.of_service(&target.service) {
        candidates.extend(slice_workloads(state, name, slice));
    }
    candidates
}

fn workload_of_pod(state: &State, name: &NamespacedName) -> Option<wire::Workload> {
    let workload = pod_workload(state, name, state.workloads.pods.get(name)?)?;
    Some(workload)
}
