// SPDX-License-Identifier: Apache-2.0
//! A pod's veth pair. Call these functions in the node's network namespace.
//!
//! ```text
//!  node                                     pod
//!  10.0.1.7/32 dev lxc3f9a… ──────────────── eth0 10.0.1.7/32
//!                                           10.0.1.1 dev eth0, with the host end's MAC as a permanent neighbour
//!                                           default via 10.0.1.1
//! ```
//! The host end's name is a hash of the attachment's key, so DEL needs neither state nor the pod's namespace. Its alias
//! is the key.

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;

use capture::Netns;
use ipnet::IpNet;
use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkMessage};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteMetric};
use netlink_packet_route::rule::RuleAction;
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RuleMessageBuilder};
use xxhash_rust::xxh64::xxh64;

use super::bandwidth::{self, Bandwidth};
use super::netlink::{self, Mac, default_route, failed, set_sysctl};
use crate::rest::AttachmentKey;

/// The prefix of the host ends' names. It is Cilium's, which network managers and dashboards already know.
pub const HOST_PREFIX: &str = "lxc";
/// The kernel's default metric for IPv6. Routes of a pod's further interfaces have a higher one.
const FIRST_INTERFACE_METRIC: u32 = 1024;
/// After the mesh's rule, and before the main table.
const SOURCE_RULE_PRIORITY: u32 = 32765;

/// An address of a pod, and its next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PodAddress {
    pub ip: IpAddr,
    pub gateway: IpAddr,
}

/// A pair to create.
pub(crate) struct Pair<'a> {
    pub host_name: String,
    pub alias: Option<String>,
    /// The name of the pod's end.
    interface: &'a str,
    pub host_mac: Mac,
    pub pod_mac: Mac,
    addresses: &'a [PodAddress],
    /// By default that of the node's default route.
    pub mtu: Option<u32>,
    /// The MTU of the pod's default routes, if it is less than that of the interface.
    pub route_mtu: Option<u32>,
    pub bandwidth: Bandwidth,
    procfs: &'a Path,
}

/// The name of the host end.
pub fn host_name(key: &AttachmentKey) -> String {
    format!(
        "{HOST_PREFIX}{:012x}",
        xxh64(key.to_string().as_bytes(), 0) >> 16
    )
}

/// The index of the host end, if it exists.
pub(crate) fn host_index(key: &AttachmentKey) -> io::Result<Option<u32>> {
    netlink::index_of(&host_name(key))
}

/// The first gateway of each family.
pub fn gateways(addresses: &[PodAddress]) -> impl Iterator<Item = IpAddr> {
    let first = |is_family: fn(&IpAddr) -> bool| {
        addresses
            .iter()
            .map(|address| address.gateway)
            .find(is_family)
    };
    [first(IpAddr::is_ipv4), first(IpAddr::is_ipv6)]
        .into_iter()
        .flatten()
}

impl<'a> Pair<'a> {
    pub(crate) fn new(
        host_name: String,
        interface: &'a str,
        addresses: &'a [PodAddress],
        procfs: &'a Path,
    ) -> Self {
        Self {
            host_mac: Mac::from_hash(&host_name, 1),
            pod_mac: Mac::from_hash(&host_name, 2),
            host_name,
            alias: None,
            interface,
            addresses,
            mtu: None,
            route_mtu: None,
            bandwidth: Bandwidth::default(),
            procfs,
        }
    }

    /// Creates the pair with its addresses and routes, in place of a host end of the same name. Returns its MTU. After
    /// an error, the caller removes it.
    pub(crate) async fn create(&self, netns: &Netns) -> io::Result<u32> {
        let host = netlink::connect()?;
        let pod = netns.enter(netlink::connect)??;
        let mtu = match self.mtu {
            Some(mtu) => mtu,
            None => super::mtu::detect(&host, &[]).await,
        };
        self.create_link(&host, netns, mtu).await?;

        let host_index = set_up(&host, &self.host_name, self.alias.clone()).await?;
        let pod_index = set_up(&pod, self.interface, None).await?;
        let limits = self.bandwidth;
        bandwidth::limit(&host, host_index, limits.ingress_rate, limits.ingress_burst).await?;
        bandwidth::limit(&pod, pod_index, limits.egress_rate, limits.egress_burst).await?;
        for address in self.addresses {
            add_host_route(&host, host_index, address.ip).await?;
            netlink::add_address(&pod, pod_index, address.ip).await?;
        }

        for gateway in gateways(self.addresses) {
            netlink::enable_forwarding(self.procfs, gateway)?;
            pod.neighbour()
                .add(netlink::neighbour(pod_index, gateway, self.host_mac))
                .execute()
                .await
                .map_err(failed(format!("adding neighbour {gateway}")))?;

            let mut default =
                netlink::route(default_route(gateway), Some(gateway), Some(pod_index));
            if let Some(route_mtu) = self.route_mtu.filter(|route_mtu| *route_mtu < mtu) {
                default
                    .attributes
                    .push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(route_mtu)]));
            }
            for route in [
                netlink::route(gateway.into(), None, Some(pod_index)),
                default,
            ] {
                add_pod_route(&pod, route, pod_index, self.addresses)
                    .await
                    .map_err(failed(format!("adding the pod's routes via {gateway}")))?;
            }
        }
        Ok(mtu)
    }

    async fn create_link(&self, host: &Handle, netns: &Netns, mtu: u32) -> io::Result<()> {
        let name = &self.host_name;
        netlink::delete_link(host, name).await?;
        let peer = LinkUnspec::new_with_name(self.interface)
            .address(self.pod_mac.0.into())
            .mtu(mtu)
            .setns_by_fd(netns.as_fd().as_raw_fd());
        let pair = LinkVeth::new(name, self.interface)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(peer.build())]))
            .address(self.host_mac.0.into())
            .mtu(mtu);
        let creating = failed(format!("creating interface {name} with MTU {mtu}"));
        host.link()
            .add(pair.build())
            .execute()
            .await
            .map_err(creating)?;

        // The node must not take routes from a pod. The setting is missing where the kernel has no IPv6.
        match set_sysctl(self.procfs, &format!("ipv6/conf/{name}/accept_ra"), "0") {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        if self.addresses.iter().any(|address| address.ip.is_ipv6()) {
            self.enable_ipv6(name)?;
            netns.enter(|| self.enable_ipv6(self.interface))??;
        }
        Ok(())
    }

    /// Without duplicate address detection, which would delay the first neighbour solicitation by a second or more.
    fn enable_ipv6(&self, interface: &str) -> io::Result<()> {
        set_sysctl(
            self.procfs,
            &format!("ipv6/conf/{interface}/accept_dad"),
            "0",
        )?;
        set_sysctl(
            self.procfs,
            &format!("ipv6/conf/{interface}/disable_ipv6"),
            "0",
        )
    }
}

/// Not a replacement: if another interface has this route, another pod has the address.
async fn add_host_route(host: &Handle, interface: u32, ip: IpAddr) -> io::Result<()> {
    let route = netlink::route(ip.into(), None, Some(interface));
    host.route()
        .add(route)
        .execute()
        .await
        .map_err(failed(format!("adding the node's route to {ip}")))
}

/// Adds the node's route to a pod again, which also goes when the host end is set down.
pub(crate) async fn restore_route(
    host: &Handle,
    key: &AttachmentKey,
    ip: IpAddr,
) -> io::Result<()> {
    let index = set_up(host, &host_name(key), None).await?;
    add_host_route(host, index, ip).await
}

/// Returns the interface's index.
async fn set_up(handle: &Handle, name: &str, alias: Option<String>) -> io::Result<u32> {
    let mut change = LinkUnspec::new_with_name(name).up().build();
    change.attributes.extend(alias.map(LinkAttribute::IfAlias));
    let setting = failed(format!("setting interface {name} up"));
    handle.link().set(change).execute().await.map_err(setting)?;
    Ok(netlink::link(handle, name).await?.header.index)
}

/// Adds a route. If another interface of the pod has it, that one stays preferred, except for packets from `addresses`,
/// which the node's source check accepts only on their own interface.
async fn add_pod_route(
    pod: &Handle,
    mut route: RouteMessage,
    interface: u32,
    addresses: &[PodAddress],
) -> Result<(), rtnetlink::Error> {
    match pod.route().add(route.clone()).execute().await {
        Err(error) if netlink::is_errno(&error, libc::EEXIST) => {}
        added => return added,
    }
    // It is both the metric and the table.
    let number = FIRST_INTERFACE_METRIC.saturating_add(interface);
    for attribute in [
        RouteAttribute::Priority(number),
        RouteAttribute::Table(number),
    ] {
        route.attributes.push(attribute);
        pod.route().add(route.clone()).execute().await?;
    }

    for address in addresses {
        let rule = RuleMessageBuilder::<IpAddr>::new()
            .source_prefix(address.ip, IpNet::from(address.ip).prefix_len())
            .action(RuleAction::ToTable)
            .table_id(number)
            .priority(SOURCE_RULE_PRIORITY);
        match pod.rule().add(rule.build()).execute().await {
            Err(error) if netlink::is_errno(&error, libc::EEXIST) => {}
            added => added?,
        }
    }
    Ok(())
}

/// Removes the pair, if it exists.
pub async fn remove(key: &AttachmentKey) -> io::Result<()> {
    netlink::delete_link(&netlink::connect()?, &host_name(key)).await
}

/// The attachments that have a pair on this node.
pub async fn attachments() -> io::Result<Vec<AttachmentKey>> {
    let links = netlink::links(&netlink::connect()?).await?;
    let attachment = |link: &LinkMessage| {
        let key = link
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                LinkAttribute::IfAlias(alias) => AttachmentKey::parse(alias),
                _ => None,
            })?;
        link.attributes
            .contains(&LinkAttribute::IfName(host_name(&key)))
            .then_some(key)
    };
    Ok(links.iter().filter_map(attachment).collect())
}

/// Fails with the first difference from what ADD has created.
pub async fn check(key: &AttachmentKey, netns: &Netns, addresses: &[IpAddr]) -> io::Result<()> {
    let (host, pod) = (netlink::connect()?, netns.enter(netlink::connect)??);
    let require = |holds: bool, fault: String| match holds {
        true => Ok(()),
        false => Err(io::Error::other(fault)),
    };
    let index_if_up = async |handle, name: &str| {
        let link = netlink::link(handle, name).await?;
        let is_up = netlink::is_up(&link);
        require(is_up, format!("interface {name} is down")).map(|()| link.header.index)
    };
    let host_index = index_if_up(&host, &host_name(key)).await?;
    let pod_index = index_if_up(&pod, &key.interface).await?;
    let assigned = netlink::addresses(&pod, pod_index).await?;
    let routes = netlink::main_routes(&pod).await?;
    for &ip in addresses {
        let is_assigned = assigned.iter().any(|(assigned, _)| *assigned == ip);
        require(is_assigned, format!("{} lacks address {ip}", key.interface))?;
        let is_routed = netlink::output_interface(&host, ip).await == Some(host_index);
        require(is_routed, format!("the node's route to {ip} is missing"))?;
        let has_default = routes.iter().any(|route| {
            route.attributes.contains(&RouteAttribute::Oif(pod_index))
                && netlink::parse_route(route).is_some_and(|(to, _)| to == default_route(ip))
        });
        require(
            has_default,
            format!("the pod's route to {} is missing", default_route(ip)),
        )?;
    }
    Ok(())
}
