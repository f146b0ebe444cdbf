// SPDX-License-Identifier: Apache-2.0
//! Links, addresses, routes and sysctls in the calling thread's network namespace. Errors name the failed operation.

use std::fmt::{self, Display};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::{fs, io};

use futures_util::{StreamExt as _, TryStreamExt as _};
use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{LinkFlags, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::{Handle, MulticastGroup, NeighbourMessageBuilder, RouteMessageBuilder};
use tokio::sync::watch;
use xxhash_rust::xxh64::xxh64;

/// An Ethernet address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Mac(pub [u8; 6]);

impl Mac {
    /// A locally administered unicast address. udev replaces one that the kernel chose, but not one that was set.
    pub(super) fn from_hash(text: &str, seed: u64) -> Self {
        let [a, b, c, d, e, f, ..] = xxh64(text.as_bytes(), seed).to_be_bytes();
        Self([a & 0xfc | 0x02, b, c, d, e, f])
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let octets = text
            .split([':', '-'])
            .map(|octet| u8::from_str_radix(octet, 16).ok());
        octets
            .collect::<Option<Vec<_>>>()?
            .try_into()
            .ok()
            .map(Self)
    }
}

impl Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|octet| format!("{octet:02x}")).join(":"))
    }
}

/// Opens an rtnetlink socket, served by a task of the current runtime until the last handle is dropped.
pub fn connect() -> io::Result<Handle> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    tokio::spawn(connection);
    Ok(handle)
}

/// A receiver that is notified when a route changes, and so also when an address does.
pub(crate) fn watch_routes() -> io::Result<watch::Receiver<()>> {
    let groups = [MulticastGroup::Ipv4Route, MulticastGroup::Ipv6Route];
    let (connection, _, mut messages) = rtnetlink::new_multicast_connection(&groups)?;
    tokio::spawn(connection);

    let (sender, receiver) = watch::channel(());
    tokio::spawn(async move {
        while matches!(messages.next().await, Some(Ok(_))) && sender.send(()).is_ok() {}
    });
    Ok(receiver)
}

/// Runs requests on the calling thread, which must not belong to a runtime.
pub fn block_on<T>(requests: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    runtime.block_on(requests)
}

/// Prefixes an error with the operation. The [`io::ErrorKind`] is that of the kernel's error.
pub fn failed(operation: impl Display) -> impl FnOnce(rtnetlink::Error) -> io::Error {
    move |cause| {
        let cause = match cause {
            rtnetlink::Error::NetlinkError(message) => message.to_io(),
            other => io::Error::other(other),
        };
        io::Error::new(cause.kind(), format!("{operation}: {cause}"))
    }
}

pub(crate) fn is_errno(error: &rtnetlink::Error, errno: i32) -> bool {
    matches!(error, rtnetlink::Error::NetlinkError(message) if message.code == -errno)
}

/// All interfaces.
pub(crate) async fn links(handle: &Handle) -> io::Result<Vec<LinkMessage>> {
    let links = netlink_dump::collect(|| handle.link().dump().execute()).await;
    links.map_err(failed("reading interfaces"))
}

/// The interface of this name, if it exists.
pub async fn find_link(handle: &Handle, name: &str) -> io::Result<Option<LinkMessage>> {
    let request = handle.link().dump().match_name(name);
    match request.execute().try_next().await {
        Err(error) if is_errno(&error, libc::ENODEV) => Ok(None),
        found => found.map_err(failed(format!("reading interface {name}"))),
    }
}

/// The index of the interface of this name, if it exists.
pub(crate) fn index_of(name: &str) -> io::Result<Option<u32>> {
    match nix::net::if_::if_nametoindex(name) {
        Err(nix::Error::ENODEV) => Ok(None),
        index => Ok(Some(index?)),
    }
}

pub(crate) fn is_up(link: &LinkMessage) -> bool {
    link.header.flags.contains(LinkFlags::Up)
}

/// The interface of this name.
pub async fn link(handle: &Handle, name: &str) -> io::Result<LinkMessage> {
    let missing = || {
        io::Error::new(
            io::ErrorKind::NotFound,
            format!("interface {name} is missing"),
        )
    };
    find_link(handle, name).await?.ok_or_else(missing)
}

/// Deletes an interface, if it exists. Deleting one end of a veth pair deletes the other, and the routes of both.
pub async fn delete_link(handle: &Handle, name: &str) -> io::Result<()> {
    let message = rtnetlink::LinkUnspec::new_with_name(name).build();
    match handle.link().del(message).execute().await {
        Err(error) if is_errno(&error, libc::ENODEV) => Ok(()),
        deleted => deleted.map_err(failed(format!("deleting interface {name}"))),
    }
}

/// Adds an address as a /32 or /128, without duplicate address detection.
pub async fn add_address(handle: &Handle, interface: u32, ip: IpAddr) -> io::Result<()> {
    let mut request = handle
        .address()
        .add_ip(interface, ip, IpNet::from(ip).prefix_len());
    let message = request.message_mut();
    message
        .attributes
        .retain(|attribute| !matches!(attribute, AddressAttribute::Broadcast(_)));
    if ip.is_ipv6() {
        message.header.flags |= AddressHeaderFlags::NoDad;
    }
    request
        .execute()
        .await
        .map_err(failed(format!("adding address {ip}")))
}

/// The addresses of an interface.
pub async fn addresses(
    handle: &Handle,
    interface: u32,
) -> io::Result<Vec<(IpAddr, AddressMessage)>> {
    let messages =
        netlink_dump::collect(|| handle.address().dump().match_ifindex(interface).execute())
            .await
            .map_err(failed("reading addresses"))?;
    let with_ip = |message: AddressMessage| {
        let ip = message
            .attributes
            .iter()
            .find_map(|attribute| match attribute {
                AddressAttribute::Address(ip) => Some(*ip),
                _ => None,
            });
        Some((ip?, message))
    };
    Ok(messages.into_iter().filter_map(with_ip).collect())
}

/// The interfaces that have this address.
pub(crate) async fn interfaces_with(handle: &Handle, ip: IpAddr) -> io::Result<Vec<u32>> {
    let messages = netlink_dump::collect(|| handle.address().dump().execute()).await;
    let mut messages = messages.map_err(failed("reading addresses"))?;
    let forms = [AddressAttribute::Address(ip), AddressAttribute::Local(ip)];
    messages.retain(|message| forms.iter().any(|form| message.attributes.contains(form)));
    Ok(messages
        .iter()
        .map(|message| message.header.index)
        .collect())
}

/// A permanent neighbour.
pub(super) fn neighbour(interface: u32, ip: IpAddr, mac: Mac) -> NeighbourMessage {
    let neighbour = NeighbourMessageBuilder::new()
        .ifindex(interface)
        .destination(ip);
    neighbour
        .link_layer_address(&mac.0)
        .state(NeighbourState::Permanent)
        .build()
}

/// `0.0.0.0/0` or `::/0`, by the family of `ip`.
pub fn default_route(ip: IpAddr) -> IpNet {
    match ip {
        IpAddr::V4(_) => IpNet::new_assert(Ipv4Addr::UNSPECIFIED.into(), 0),
        IpAddr::V6(_) => IpNet::new_assert(Ipv6Addr::UNSPECIFIED.into(), 0),
    }
}

/// A unicast route in the main table. Without a gateway, the destination is on the link.
pub fn route(destination: IpNet, gateway: Option<IpAddr>, interface: Option<u32>) -> RouteMessage {
    let mut message = RouteMessage::default();
    message.header.address_family = match destination {
        IpNet::V4(_) => AddressFamily::Inet,
        IpNet::V6(_) => AddressFamily::Inet6,
    };
    message.header.destination_prefix_length = destination.prefix_len();
    message.header.table = RouteHeader::RT_TABLE_MAIN;
    message.header.protocol = RouteProtocol::Static;
    message.header.kind = RouteType::Unicast;
    if gateway.is_none() && interface.is_some() {
        message.header.scope = RouteScope::Link;
    }
    let attributes = &mut message.attributes;
    attributes.push(RouteAttribute::Destination(destination.network().into()));
    attributes.extend(gateway.map(|gateway| RouteAttribute::Gateway(gateway.into())));
    attributes.extend(interface.map(RouteAttribute::Oif));
    message
}

/// The destination and the gateway of a route, if it is an IP route.
pub fn parse_route(message: &RouteMessage) -> Option<(IpNet, Option<IpAddr>)> {
    let ip = |address: &RouteAddress| match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    };
    let mut network = match message.header.address_family {
        AddressFamily::Inet => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        AddressFamily::Inet6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        _ => return None,
    };
    let mut gateway = None;
    for attribute in &message.attributes {
        match attribute {
            RouteAttribute::Destination(address) => network = ip(address)?,
            RouteAttribute::Gateway(address) => gateway = ip(address),
            _ => {}
        }
    }
    let destination = IpNet::new(network, message.header.destination_prefix_length).ok()?;
    Some((destination, gateway))
}

/// The routes of the main table, of both families.
pub async fn main_routes(handle: &Handle) -> io::Result<Vec<RouteMessage>> {
    let routes = netlink_dump::collect(|| handle.route().dump().execute()).await;
    let mut routes = routes.map_err(failed("reading routes"))?;
    routes.retain(|route| route.header.table == RouteHeader::RT_TABLE_MAIN);
    Ok(routes)
}

/// The interface through which the kernel would reach `ip`, if it has a route. Sends no packet.
pub async fn output_interface(handle: &Handle, ip: IpAddr) -> Option<u32> {
    let lookup =
        RouteMessageBuilder::<IpAddr>::new().destination_prefix(ip, IpNet::from(ip).prefix_len());
    let request = handle.route().lookup(lookup.build()).ok()?;
    let found = request.execute().try_next().await.ok()??;
    found
        .attributes
        .iter()
        .find_map(|attribute| match attribute {
            RouteAttribute::Oif(index) => Some(*index),
            _ => None,
        })
}

/// Sets `<procfs>/sys/net/<name>`. Does not write if it has the value, so that a read-only mount is enough then.
pub fn set_sysctl(procfs: &Path, name: &str, value: &str) -> io::Result<()> {
    let path = procfs.join("sys/net").join(name);
    if fs::read_to_string(&path).is_ok_and(|current| current.trim() == value) {
        return Ok(());
    }
    fs::write(&path, value).map_err(|cause| {
        io::Error::new(
            cause.kind(),
            format!("setting {} to {value}: {cause}", path.display()),
        )
    })
}

/// Enables forwarding for the family of `ip`.
pub fn enable_forwarding(procfs: &Path, ip: IpAddr) -> io::Result<()> {
    if ip.is_ipv4() {
        return set_sysctl(procfs, "ipv4/ip_forward", "1");
    }
    let settings = procfs.join("sys/net/ipv6/conf");
    let is_one = |interface: &str, name| {
        fs::read_to_string(settings.join(interface).join(name))
            .is_ok_and(|value| value.trim() == "1")
    };
    if is_one("all", "forwarding") {
        return Ok(());
    }

    // With forwarding, the kernel drops the routes from router advertisements, unless their interface has `accept_ra=2`.
    for entry in fs::read_dir(&settings)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let is_uplink = !["all", "default"].contains(&&*name) && !super::is_own_interface(&name);
        if is_uplink && is_one(&name, "accept_ra") && !is_one(&name, "forwarding") {
            set_sysctl(procfs, &format!("ipv6/conf/{name}/accept_ra"), "2")?;
        }
    }
    set_sysctl(procfs, "ipv6/conf/all/forwarding", "1")
}
