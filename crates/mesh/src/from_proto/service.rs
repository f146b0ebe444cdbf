// SPDX-License-Identifier: Apache-2.0
//! `istio.workload.Service` → [`Service`].

use ipnet::IpNet;
use proto::workload as wire;

use super::{ConvertError, FieldError, gateway, ip, parse_enum, ports, required};
use crate::address::{NetworkAddress, NetworkCidr};
use crate::cluster_waypoints::{ClusterWaypoints, RemoteWaypoint};
use crate::service::{
    HealthPolicy, IpFamilies, LoadBalancer, Mode, RequiredTls, Scope, Service, ServiceEntryInfo,
    Visibility, WeightedWaypoint,
};

pub(crate) fn service(wire: wire::Service) -> Result<Service, ConvertError> {
    let object = format!("Service {}/{}", wire.namespace, wire.hostname);
    convert(wire).map_err(|error| error.for_object(object))
}

fn convert(wire: wire::Service) -> Result<Service, FieldError> {
    validate_key_part("namespace", &wire.namespace)?;
    validate_key_part("hostname", &wire.hostname)?;
    let (mut vips, cidr_vips) = addresses(wire.addresses)?;
    vips.shrink_to_fit();
    Ok(Service {
        vips,
        cidr_vips,
        ports: ports("ports", wire.ports)?,
        // SANs that are not SPIFFE IDs (DNS names, for example) cannot belong to a mesh peer. Dropping one only narrows
        // the set of accepted peers.
        subject_alt_names: wire
            .subject_alt_names
            .iter()
            .filter_map(|name| name.parse().ok())
            .collect(),
        waypoint: wire
            .waypoint
            .map(|w| gateway("waypoint", w))
            .transpose()?
            .map(Into::into),
        ingress_use_waypoint: wire.ingress_use_waypoint,
        exposed: wire.exposed,
        cluster_waypoints: wire
            .cluster_waypoints
            .map(|wire| Box::new(cluster_waypoints(*wire))),
        balancer: wire.balancer.map(balancer).transpose()?.map(Box::new),
        withdrawn_addresses: wire
            .withdrawn_addresses
            .iter()
            .map(|bytes| ip("withdrawn_addresses", bytes))
            .collect::<Result<_, _>>()?,
        required_tls: wire
            .required_tls
            .into_iter()
            .map(|wire| RequiredTls {
                namespace: wire.namespace,
                ports: wire.ports,
                rule: wire.rule,
                unapplied_ports: wire.unapplied_ports,
            })
            .collect(),
        member_of: Some(wire.member_of)
            .filter(|host| !host.is_empty())
            .map(Into::into),
        weighted_waypoints: wire
            .weighted_waypoints
            .into_iter()
            .enumerate()
            .map(|(i, weighted)| weighted_waypoint(&format!("weighted_waypoints[{i}]"), weighted))
            .collect::<Result<_, _>>()?,
        load_balancer: wire
            .load_balancing
            .map(load_balancer)
            .transpose()
            .map_err(|error| error.within("load_balancing"))?
            .unwrap_or_default(),
        ip_families: match parse_enum("ip_families", wire.ip_families)? {
            wire::IpFamilies::Automatic => IpFamilies::Automatic,
            wire::IpFamilies::Ipv4Only => IpFamilies::V4Only,
            wire::IpFamilies::Ipv6Only => IpFamilies::V6Only,
            wire::IpFamilies::Dual => IpFamilies::Dual,
        },
        canonical: wire.canonical,
        visibility: match wire::service::Visibility::try_from(wire.visibility) {
            Ok(wire::service::Visibility::Namespace) => Visibility::Namespace,
            Ok(wire::service::Visibility::Public) | Err(_) => Visibility::Public,
        },
        entry: wire.service_entry.map(|entry| {
            Box::new(ServiceEntryInfo {
                created: entry.created,
                export_to: entry.export_to,
            })
        }),
        name: wire.name.into(),
        namespace: wire.namespace.into(),
        hostname: wire.hostname.into(),
    })
}

fn balancer(wire: wire::service::Balancer) -> Result<crate::service::Balancer, FieldError> {
    let addresses = wire
        .addresses
        .iter()
        .map(|bytes| ip("balancer.addresses", bytes));
    Ok(crate::service::Balancer {
        addresses: addresses.collect::<Result<_, _>>()?,
        tcp_ports: wire.tcp_ports,
        udp_ports: wire.udp_ports,
    })
}

fn cluster_waypoints(wire: wire::ClusterWaypoints) -> ClusterWaypoints {
    let remote = wire.remote.into_iter().map(|wire| RemoteWaypoint {
        cluster_id: wire.cluster_id,
        instances: wire.instances,
        for_ingress: wire.for_ingress,
    });
    ClusterWaypoints {
        remote: remote.collect(),
        single: wire.single,
        trusted: wire
            .trusted
            .iter()
            .filter_map(|id| id.parse().ok())
            .collect(),
        admits_ingress: wire.admits_ingress,
    }
}

/// A service is removed by its `namespace/hostname` key. With an extra slash in the key it could never be removed.
fn validate_key_part(field: &str, text: &str) -> Result<(), FieldError> {
    required(field, text)?;
    if text.contains('/') {
        return Err(FieldError::new(field, format!("{text:?} contains a slash")));
    }
    Ok(())
}

/// Splits the addresses into single IPs and CIDRs by prefix length.
fn addresses(
    wire: Vec<wire::NetworkAddress>,
) -> Result<(Vec<NetworkAddress>, Vec<NetworkCidr>), FieldError> {
    let (mut hosts, mut ranges) = (Vec::new(), Vec::new());
    for (i, entry) in wire.into_iter().enumerate() {
        let address = ip(format_args!("addresses[{i}].address"), &entry.address)?;
        let network = entry.network.into();
        let host_length = if address.is_ipv4() { 32 } else { 128 };
        // The prefix length refers to the address as sent, before IPv4 unmapping.
        let is_mapped = entry.address.len() == 16 && address.is_ipv4();
        let length = entry.length.map(|length| match length {
            96.. if is_mapped => length - 96,
            _ => length,
        });
        match length.map(u8::try_from) {
            None => hosts.push(NetworkAddress { network, address }),
            Some(Ok(length)) if length == host_length => {
                hosts.push(NetworkAddress { network, address });
            }
            Some(Ok(length)) if length < host_length => {
                let cidr = IpNet::new(address, length)
                    .expect("broken invariant: the prefix is no longer than the address")
                    .trunc();
                ranges.push(NetworkCidr { network, cidr });
            }
            Some(_) => {
                let length = entry.length.unwrap_or_default();
                return Err(FieldError::new(
                    format!("addresses[{i}].length"),
                    format!("{length} is longer than {host_length}, the length of its address"),
                ));
            }
        }
    }
    Ok((hosts, ranges))
}

fn weighted_waypoint(
    field: &str,
    weighted: wire::WeightedWaypoint,
) -> Result<WeightedWaypoint, FieldError> {
    let destination = weighted
        .destination
        .ok_or_else(|| FieldError::new(format!("{field}.destination"), "is missing"))?;
    Ok(WeightedWaypoint {
        destination: gateway(&format!("{field}.destination"), destination)?,
        weight: weighted.weight,
    })
}

fn load_balancer(wire: wire::LoadBalancing) -> Result<LoadBalancer, FieldError> {
    use wire::load_balancing as lb;

    let routing_preferences = wire
        .routing_preference
        .into_iter()
        .enumerate()
        .map(|(i, value)| scope(&format!("routing_preference[{i}]"), value))
        .collect::<Result<_, _>>()?;
    Ok(LoadBalancer {
        routing_preferences,
        client_ip_affinity: wire.client_ip_affinity,
        mode: match parse_enum("mode", wire.mode)? {
            lb::Mode::UnspecifiedMode => Mode::Standard,
            lb::Mode::Strict => Mode::Strict,
            lb::Mode::Failover => Mode::Failover,
            lb::Mode::Passthrough => Mode::Passthrough,
        },
        health_policy: match parse_enum("health_policy", wire.health_policy)? {
            lb::HealthPolicy::OnlyHealthy => HealthPolicy::OnlyHealthy,
            lb::HealthPolicy::AllowAll => HealthPolicy::AllowAll,
        },
    })
}

fn scope(field: &str, value: i32) -> Result<Scope, FieldError> {
    use wire::load_balancing::Scope as Wire;

    Ok(match parse_enum(field, value)? {
        Wire::Region => Scope::Region,
        Wire::Zone => Scope::Zone,
        Wire::Subzone => Scope::Subzone,
        Wire::Node => Scope::Node,
        Wire::Cluster => Scope::Cluster,
        Wire::Network => Scope::Network,
        Wire::UnspecifiedScope => return Err(FieldError::new(field, "is not specified")),
    })
}
