// SPDX-License-Identifier: Apache-2.0
//! Translates a pod or a non-pod endpoint into a Workload message for ztunnel.

use proto::workload as wire;

use super::ports;
use crate::input::istio::endpoint::{Endpoint, EndpointAddress};
use crate::input::kubernetes::namespace::Locality;
use crate::input::kubernetes::pod::{Health, Pod, PodNetwork, Tunnel};
use crate::input::kubernetes::service::Service;
use crate::input::kubernetes::slice;
use crate::input::kubernetes::slice::Slice;
use crate::input::waypoint::binding::Binding;
use crate::mesh::{Mesh, octets};
use crate::object::{Labels, NamespacedName, first_label};
use crate::wellknown;

/// The services that a workload backs, by xDS resource name, with its ports for each.
pub(crate) type Services = Vec<(String, Vec<wire::Port>)>;

/// The inputs of a pod's Workload message.
#[derive(Debug, Clone)]
pub(crate) struct PodInput<'a> {
    pub name: &'a NamespacedName,
    pub pod: &'a Pod,
    /// The cluster's network.
    pub network: &'a str,
    /// The locality of its node.
    pub locality: Option<&'a Locality>,
    /// The services that it backs.
    pub services: Services,
    /// The names of the policies that select it, in order.
    pub policies: Vec<String>,
    pub waypoint: Binding,
    /// Its application tunnel, if it is a waypoint itself.
    pub application_tunnel: Option<wire::ApplicationTunnel>,
}

/// The uid of a pod's workload. The empty second part is the core API group.
pub(crate) fn pod_uid(mesh: &Mesh, name: &NamespacedName) -> String {
    format!("{}//Pod/{}/{}", mesh.cluster_id, name.namespace, name.name)
}

/// The uid of the workload for a non-pod EndpointSlice endpoint.
pub(crate) fn slice_endpoint_uid(
    mesh: &Mesh,
    slice: &NamespacedName,
    endpoint: &slice::Endpoint,
) -> String {
    let address = endpoint
        .addresses
        .first()
        .map(ToString::to_string)
        .unwrap_or_default();
    format!(
        "{}/discovery.k8s.io/EndpointSlice/{}/{}/{address}",
        mesh.cluster_id, slice.namespace, slice.name
    )
}

/// Builds the message for a pod.
pub(crate) fn pod(mesh: &Mesh, input: PodInput<'_>) -> wire::Workload {
    let PodInput { name, pod, .. } = input;
    let names = CanonicalNames::from_labels(&pod.labels, &pod.workload_name);
    let member = pod.member.as_ref();
    let own_hostname = member
        .map(|member| member.hostname.clone())
        .filter(|hostname| **hostname != *name.name);
    wire::Workload {
        uid: pod_uid(mesh, name),
        name: name.name.to_string(),
        namespace: name.namespace.to_string(),
        addresses: pod.addresses.iter().map(|ip| octets(*ip)).collect(),
        network: input.network.to_owned(),
        tunnel_protocol: tunnel_protocol(pod.tunnel),
        native_tunnel: pod.tunnel == Tunnel::Native,
        trust_domain: mesh.wire_trust_domain(),
        service_account: pod.service_account.to_string(),
        waypoint: input.waypoint.address(),
        node: pod.node.to_string(),
        canonical_name: names.canonical,
        canonical_revision: names.revision,
        workload_type: wire::WorkloadType::Pod.into(),
        workload_name: pod.workload_name.to_string(),
        application_tunnel: input.application_tunnel,
        services: by_name(input.services),
        authorization_policies: input.policies,
        status: status(pod.health),
        cluster_id: mesh.cluster_id.clone(),
        locality: input.locality.map(wire_locality),
        network_mode: match pod.network {
            PodNetwork::Own => wire::NetworkMode::Standard,
            PodNetwork::Host => wire::NetworkMode::HostNetwork,
        }
        .into(),
        pod_uid: pod.uid.clone(),
        subdomain: member
            .map(|member| member.subdomain.clone())
            .unwrap_or_default(),
        member_name: own_hostname.unwrap_or_default(),
        ..wire::Workload::default()
    }
}

/// The inputs of an EndpointSlice endpoint's Workload message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SliceInput<'a> {
    pub slice_name: &'a NamespacedName,
    pub slice: &'a Slice,
    /// The endpoint in it.
    pub endpoint: &'a slice::Endpoint,
    /// The service that it belongs to.
    pub service: &'a Service,
    /// The cluster's network.
    pub network: &'a str,
}

/// Builds the message for a non-pod EndpointSlice endpoint. It is unverified: it has no identity, and may share its
/// address with a pod.
pub(crate) fn slice_endpoint(mesh: &Mesh, input: SliceInput<'_>) -> wire::Workload {
    let SliceInput {
        slice_name,
        slice,
        endpoint,
        service,
        network,
    } = input;
    let service_name = NamespacedName::new(slice_name.namespace.clone(), slice.service.as_str());
    let ports = ports::slice_of_service(service, slice);
    let udp_ports = ports::other_udp_ports(ports::udp_of_slice(service, slice), &ports);
    wire::Workload {
        uid: slice_endpoint_uid(mesh, slice_name, endpoint),
        name: slice_name.name.to_string(),
        namespace: slice_name.namespace.to_string(),
        addresses: endpoint.addresses.iter().map(|ip| octets(*ip)).collect(),
        network: network.to_owned(),
        trust_domain: mesh.wire_trust_domain(),
        workload_type: wire::WorkloadType::Pod.into(),
        udp_services: udp_ports
            .into_iter()
            .map(|list| (service_key(mesh, &service_name), list))
            .collect(),
        services: by_name(vec![(service_key(mesh, &service_name), ports)]),
        status: status(endpoint.health),
        cluster_id: mesh.cluster_id.clone(),
        network_mode: wire::NetworkMode::HostNetwork.into(),
        ..wire::Workload::default()
    }
}

/// The resource that defines an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EndpointSource<'a> {
    /// A WorkloadEntry of this name: the endpoint is the object.
    WorkloadEntry(&'a NamespacedName),
    /// A ServiceEntry of this name: the endpoint is one of its inline endpoints.
    ServiceEntry(&'a NamespacedName),
}

/// The inputs of a non-pod workload's message.
#[derive(Debug, Clone)]
pub(crate) struct EndpointInput<'a> {
    /// The resource that defines it.
    pub source: EndpointSource<'a>,
    /// The workload.
    pub endpoint: &'a Endpoint,
    /// The labels that determine its canonical name and revision.
    pub labels: &'a Labels,
    /// The workload name, which its replicas share.
    pub workload_name: &'a str,
    /// Its tunnel protocol.
    pub tunnel: Tunnel,
    /// The cluster's network.
    pub network: &'a str,
    /// The services that it backs.
    pub services: Services,
    /// The names of the policies that select it, in order.
    pub policies: Vec<String>,
    pub waypoint: Binding,
    /// Its application tunnel, if it is a waypoint itself.
    pub application_tunnel: Option<wire::ApplicationTunnel>,
}

/// The uid of a non-pod workload.
pub(crate) fn endpoint_uid(
    mesh: &Mesh,
    source: EndpointSource<'_>,
    address: &EndpointAddress,
) -> String {
    let cluster = &mesh.cluster_id;
    match source {
        EndpointSource::WorkloadEntry(name) => {
            format!("{cluster}/networking.istio.io/WorkloadEntry/{name}")
        }
        EndpointSource::ServiceEntry(name) => {
            format!("{cluster}/networking.istio.io/ServiceEntry/{name}/{address}")
        }
    }
}

/// Builds the message for a non-pod workload. It is healthy unless the caller knows better.
pub(crate) fn endpoint(mesh: &Mesh, input: EndpointInput<'_>) -> wire::Workload {
    let (source, endpoint) = (input.source, input.endpoint);
    let (EndpointSource::WorkloadEntry(name) | EndpointSource::ServiceEntry(name)) = source;
    let names = CanonicalNames::from_labels(input.labels, input.workload_name);
    let (addresses, hostname) = match &endpoint.address {
        EndpointAddress::Ip(ip) => (vec![octets(*ip)], String::new()),
        EndpointAddress::Hostname(host) => (Vec::new(), host.clone()),
        EndpointAddress::Gateway => (Vec::new(), String::new()),
    };
    wire::Workload {
        uid: endpoint_uid(mesh, source, &endpoint.address),
        name: name.name.to_string(),
        namespace: name.namespace.to_string(),
        addresses,
        hostname,
        network: endpoint
            .network
            .as_deref()
            .unwrap_or(input.network)
            .to_owned(),
        tunnel_protocol: tunnel_protocol(input.tunnel),
        native_tunnel: input.tunnel == Tunnel::Native,
        trust_domain: mesh.wire_trust_domain(),
        service_account: endpoint.service_account.clone(),
        waypoint: input.waypoint.address(),
        canonical_name: names.canonical,
        canonical_revision: names.revision,
        workload_type: wire::WorkloadType::Pod.into(),
        workload_name: input.workload_name.to_owned(),
        application_tunnel: input.application_tunnel,
        services: by_name(input.services),
        authorization_policies: input.policies,
        status: status(Health::Ready),
        cluster_id: mesh.cluster_id.clone(),
        locality: endpoint.locality.as_ref().map(wire_locality),
        capacity: endpoint.capacity,
        ..wire::Workload::default()
    }
}

/// The xDS resource name of a service: namespace and hostname.
pub(crate) fn service_key(mesh: &Mesh, name: &NamespacedName) -> String {
    host_key(&name.namespace, &mesh.hostname(&name.namespace, &name.name))
}

/// The xDS resource name of a host in a namespace.
pub(crate) fn host_key(namespace: &str, host: &str) -> String {
    format!("{namespace}/{host}")
}

/// The canonical name and revision of a workload, for telemetry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct CanonicalNames {
    pub(crate) canonical: String,
    pub(crate) revision: String,
}

impl CanonicalNames {
    pub(crate) fn from_labels(labels: &Labels, workload_name: &str) -> Self {
        let canonical = first_label(labels, &wellknown::CANONICAL_NAME).unwrap_or(workload_name);
        let revision = first_label(labels, &wellknown::CANONICAL_REVISION).unwrap_or("latest");
        Self {
            canonical: canonical.to_owned(),
            revision: revision.to_owned(),
        }
    }
}

fn by_name(services: Services) -> std::collections::BTreeMap<String, wire::PortList> {
    let list = |(name, ports)| (name, wire::PortList { ports });
    services.into_iter().map(list).collect()
}

fn tunnel_protocol(tunnel: Tunnel) -> i32 {
    match tunnel {
        Tunnel::None => wire::TunnelProtocol::None,
        Tunnel::Captured | Tunnel::Native => wire::TunnelProtocol::Hbone,
    }
    .into()
}

fn wire_locality(locality: &Locality) -> wire::Locality {
    wire::Locality {
        region: locality.region.clone(),
        zone: locality.zone.clone(),
        subzone: locality.subzone.clone(),
    }
}

fn status(health: Health) -> i32 {
    match health {
        Health::Ready => wire::WorkloadStatus::Healthy,
        Health::NotReady => wire::WorkloadStatus::Unhealthy,
    }
    .into()
}
