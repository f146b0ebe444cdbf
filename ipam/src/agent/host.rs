// SPDX-License-Identifier: Apache-2.0

//! What the kernel knows about addresses: the node's networks, and the addresses of running pods.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use capture::Netns;
use ipam_core::resource::{CiliumNode, Node, NodeAddress};
use ipam_core::{Family, PerFamily};
use ipnet::IpNet;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressScope};
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use netlink_packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};

use crate::datapath::{self, netlink};

/// Completes when an interface has lost one of the `published` addresses for a whole interval.
pub(super) async fn lost_address(
    interval: Duration,
    published: impl Fn() -> Vec<IpAddr>,
) -> IpAddr {
    // Whether each address that has been seen was missing at the last check.
    let mut seen = BTreeMap::new();
    loop {
        let published = published();
        seen.retain(|ip, _| published.contains(ip));
        if let Ok(networks) = NodeNetworks::read(None).await {
            for ip in published {
                if networks
                    .addresses
                    .iter()
                    .any(|own| own.address.addr() == ip)
                {
                    seen.insert(ip, false);
                } else if seen
                    .get_mut(&ip)
                    .is_some_and(|was_missing| std::mem::replace(was_missing, true))
                {
                    return ip;
                }
            }
        }
        tokio::time::sleep(interval).await;
    }
}

/// An address of one of the node's interfaces.
#[derive(Debug, Clone)]
pub(super) struct InterfaceAddress {
    interface: String,
    kind: Option<InfoKind>,
    /// With the prefix length of its network.
    address: IpNet,
}

impl InterfaceAddress {
    /// Whether this is a router address, as the datapath or the plugins `ptp` and `bridge` configure it.
    fn is_router(&self, block: IpNet) -> bool {
        match self.kind {
            _ if datapath::is_own_interface(&self.interface)
                && self.kind != Some(InfoKind::Bridge) =>
            {
                true
            }
            Some(InfoKind::Veth) => self.address.prefix_len() == self.address.max_prefix_len(),
            Some(InfoKind::Bridge) => self.address.trunc() == block.trunc(),
            _ => false,
        }
    }
}

/// The addresses of the node's interfaces.
#[derive(Debug, Clone, Default)]
pub(super) struct NodeNetworks {
    addresses: Vec<InterfaceAddress>,
    /// The addresses in the Node's status.
    published: Vec<IpAddr>,
}

impl NodeNetworks {
    pub(super) async fn read(node: Option<&Node>) -> anyhow::Result<Self> {
        let handle = netlink::connect()?;
        let links = netlink::links(&handle).await?;
        let links: BTreeMap<_, _> = links
            .iter()
            .map(|link| (link.header.index, name_and_kind(link)))
            .collect();
        let messages = netlink_dump::collect(|| handle.address().dump().execute())
            .await
            .context("listing addresses")?;
        let addresses = messages.iter().filter_map(|message| {
            let (interface, kind) = links.get(&message.header.index)?.clone();
            let ip = message
                .attributes
                .iter()
                .find_map(|attribute| match attribute {
                    AddressAttribute::Address(ip) => Some(*ip),
                    _ => None,
                })?;
            let address = IpNet::new(ip, message.header.prefix_len).ok()?;
            Some(InterfaceAddress {
                interface,
                kind,
                address,
            })
        });
        let published = node
            .into_iter()
            .flat_map(|node| &node.status.addresses)
            .filter_map(NodeAddress::ip);
        Ok(Self {
            addresses: addresses.collect(),
            published: published.collect(),
        })
    }

    /// Why pods must not get the addresses of `block`, if it overlaps a network of the node.
    pub(super) fn overlap(&self, block: IpNet) -> Option<String> {
        let mut networks = self
            .addresses
            .iter()
            .filter(|network| !network.is_router(block));
        let what = match networks.find(|network| ipam_core::overlap(network.address, block)) {
            Some(network) => format!(
                "network {} on interface {}",
                network.address.trunc(),
                network.interface
            ),
            None => format!(
                "address {}",
                self.published.iter().find(|ip| block.contains(*ip))?
            ),
        };
        Some(format!(
            "the pod CIDR {block} overlaps the node's {what}; use a pod range outside the node's networks"
        ))
    }

    /// The addresses that an earlier agent may have chosen as routers.
    pub(super) fn routers(&self) -> impl Iterator<Item = IpAddr> {
        let routers = self
            .addresses
            .iter()
            .filter(|own| own.is_router(own.address));
        routers.map(|router| router.address.addr())
    }

    /// The node's addresses, other than routers.
    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let others = self
            .addresses
            .iter()
            .filter(|own| !own.is_router(own.address));
        others
            .map(|own| own.address.addr())
            .chain(self.published.iter().copied())
    }
}

/// For each enabled family of which a Node has no address: a stable one of the interface that has its other address.
/// A kubelet without `--node-ip` publishes only one family. An address that `current` lists stays preferred.
pub(super) async fn unpublished_addresses(
    node: &Node,
    families: PerFamily<bool>,
    current: &CiliumNode,
) -> anyhow::Result<Vec<IpAddr>> {
    let is_missing =
        |family: &Family| families[*family] && node.addresses().all(|ip| Family::of(ip) != *family);
    let Some(family) = Family::ALL.into_iter().find(is_missing) else {
        return Ok(Vec::new());
    };

    let handle = netlink::connect()?;
    let mut candidates = Vec::new();
    for published in node.addresses() {
        for interface in netlink::interfaces_with(&handle, published).await? {
            candidates.extend(netlink::addresses(&handle, interface).await?);
        }
    }

    // For IPv6, the first flag means a temporary address.
    let unstable = AddressHeaderFlags::Secondary
        | AddressHeaderFlags::Deprecated
        | AddressHeaderFlags::DadFailed;
    candidates.retain(|(ip, message)| {
        Family::of(*ip) == family
            && message.header.scope == AddressScope::Universe
            && !message.header.flags.intersects(unstable)
    });
    // A virtual address, which can move to another node, usually has no subnet.
    let best = candidates.into_iter().min_by_key(|(ip, message)| {
        let is_listed = current
            .spec
            .addresses
            .iter()
            .any(|listed| listed.ip.parse() == Ok(*ip));
        (!is_listed, message.header.prefix_len, *ip)
    });
    Ok(Vec::from_iter(best.map(|(ip, _)| ip)))
}

fn name_and_kind(link: &LinkMessage) -> (String, Option<InfoKind>) {
    let (mut name, mut kind) = (String::new(), None);
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::IfName(text) => name.clone_from(text),
            LinkAttribute::LinkInfo(infos) => {
                kind = infos.iter().find_map(|info| match info {
                    LinkInfo::Kind(kind) => Some(kind.clone()),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    (name, kind)
}

/// The addresses that pods may have: those with a host route to an interface, and those inside the network namespaces in
/// `netns_dir`. Only the second source finds pods behind a bridge. It needs `CAP_SYS_ADMIN`, and is optional.
pub(super) async fn pod_addresses(netns_dir: &Path) -> anyhow::Result<BTreeSet<IpAddr>> {
    let directory = PathBuf::from(netns_dir);
    let mut addresses = tokio::task::spawn_blocking(move || namespace_addresses(&directory))
        .await?
        .context("reading the pods' network namespaces")?;
    // The handle must outlive the dump, which otherwise ends early without an error.
    let handle = netlink::connect()?;
    let routes = netlink::main_routes(&handle).await?;
    addresses.extend(routes.iter().filter_map(on_link_host));
    for own in NodeNetworks::read(None).await?.addresses {
        addresses.remove(&own.address.addr());
    }
    Ok(addresses)
}

fn namespace_addresses(directory: &Path) -> io::Result<BTreeSet<IpAddr>> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut addresses = BTreeSet::new();
    for netns in entries.filter_map(|entry| Netns::open(entry.path()).ok()) {
        match netns.addresses() {
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            found => addresses.extend(found?),
        }
    }
    Ok(addresses)
}

/// The destination of a host route without a gateway.
pub(super) fn on_link_host(route: &RouteMessage) -> Option<IpAddr> {
    let mut destination: Option<IpAddr> = None;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => destination = Some((*ip).into()),
            RouteAttribute::Destination(RouteAddress::Inet6(ip)) => {
                destination = Some((*ip).into())
            }
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) | RouteAttribute::MultiPath(_) => {
                return None;
            }
            _ => {}
        }
    }
    let header = &route.header;
    let is_unicast = header.kind == RouteType::Unicast;
    destination.filter(|ip| {
        is_unicast && header.destination_prefix_length == IpNet::from(*ip).prefix_len()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_may_overlap_only_its_own_router_address() {
        let block = "10.0.1.0/24".parse().unwrap();
        for (interface, kind, address, is_refused) in [
            ("eth0", None, "10.0.0.5/16", true),
            ("eth0", None, "10.0.1.5/32", true),
            ("eth0", None, "10.0.2.5/24", false),
            ("eth0", Some(InfoKind::Veth), "10.0.1.5/24", true),
            ("veth1", Some(InfoKind::Veth), "10.0.1.5/32", false),
            ("cni0", Some(InfoKind::Bridge), "10.0.1.5/24", false),
            ("br0", Some(InfoKind::Bridge), "10.0.1.5/23", true),
            (
                datapath::ROUTER_DEVICE,
                Some(InfoKind::Veth),
                "10.0.1.5/32",
                false,
            ),
        ] {
            let address = InterfaceAddress {
                interface: interface.into(),
                kind,
                address: address.parse().unwrap(),
            };
            let networks = NodeNetworks {
                addresses: vec![address],
                published: Vec::new(),
            };
            assert_eq!(
                networks.overlap(block).is_some(),
                is_refused,
                "{networks:?}"
            );
        }
        let published = NodeNetworks {
            addresses: Vec::new(),
            published: vec!["10.0.1.9".parse().unwrap()],
        };
        assert!(
            published
                .overlap(block)
                .unwrap()
                .contains("the node's address 10.0.1.9")
        );
    }
}
