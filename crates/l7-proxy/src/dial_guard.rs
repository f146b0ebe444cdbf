// SPDX-License-Identifier: Apache-2.0
//! SSRF guard: the waypoint never connects to its own, loopback or link-local addresses. Only a gateway's HTTP listeners
//! and readiness port are exempt, in `connect`. No I/O.
//!
//! Other namespaces choose endpoints through their routes and ServiceEntries. Without this guard they would reach the
//! waypoint's admin port, or the metadata service of its node.

use std::net::IpAddr;

use mesh::Store;

use crate::local::LocalInfo;
use crate::state::own_workload;

/// The exceptions to the guard.
#[derive(Debug, Clone, Default)]
pub struct DialGuard {
    pub allow_link_local: bool,
    /// For tests whose endpoints listen on loopback. No setting fills it.
    pub exempt: Vec<IpAddr>,
}

/// Why the waypoint does not connect to an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ForbiddenAddress {
    #[error("it is a loopback or unspecified address")]
    Loopback,
    #[error("it is an address of this waypoint")]
    Own,
    #[error("it is a link-local address, and ALLOW_LINK_LOCAL_ENDPOINTS is not set")]
    LinkLocal,
}

impl DialGuard {
    /// # Errors
    /// If the waypoint must not connect to `ip`.
    pub fn check(
        &self,
        ip: IpAddr,
        local: &LocalInfo,
        mesh: &Store,
    ) -> Result<(), ForbiddenAddress> {
        let ip = ip.to_canonical();
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        if self.exempt.contains(&ip) {
            Ok(())
        } else if ip.is_loopback() || ip.is_unspecified() {
            Err(ForbiddenAddress::Loopback)
        } else if is_own(ip, local, mesh) {
            Err(ForbiddenAddress::Own)
        } else if is_link_local && !self.allow_link_local {
            Err(ForbiddenAddress::LinkLocal)
        } else {
            Ok(())
        }
    }
}

/// Whether `ip` belongs to this pod, in either family, or to a Kubernetes Service that selects it.
fn is_own(ip: IpAddr, local: &LocalInfo, mesh: &Store) -> bool {
    let is_pod_or_vip = own_workload(mesh, local).is_ok_and(|pod| {
        let service = mesh.service_by_vip(&local.network, ip, None);
        let service = service.filter(|service| service.entry.is_none());
        pod.addresses.contains(&ip)
            || service.is_some_and(|service| {
                pod.ports_for(&service.namespace, &service.hostname)
                    .is_some()
            })
    });
    ip == local.address || is_pod_or_vip
}

#[cfg(test)]
mod tests {
    use mesh::address::NetworkAddress;
    use mesh::workload::Membership;
    use mesh::{Service, Workload};

    use super::ForbiddenAddress::{LinkLocal, Loopback};
    use super::*;

    #[test]
    fn own_loopback_and_link_local_addresses_are_rejected_in_every_form() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let local = LocalInfo {
            gateway: "wp".into(),
            pod: "wp-1".into(),
            namespace: "shop".into(),
            service_account: "wp".into(),
            identity: "spiffe://cluster.local/ns/shop/sa/wp".parse().unwrap(),
            address: ip("10.0.0.1"),
            node: "n".into(),
            network: "".into(),
            cluster_id: "Kubernetes".into(),
            istio_version: String::new(),
            metadata: Default::default(),
        };
        let mut service = Service::new("shop", "wp.shop.svc.cluster.local");
        service.vips = vec![NetworkAddress {
            network: "".into(),
            address: ip("10.96.0.1"),
        }];
        let mut pod = Workload::new("c//Pod/shop/wp-1", "shop", local.identity.clone());
        pod.name = "wp-1".into();
        pod.addresses = [local.address, ip("fd00::1")].into();
        pod.services = [Membership {
            service: service.key(),
            ports: [(15008, 15008)].into_iter().collect(),
        }]
        .into();
        let mut mesh = Store::new(None);
        mesh.upsert_service(service);
        mesh.upsert_workload(pod);
        let relaxed = DialGuard {
            allow_link_local: true,
            ..DialGuard::default()
        };
        for (expected, addresses) in [
            (None, "10.0.0.2 10.96.0.2 fd00::2 ::ffff:10.0.0.2"),
            (
                Some(Loopback),
                "127.0.0.1 127.9.9.9 ::1 ::ffff:127.0.0.1 0.0.0.0 :: ::ffff:0.0.0.0",
            ),
            (
                Some(ForbiddenAddress::Own),
                "10.0.0.1 ::ffff:10.0.0.1 fd00::1 10.96.0.1",
            ),
            (Some(LinkLocal), "169.254.7.7 ::ffff:169.254.7.7 fe80::7"),
        ] {
            for address in addresses.split(' ') {
                let check = |guard: &DialGuard| guard.check(ip(address), &local, &mesh).err();
                assert_eq!(check(&DialGuard::default()), expected, "{address}");
                assert_eq!(
                    check(&relaxed),
                    expected.filter(|error| *error != LinkLocal),
                    "{address}"
                );
            }
        }
    }
}
