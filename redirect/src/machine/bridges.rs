// SPDX-License-Identifier: Apache-2.0
//! Finds the bridges whose inbound plaintext cannot be captured.
//!
//! With `br_netfilter`, a bridge runs the prerouting hook itself, and the kernel then forgets the socket that `tproxy` has chosen.
//! The capture rules drop such a connection. Redirecting it instead would hide its port from the machine's firewall.

use std::fs;
use std::net::IpAddr;

use futures_util::TryStreamExt as _;
use ipnet::IpNet;
use netlink_packet_route::link::{InfoKind, LinkAttribute, LinkInfo, LinkMessage};
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::sys::socket::SockaddrStorage;

use crate::rules::routes::{RouteError, with_rtnetlink};

#[derive(Debug, thiserror::Error)]
#[error(
    "{setting} is 1, so plaintext connections to the machine over the bridge {name} would be dropped; set it to 0, or, if the bridge has only local containers, exempt them from all policies by listing {range} in EXCLUDE_INBOUND_IP_RANGES"
)]
pub(super) struct FilteredBridge {
    name: String,
    range: IpNet,
    setting: &'static str,
}

/// One for each range of a bridge that is not within `excluded`.
pub(super) fn find(excluded: &[IpNet]) -> anyhow::Result<Vec<FilteredBridge>> {
    let links: Vec<LinkMessage> = with_rtnetlink(async |handle| {
        let links = handle.link().get().execute().try_collect().await;
        links.map_err(|cause| RouteError::Socket(std::io::Error::other(cause)))
    })?;
    let bridges = Vec::from_iter(links.iter().filter_map(bridge_name));

    let found = getifaddrs()?.filter_map(|interface| {
        let range = range_of(&interface)?;
        let setting = match range {
            IpNet::V4(_) => "net.bridge.bridge-nf-call-iptables",
            IpNet::V6(_) => "net.bridge.bridge-nf-call-ip6tables",
        };
        let value = fs::read_to_string(format!("/proc/sys/{}", setting.replace('.', "/"))).ok()?;
        let name = interface.interface_name;
        let is_affected = value.trim() == "1"
            && bridges.contains(&&*name)
            && !excluded.iter().any(|other| other.contains(&range));
        is_affected.then_some(FilteredBridge {
            name,
            range,
            setting,
        })
    });
    Ok(found.collect())
}

fn bridge_name(link: &LinkMessage) -> Option<&str> {
    let (mut name, mut is_bridge) = (None, false);
    for attribute in &link.attributes {
        match attribute {
            LinkAttribute::IfName(text) => name = Some(text.as_str()),
            LinkAttribute::LinkInfo(info) => {
                is_bridge = info.contains(&LinkInfo::Kind(InfoKind::Bridge))
            }
            _ => {}
        }
    }
    name.filter(|_| is_bridge)
}

/// `None` for a link-local address, which every interface has.
fn range_of(interface: &InterfaceAddress) -> Option<IpNet> {
    let ip = |address: SockaddrStorage| match address.as_sockaddr_in() {
        Some(address) => Some(IpAddr::V4(address.ip())),
        None => Some(IpAddr::V6(address.as_sockaddr_in6()?.ip())),
    };
    let range = IpNet::with_netmask(ip(interface.address?)?, ip(interface.netmask?)?).ok()?;
    let is_link_local = matches!(range, IpNet::V6(range) if range.addr().is_unicast_link_local());
    (!is_link_local).then(|| range.trunc())
}
