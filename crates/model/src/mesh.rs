// SPDX-License-Identifier: Apache-2.0
//! Mesh-wide settings, and the wire form of addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bytes::Bytes;
use ipnet::{Ipv4Net, Ipv6Net};
use proto::workload::NetworkAddress;
use spiffe::TrustDomain;

use crate::object::NamespacedName;

/// Mesh-wide settings.
#[derive(Debug, Clone)]
pub struct Mesh {
    /// This cluster's id: part of every workload's uid.
    pub cluster_id: String,
    /// The DNS domain of services, such as `cluster.local`.
    pub cluster_domain: String,
    /// The SPIFFE trust domain.
    pub trust_domain: TrustDomain,
    /// The namespace whose policies apply mesh-wide.
    pub root_namespace: String,
    /// The ranges from which ServiceEntries without addresses are allocated VIPs. None disables auto-allocation.
    pub auto_allocate: Option<VipRanges>,
    /// Whether dry-run policies are sent to ztunnels. Old versions of Istio's ztunnel would enforce them.
    pub dry_run_at_ztunnels: bool,
}

/// The address ranges for auto-allocated ServiceEntry VIPs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VipRanges {
    /// IPv4 addresses.
    pub v4: Ipv4Net,
    /// IPv6 addresses.
    pub v6: Ipv6Net,
}

impl Default for VipRanges {
    /// Istio's defaults: reserved (RFC 1112) and benchmarking (RFC 5180) addresses, which no network routes.
    fn default() -> Self {
        Self {
            v4: Ipv4Net::new_assert(Ipv4Addr::new(240, 240, 0, 0), 16),
            v6: Ipv6Net::new_assert(Ipv6Addr::new(0x2001, 2, 0, 0, 0, 0, 0, 0), 48),
        }
    }
}

impl Mesh {
    /// The host name of a service.
    pub fn hostname(&self, namespace: &str, name: &str) -> String {
        format!("{name}.{namespace}.svc.{}", self.cluster_domain)
    }

    /// Parses `<name>.<namespace>.svc.<cluster domain>` into the name of a Service, which need not exist.
    pub(crate) fn parse_hostname(&self, host: &str) -> Option<NamespacedName> {
        let rest = host.strip_suffix(self.cluster_domain.as_str())?;
        let (name, namespace) = rest.strip_suffix(".svc.")?.split_once('.')?;
        Some(NamespacedName::new(namespace, name))
    }

    /// The trust domain for Workload messages, where an empty string means the default.
    pub(crate) fn wire_trust_domain(&self) -> String {
        match self.trust_domain.as_str() {
            TrustDomain::DEFAULT => String::new(),
            other => other.to_owned(),
        }
    }
}

/// An address as 4 or 16 bytes.
pub(crate) fn octets(ip: IpAddr) -> Bytes {
    match ip {
        IpAddr::V4(ip) => Bytes::copy_from_slice(&ip.octets()),
        IpAddr::V6(ip) => Bytes::copy_from_slice(&ip.octets()),
    }
}

pub(crate) fn network_address(network: &str, ip: IpAddr) -> NetworkAddress {
    NetworkAddress {
        network: network.to_owned(),
        address: octets(ip),
        length: None,
    }
}
