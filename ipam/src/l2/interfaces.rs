// SPDX-License-Identifier: Apache-2.0
//! The node's interfaces on which addresses can be announced.

use std::collections::BTreeSet;
use std::io;

use ipam_core::neighbor::Mac;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;
use nix::sys::socket::LinkAddr;

/// An Ethernet interface that is up and has a carrier.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Interface {
    pub(super) name: String,
    pub(super) mac: Mac,
    pub(super) link: LinkAddr,
}

/// The interfaces that `devices` selects. If it is empty, those with an address in a subnet, which leaves out the veth
/// devices of pods and the ports of bonds and bridges. Blocks.
pub(super) fn list(devices: &[String]) -> io::Result<Vec<Interface>> {
    let entries: Vec<InterfaceAddress> = getifaddrs()?.collect();
    let in_subnet = entries.iter().filter(|entry| is_in_subnet(entry));
    let in_subnet: BTreeSet<&String> = in_subnet.map(|entry| &entry.interface_name).collect();
    let usable = entries.iter().filter_map(|entry| {
        let name = &entry.interface_name;
        let link = *entry.address.as_ref()?.as_link_addr()?;
        let is_selected = match devices {
            [] => in_subnet.contains(name),
            _ => selects(devices, name),
        };
        let is_usable = link.hatype() == libc::ARPHRD_ETHER
            && entry
                .flags
                .contains(InterfaceFlags::IFF_UP | InterfaceFlags::IFF_RUNNING)
            && !entry.flags.contains(InterfaceFlags::IFF_NOARP);
        let mac = link.addr().filter(|_| is_selected && is_usable)?;
        Some(Interface {
            name: name.clone(),
            mac,
            link,
        })
    });
    Ok(usable.collect())
}

fn is_in_subnet(entry: &InterfaceAddress) -> bool {
    let (Some(address), Some(mask)) = (&entry.address, &entry.netmask) else {
        return false;
    };
    if let (Some(address), Some(mask)) = (address.as_sockaddr_in(), mask.as_sockaddr_in()) {
        return !address.ip().is_link_local() && mask.ip().to_bits() != u32::MAX;
    }
    let pair = address.as_sockaddr_in6().zip(mask.as_sockaddr_in6());
    pair.is_some_and(|(address, mask)| {
        !address.ip().is_unicast_link_local() && mask.ip().to_bits() != u128::MAX
    })
}

/// The first pattern that matches decides.
fn selects(devices: &[String], name: &str) -> bool {
    let first = devices.iter().find(|pattern| {
        let pattern = pattern.trim_start_matches('!');
        pattern
            .strip_suffix('+')
            .map_or(pattern == name, |prefix| name.starts_with(prefix))
    });
    first.is_some_and(|pattern| !pattern.starts_with('!'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_device_pattern_decides() {
        let devices = ["!eth1", "eth+", "bond0"].map(String::from);
        let selected =
            ["eth0", "eth1", "eth10", "bond0", "bond01"].map(|name| selects(&devices, name));
        assert_eq!(selected, [true, false, true, true, false]);
    }
}
