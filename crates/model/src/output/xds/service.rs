// SPDX-License-Identifier: Apache-2.0
//! Translates a Kubernetes Service, or one host of a ServiceEntry, into a Service message for ztunnel.

use ipnet::IpNet;
use proto::workload as wire;
use wire::load_balancing::{HealthPolicy, Mode, Scope};

use super::ports;
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::service_entry::{Resolution, ServiceEntry, addresses_of};
use crate::input::kubernetes::namespace::Namespace;
use crate::input::kubernetes::service::{Distribution, Explicit, Membership, Service, ServicePort};
use crate::input::waypoint::IngressUse;
use crate::input::waypoint::binding::Binding;
use crate::mesh::{Mesh, network_address, octets};
use crate::object::NamespacedName;

/// The inputs of a Service message, besides the service's own spec.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServiceInput<'a> {
    /// Its object's name.
    pub name: &'a NamespacedName,
    /// Its namespace, from which it inherits.
    pub namespace: &'a Namespace,
    /// The cluster's network.
    pub network: &'a str,
    pub waypoint: &'a Binding,
}

/// Builds the message for a Kubernetes service.
pub(crate) fn kubernetes(mesh: &Mesh, service: &Service, input: ServiceInput<'_>) -> wire::Service {
    let ServiceInput {
        name,
        namespace,
        network,
        ..
    } = input;
    let mut balancing = load_balancing(
        effective_distribution(
            service.distribution,
            service.distribution_explicit,
            namespace,
        ),
        service.membership,
    );
    if service.client_ip_affinity {
        balancing.get_or_insert_default().client_ip_affinity = true;
    }
    wire::Service {
        hostname: mesh.hostname(&name.namespace, &name.name),
        addresses: service
            .vips
            .iter()
            .map(|ip| network_address(network, *ip))
            .collect(),
        ports: ports::of_kubernetes_service(service),
        load_balancing: balancing,
        ip_families: service.ip_families.into(),
        canonical: true,
        ..common(input, service.ingress)
    }
}

/// A host of a ServiceEntry.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryHost<'a> {
    pub host: &'a str,
    /// The ServiceEntry that defines it.
    pub entry: &'a ServiceEntry,
    /// The entry's ports, and those that newer entries add for this host.
    pub ports: &'a [ServicePort],
    /// Whether it is the canonical service for this hostname.
    pub canonical: Canonical,
    /// Its visibility, from the mesh configuration.
    pub visibility: Visibility,
    /// The entry's addresses, without those that belong to another namespace.
    pub vips: &'a [IpNet],
}

/// Whether a service is canonical: used by clients whose own namespace has no service with that hostname.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Canonical {
    /// It is canonical.
    Yes,
    /// Another service is canonical, or none is.
    No,
}

/// Builds the message for one host of a ServiceEntry.
pub(crate) fn host(host: EntryHost<'_>, input: ServiceInput<'_>) -> wire::Service {
    let EntryHost {
        host,
        entry,
        ports,
        canonical,
        visibility,
        vips,
    } = host;
    let exported = entry.export_to.iter().flatten();
    let export_to: Vec<String> = exported.cloned().collect();
    // Istio's ztunnel does not know `service_entry`, but can still hide an entry from other namespaces.
    let is_private = visibility == Visibility::Namespace || export_to == [&*input.name.namespace];
    let load_balancing = match entry.resolution {
        Resolution::Passthrough => Some(wire::LoadBalancing {
            mode: Mode::Passthrough.into(),
            health_policy: HealthPolicy::AllowAll.into(),
            ..wire::LoadBalancing::default()
        }),
        Resolution::Static | Resolution::Dns | Resolution::DynamicDns => load_balancing(
            effective_distribution(
                entry.distribution,
                entry.distribution_explicit,
                input.namespace,
            ),
            Membership::Ready,
        ),
    };
    wire::Service {
        hostname: host.to_owned(),
        addresses: addresses(host, entry, vips, input.network),
        ports: ports::of_service(ports),
        subject_alt_names: entry.subject_alt_names.clone(),
        load_balancing,
        ip_families: wire::IpFamilies::Automatic.into(),
        canonical: canonical == Canonical::Yes,
        visibility: if is_private {
            wire::service::Visibility::Namespace
        } else {
            wire::service::Visibility::Public
        }
        .into(),
        service_entry: Some(wire::service::ServiceEntry {
            created: entry.created.unwrap_or_default(),
            export_to,
        }),
        ..common(input, entry.ingress)
    }
}

/// What ztunnel does with a connection to a service of address ranges that has no waypoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unrouted {
    Passed,
    Rejected,
}

/// Builds the message for address ranges outside the cluster. It has no ports and no endpoints.
pub(crate) fn external_ranges(
    (hostname, ranges): (&str, &[IpNet]),
    (visibility, unrouted): (Visibility, Unrouted),
    created: Option<i64>,
    input: ServiceInput<'_>,
) -> wire::Service {
    wire::Service {
        hostname: hostname.to_owned(),
        addresses: ranges
            .iter()
            .map(|net| range(input.network, *net))
            .collect(),
        load_balancing: (unrouted == Unrouted::Passed).then(|| wire::LoadBalancing {
            mode: Mode::Passthrough.into(),
            health_policy: HealthPolicy::AllowAll.into(),
            ..wire::LoadBalancing::default()
        }),
        visibility: match visibility {
            Visibility::Public => wire::service::Visibility::Public,
            Visibility::Namespace | Visibility::None => wire::service::Visibility::Namespace,
        }
        .into(),
        service_entry: Some(wire::service::ServiceEntry {
            created: created.unwrap_or_default(),
            export_to: Vec::new(),
        }),
        ..common(input, None)
    }
}

/// The fields that all kinds of service share.
fn common(input: ServiceInput<'_>, ingress: Option<IngressUse>) -> wire::Service {
    let bound = matches!(input.waypoint, Binding::Bound { .. });
    let ingress = ingress.or(input.namespace.ingress);
    wire::Service {
        name: input.name.name.to_string(),
        namespace: input.name.namespace.to_string(),
        waypoint: input.waypoint.address(),
        weighted_waypoints: input.waypoint.weighted(),
        ingress_use_waypoint: bound && ingress == Some(IngressUse::Waypoint),
        ..wire::Service::default()
    }
}

/// The entry's explicit addresses, or else the VIPs allocated to this host.
fn addresses(
    host: &str,
    entry: &ServiceEntry,
    vips: &[IpNet],
    network: &str,
) -> Vec<wire::NetworkAddress> {
    if !entry.needs_vip(host) {
        return vips.iter().map(|vip| range(network, *vip)).collect();
    }
    let allocated = addresses_of(&entry.allocated, host);
    allocated.map(|ip| network_address(network, ip)).collect()
}

/// Converts a CIDR range. A single address has no prefix length.
fn range(network: &str, range: IpNet) -> wire::NetworkAddress {
    let single = range.prefix_len() == range.max_prefix_len();
    wire::NetworkAddress {
        network: network.to_owned(),
        address: octets(range.addr()),
        length: (!single).then(|| range.prefix_len().into()),
    }
}

pub(crate) fn effective_distribution(
    own: Distribution,
    explicit: Explicit,
    namespace: &Namespace,
) -> Distribution {
    namespace
        .distribution
        .filter(|_| explicit == Explicit::No)
        .unwrap_or(own)
}

fn load_balancing(
    distribution: Distribution,
    membership: Membership,
) -> Option<wire::LoadBalancing> {
    let (mode, scopes): (Mode, &[Scope]) = match distribution {
        Distribution::Any => (Mode::UnspecifiedMode, &[]),
        Distribution::NodeLocal => (Mode::Strict, &[Scope::Node]),
        Distribution::SameZone => (
            Mode::Failover,
            &[Scope::Network, Scope::Region, Scope::Zone],
        ),
        Distribution::SameNode => (
            Mode::Failover,
            &[
                Scope::Network,
                Scope::Region,
                Scope::Zone,
                Scope::Subzone,
                Scope::Node,
            ],
        ),
    };
    let health = match membership {
        Membership::Ready => HealthPolicy::OnlyHealthy,
        Membership::All => HealthPolicy::AllowAll,
    };
    let is_non_default = mode != Mode::UnspecifiedMode || health != HealthPolicy::OnlyHealthy;
    is_non_default.then(|| wire::LoadBalancing {
        routing_preference: scopes.iter().map(|scope| (*scope).into()).collect(),
        mode: mode.into(),
        health_policy: health.into(),
        client_ip_affinity: false,
    })
}
