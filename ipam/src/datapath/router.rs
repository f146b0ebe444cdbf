// SPDX-License-Identifier: Apache-2.0
//! The router addresses, on an interface of their own. It is one end of a veth pair, because the pods need that driver
//! anyway, and not every kernel has `dummy`.

use std::io;
use std::net::IpAddr;

use netlink_packet_route::address::AddressScope;
use netlink_packet_route::link::LinkFlags;
use rtnetlink::{Handle, LinkUnspec, LinkVeth};

use super::netlink::{self, failed};

/// The interface that has the router addresses.
pub const DEVICE: &str = "culvert_host";
pub(super) const PEER: &str = "culvert_net";

/// Gives the interface exactly these addresses. Without any, it is deleted.
pub(super) async fn sync(handle: &Handle, routers: &[IpAddr]) -> io::Result<()> {
    if routers.is_empty() {
        return netlink::delete_link(handle, DEVICE).await;
    }
    if netlink::find_link(handle, DEVICE).await?.is_none() {
        let creating = failed(format!("creating interface {DEVICE}"));
        handle
            .link()
            .add(LinkVeth::new(DEVICE, PEER).build())
            .execute()
            .await
            .map_err(creating)?;
    }
    set_up(handle, PEER).await?;
    let index = set_up(handle, DEVICE).await?;
    sync_addresses(handle, index, routers).await
}

/// Gives an interface exactly these addresses, apart from link-local ones.
pub(super) async fn sync_addresses(
    handle: &Handle,
    index: u32,
    routers: &[IpAddr],
) -> io::Result<()> {
    let assigned = netlink::addresses(handle, index).await?;
    for router in routers {
        if !assigned.iter().any(|(ip, _)| ip == router) {
            netlink::add_address(handle, index, *router).await?;
        }
    }
    for (ip, message) in assigned {
        if !routers.contains(&ip) && message.header.scope != AddressScope::Link {
            let deleting = failed(format!("deleting address {ip}"));
            handle
                .address()
                .del(message)
                .execute()
                .await
                .map_err(deleting)?;
        }
    }
    Ok(())
}

/// Returns the interface's index.
async fn set_up(handle: &Handle, name: &str) -> io::Result<u32> {
    let link = netlink::link(handle, name).await?.header;
    if !link.flags.contains(LinkFlags::Up) {
        let change = LinkUnspec::new_with_ifindex(link.index).up().build();
        let setting = failed(format!("setting interface {name} up"));
        handle.link().set(change).execute().await.map_err(setting)?;
    }
    Ok(link.index)
}
