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
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd as _, AsRawFd as _};

use capture::Netns;
use futures_util::TryStreamExt as _;
use ipnet::IpNet;
use netlink_packet_route::link::{InfoData, InfoVeth, LinkAttribute, LinkFlags, LinkMessage};
use netlink_packet_route::neighbour::NeighbourState;
use netlink_packet_route::route::RouteAttribute;
use rtnetlink::{Handle, LinkUnspec, LinkVeth};
use xxhash_rust::xxh64::xxh64;

use super::netlink::{self, default_route, failed, set_sysctl};
use crate::rest::AttachmentKey;

/// The prefix of the host ends' names. It is Cilium's, which network managers and dashboards already know.
pub const HOST_PREFIX: &str = "lxc";
/// The plugin runs in the node's mount namespace.
const PROCFS: &str = "/proc";
/// The MTU on a node without a default route.
const FALLBACK_MTU: u32 = 1500;
/// The kernel's default metric for IPv6. Routes of a pod's further interfaces have a higher one.
const FIRST_INTERFACE_METRIC: u32 = 1024;

/// An address of a pod, and its next hop.
#[derive(Debug, Clone, Copy)]
pub struct PodAddress {
    pub ip: IpAddr,
    pub gateway: IpAddr,
}

/// A created pair.
#[derive(Debug)]
pub struct VethPair {
    pub host_mac: String,
    pub pod_mac: String,
    pub mtu: u32,
}

/// The name of the host end.
pub fn host_name(key: &AttachmentKey) -> String {
    format!(
        "{HOST_PREFIX}{:012x}",
        xxh64(key.to_string().as_bytes(), 0) >> 16
    )
}

/// A locally administered unicast address. udev replaces a MAC address that the kernel chose, but not one that was set.
fn mac(key: &AttachmentKey, seed: u64) -> Vec<u8> {
    let mut mac = xxh64(key.to_string().as_bytes(), seed).to_be_bytes()[..6].to_vec();
    mac[0] = mac[0] & 0xfc | 0x02;
    mac
}

fn format_mac(mac: &[u8]) -> String {
    let octets: Vec<_> = mac.iter().map(|octet| format!("{octet:02x}")).collect();
    octets.join(":")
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

/// Creates the pair with its addresses and routes, in place of any interface of either name. After an error, the caller
/// calls [`remove`].
pub async fn create(
    key: &AttachmentKey,
    netns: &Netns,
    addresses: &[PodAddress],
    mtu: Option<u32>,
) -> io::Result<VethPair> {
    let (host, pod) = (netlink::connect()?, netns.enter(netlink::connect)??);
    let (name, host_mac, pod_mac) = (host_name(key), mac(key, 1), mac(key, 2));
    let mtu = match mtu {
        Some(mtu) => mtu,
        None => uplink_mtu(&host).await.unwrap_or(FALLBACK_MTU),
    };
    netlink::delete_link(&host, &name).await?;
    netlink::delete_link(&pod, &key.interface).await?;

    let peer = LinkUnspec::new_with_name(&key.interface)
        .address(pod_mac.clone())
        .mtu(mtu)
        .setns_by_fd(netns.as_fd().as_raw_fd());
    let pair = LinkVeth::new(&name, &key.interface)
        .set_info_data(InfoData::Veth(InfoVeth::Peer(peer.build())))
        .address(host_mac.clone())
        .mtu(mtu);
    let creating = failed(format!("creating interface {name} with MTU {mtu}"));
    host.link()
        .add(pair.build())
        .execute()
        .await
        .map_err(creating)?;

    let has_ipv6 = addresses.iter().any(|address| address.ip.is_ipv6());
    // The node must not take routes from a pod. The setting is missing where the kernel has no IPv6.
    match set_sysctl(PROCFS.as_ref(), &format!("ipv6/conf/{name}/accept_ra"), "0") {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    if has_ipv6 {
        enable_ipv6(&name)?;
        netns.enter(|| enable_ipv6(&key.interface))??;
    }
    let host_index = set_up(&host, &name, Some(key)).await?;
    let pod_index = set_up(&pod, &key.interface, None).await?;
    for address in addresses {
        // Not a replacement: if another interface has this route, another pod has the address.
        let route = netlink::route(address.ip.into(), None, Some(host_index));
        let adding = failed(format!("adding the node's route to {}", address.ip));
        host.route().add(route).execute().await.map_err(adding)?;
        netlink::add_address(&pod, pod_index, address.ip).await?;
    }
    for gateway in gateways(addresses) {
        netlink::enable_forwarding(PROCFS.as_ref(), gateway)?;
        let neighbour = pod.neighbours().add(pod_index, gateway);
        let neighbour = neighbour
            .link_layer_address(&host_mac)
            .state(NeighbourState::Permanent);
        neighbour
            .execute()
            .await
            .map_err(failed(format!("adding neighbour {gateway}")))?;
        add_pod_route(&pod, gateway.into(), None, pod_index).await?;
        add_pod_route(&pod, default_route(gateway), Some(gateway), pod_index).await?;
    }
    Ok(VethPair {
        host_mac: format_mac(&host_mac),
        pod_mac: format_mac(&pod_mac),
        mtu,
    })
}

/// The MTU of the interface with the node's default route, found by looking up documentation addresses.
async fn uplink_mtu(host: &Handle) -> Option<u32> {
    let index = match netlink::output_interface(host, Ipv4Addr::new(203, 0, 113, 1).into()).await {
        Some(index) => index,
        None => {
            let remote = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1);
            netlink::output_interface(host, remote.into()).await?
        }
    };
    let link = host
        .link()
        .get()
        .match_index(index)
        .execute()
        .try_next()
        .await
        .ok()??;
    link.attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::Mtu(mtu) => Some(*mtu),
            _ => None,
        })
}

/// Without duplicate address detection, which would delay the first neighbour solicitation by a second or more.
fn enable_ipv6(interface: &str) -> io::Result<()> {
    set_sysctl(
        PROCFS.as_ref(),
        &format!("ipv6/conf/{interface}/accept_dad"),
        "0",
    )?;
    set_sysctl(
        PROCFS.as_ref(),
        &format!("ipv6/conf/{interface}/disable_ipv6"),
        "0",
    )
}

/// Returns the interface's index.
async fn set_up(handle: &Handle, name: &str, alias: Option<&AttachmentKey>) -> io::Result<u32> {
    let mut change = LinkUnspec::new_with_name(name).up().build();
    change
        .attributes
        .extend(alias.map(|key| LinkAttribute::IfAlias(key.to_string())));
    let setting = failed(format!("setting interface {name} up"));
    handle.link().set(change).execute().await.map_err(setting)?;
    Ok(netlink::link(handle, name).await?.header.index)
}

/// Adds a route. If another interface of the pod has it, that one stays preferred.
async fn add_pod_route(
    pod: &Handle,
    destination: IpNet,
    gateway: Option<IpAddr>,
    interface: u32,
) -> io::Result<()> {
    let add = async |route| {
        let adding = failed(format!("adding the pod's route to {destination}"));
        pod.route().add(route).execute().await.map_err(adding)
    };
    let mut route = netlink::route(destination, gateway, Some(interface));
    match add(route.clone()).await {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let metric = FIRST_INTERFACE_METRIC.saturating_add(interface);
            route.attributes.push(RouteAttribute::Priority(metric));
            add(route).await
        }
        added => added,
    }
}

/// Removes the pair, if it exists.
pub async fn remove(key: &AttachmentKey) -> io::Result<()> {
    netlink::delete_link(&netlink::connect()?, &host_name(key)).await
}

/// The attachments that have a pair on this node.
pub async fn attachments() -> io::Result<Vec<AttachmentKey>> {
    let host = netlink::connect()?;
    let dump = host.link().get().execute().try_collect::<Vec<_>>();
    let links = dump.await.map_err(failed("reading interfaces"))?;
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

/// Fails with the first difference from what [`create`] made.
pub async fn check(key: &AttachmentKey, netns: &Netns, addresses: &[IpAddr]) -> io::Result<()> {
    let (host, pod) = (netlink::connect()?, netns.enter(netlink::connect)??);
    let require = |holds: bool, fault: String| match holds {
        true => Ok(()),
        false => Err(io::Error::other(fault)),
    };
    let index_if_up = async |handle, name: &str| {
        let link = netlink::link(handle, name).await?;
        let is_up = link.header.flags.contains(LinkFlags::Up);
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
