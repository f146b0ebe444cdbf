// SPDX-License-Identifier: Apache-2.0
//! The MTU of the network between the nodes, and what the tunnel leaves of it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures_util::TryStreamExt as _;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkMessage};
use rtnetlink::Handle;

use super::netlink;

pub(super) const IPV6_MINIMUM: u32 = 1280;
/// The MTU on a node without a default route.
const FALLBACK: u32 = 1500;

/// The least MTU among the interface of the default route and those that have the node's `addresses`.
pub(super) async fn detect(handle: &Handle, addresses: &[IpAddr]) -> u32 {
    // Documentation addresses, which only the default route matches.
    let default =
        match netlink::output_interface(handle, Ipv4Addr::new(203, 0, 113, 1).into()).await {
            None => {
                netlink::output_interface(
                    handle,
                    Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into(),
                )
                .await
            }
            found => found,
        };
    let mut interfaces = Vec::from_iter(default);
    for ip in addresses {
        interfaces.extend(
            netlink::interfaces_with(handle, *ip)
                .await
                .unwrap_or_default(),
        );
    }

    let mut mtus = Vec::new();
    for index in interfaces {
        if let Ok(Some(link)) = handle
            .link()
            .dump()
            .match_ifindex(index)
            .execute()
            .try_next()
            .await
            && !link.header.flags.contains(LinkFlags::Loopback)
        {
            mtus.extend(of(&link));
        }
    }
    mtus.into_iter().min().unwrap_or(FALLBACK)
}

pub(super) fn of(link: &LinkMessage) -> Option<u32> {
    link.attributes
        .iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::Mtu(mtu) => Some(*mtu),
            _ => None,
        })
}

/// The MTU inside the tunnel, for pods with the families of `routers`.
pub(super) fn in_tunnel(network: u32, underlay: IpAddr, routers: &[IpAddr]) -> u32 {
    // The outer IP, UDP and VXLAN headers, and the inner Ethernet header.
    let overhead = if underlay.is_ipv4() { 50 } else { 70 };
    // IPv6 does not run on less.
    let minimum = if routers.iter().any(IpAddr::is_ipv6) {
        IPV6_MINIMUM
    } else {
        0
    };
    network.saturating_sub(overhead).max(minimum)
}

/// Why the tunnel cannot carry the largest packets of pods with the families of `routers`.
pub(super) fn shortfall(network: u32, underlay: IpAddr, routers: &[IpAddr]) -> Option<String> {
    let needed =
        network + in_tunnel(network, underlay, routers) - in_tunnel(network, underlay, &[]);
    (needed > network).then(|| format!("IPv6 in the tunnel needs a network MTU of {needed}, but it is {network}: large transfers may stall"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_needs_room_for_the_headers_of_the_tunnel() {
        let [v4, v6] = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse().unwrap());
        assert!(shortfall(1280, v6, &[v6]).unwrap().contains("of 1350"));
        assert_eq!(
            [shortfall(1350, v6, &[v6]), shortfall(1280, v4, &[v4])],
            [None, None]
        );
    }
}
