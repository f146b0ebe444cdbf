// SPDX-License-Identifier: Apache-2.0
//! The VXLAN interface, with a permanent neighbour and forwarding entry for each other node.
//!
//! ```text
//!  route: the node's block via GATEWAY    neighbour: GATEWAY is at MAC    forwarding entry: MAC is behind the node's address
//! ```
//! A node's MAC address is a hash of its name, so nothing is learnt or flooded. The interface also has the router
//! addresses: the node's own connections use them, and so their replies return through the tunnel.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::{InfoData, InfoVxlan, LinkAttribute, LinkInfo, LinkMessage};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage,
};
use nftables::model::{
    Action, BaseChain, Chain, ChainKind, CmpOp, Family, Hook, Match, Rule, Set, Table, Transport,
};
use nftables::{NftError, SetMembers};
use rtnetlink::{Handle, LinkUnspec, LinkVxlan, NeighbourMessageBuilder};

use super::netlink::{self, Mac, failed};
use super::{Options, masquerade, router};

/// The tunnel's interface.
pub const DEVICE: &str = "culvert_vxlan";
pub(super) const TABLE: &str = "culvert-tunnel";
/// Differs from those of Flannel and Calico, whose interfaces may be left on a node.
const NETWORK_ID: u32 = 203;
const NODES: [Set; 2] = [
    Set {
        name: "nodes-v4",
        family: Family::V4,
    },
    Set {
        name: "nodes-v6",
        family: Family::V6,
    },
];

/// Another node's end of the tunnel, for the family of `router`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Endpoint {
    node: String,
    underlay: IpAddr,
    pub router: IpAddr,
}

impl Endpoint {
    pub(super) fn new(node: &str, underlay: IpAddr, router: IpAddr) -> Self {
        Self {
            node: node.to_owned(),
            underlay,
            router,
        }
    }

    /// For IPv6 it is link-local, because the kernel refuses a gateway that has a route through another interface.
    pub(super) fn gateway(&self) -> IpAddr {
        let [a, b, c, d, e, f] = mac(&self.node).0;
        match self.router {
            IpAddr::V4(_) => self.router,
            IpAddr::V6(_) => {
                Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, a, b, c, d, e, f]).into()
            }
        }
    }
}

fn mac(node: &str) -> Mac {
    Mac::from_hash(node, NETWORK_ID.into())
}

/// This node's end of the tunnel.
pub(super) struct Device<'a> {
    pub node: &'a str,
    pub underlay: IpAddr,
    pub routers: &'a [IpAddr],
    pub mtu: u32,
}

impl Device<'_> {
    /// Creates or corrects the interface.
    pub(super) async fn sync(&self, handle: &Handle, options: &Options) -> io::Result<()> {
        let port = options.tunnel_port;
        let local = match self.underlay {
            IpAddr::V4(ip) => InfoVxlan::Local(ip),
            IpAddr::V6(ip) => InfoVxlan::Local6(ip),
        };
        let address = mac(self.node).0.to_vec();
        let is_current = |link: &LinkMessage| {
            link.attributes
                .contains(&LinkAttribute::Address(address.clone()))
                && has_setting(link, &local)
                && has_setting(link, &InfoVxlan::Port(port))
        };
        if !netlink::find_link(handle, DEVICE)
            .await?
            .is_some_and(|link| is_current(&link))
        {
            netlink::delete_link(handle, DEVICE).await?;
            let link = LinkVxlan::new(DEVICE, NETWORK_ID)
                .port(port)
                .learning(false)
                .append_info_data(local)
                .address(address);
            handle
                .link()
                .add(link.build())
                .execute()
                .await
                .map_err(failed(format!(
                    "creating interface {DEVICE}, which needs the kernel module vxlan"
                )))?;
        }

        // Loose, because the two directions between nodes do not change their path at the same moment.
        netlink::set_sysctl(
            &options.procfs,
            &format!("ipv4/conf/{DEVICE}/rp_filter"),
            "2",
        )?;
        let change = LinkUnspec::new_with_name(DEVICE).mtu(self.mtu).up().build();
        let setting = failed(format!(
            "setting interface {DEVICE} up, which needs UDP port {port} (delete an earlier pod network's VXLAN interface, or set --tunnel-port)"
        ));
        handle.link().set(change).execute().await.map_err(setting)?;

        let index = netlink::link(handle, DEVICE).await?.header.index;
        router::sync_addresses(handle, index, self.routers).await
    }
}

fn has_setting(link: &LinkMessage, setting: &InfoVxlan) -> bool {
    let has_it = |info: &LinkInfo| matches!(info, LinkInfo::Data(InfoData::Vxlan(settings)) if settings.contains(setting));
    link.attributes.iter().any(
        |attribute| matches!(attribute, LinkAttribute::LinkInfo(infos) if infos.iter().any(has_it)),
    )
}

/// Gives the interface exactly the entries of these endpoints.
pub(super) async fn sync_entries(
    handle: &Handle,
    index: u32,
    endpoints: &[Endpoint],
) -> io::Result<()> {
    let forwarding = endpoints
        .iter()
        .map(|endpoint| (mac(&endpoint.node), endpoint.underlay));
    for (mac, ip) in
        delete_others(handle, index, AddressFamily::Bridge, forwarding.collect()).await?
    {
        let entry = NeighbourMessageBuilder::new()
            .family(AddressFamily::Bridge)
            .ifindex(index)
            .link_layer_address(&mac.0)
            .destination(ip)
            .flags(NeighbourFlags::Own);
        handle
            .neighbour()
            .replace(entry.build())
            .execute()
            .await
            .map_err(failed(format!("adding the forwarding entry for {ip}")))?;
    }

    let neighbours = endpoints
        .iter()
        .map(|endpoint| (mac(&endpoint.node), endpoint.gateway()));
    for (mac, ip) in
        delete_others(handle, index, AddressFamily::Unspec, neighbours.collect()).await?
    {
        handle
            .neighbour()
            .replace(netlink::neighbour(index, ip, mac))
            .execute()
            .await
            .map_err(failed(format!("adding neighbour {ip}")))?;
    }
    Ok(())
}

/// Deletes the entries that are not `desired`, and returns those that are missing.
async fn delete_others(
    handle: &Handle,
    index: u32,
    family: AddressFamily,
    mut desired: BTreeSet<(Mac, IpAddr)>,
) -> io::Result<BTreeSet<(Mac, IpAddr)>> {
    let messages =
        netlink_dump::collect(|| handle.neighbour().dump().match_family(family).execute())
            .await
            .map_err(failed("reading neighbours"))?;
    for mut message in messages
        .into_iter()
        .filter(|message| message.header.ifindex == index)
    {
        if let Some(entry @ (_, ip)) = parse_entry(&message)
            && !ip.is_multicast()
            && !desired.remove(&entry)
        {
            message.attributes.retain(|attribute| {
                matches!(
                    attribute,
                    NeighbourAttribute::Destination(_) | NeighbourAttribute::LinkLayerAddress(_)
                )
            });
            handle
                .neighbour()
                .del(message)
                .execute()
                .await
                .map_err(failed(format!("deleting the tunnel's entry for {ip}")))?;
        }
    }
    Ok(desired)
}

fn parse_entry(message: &NeighbourMessage) -> Option<(Mac, IpAddr)> {
    let mut mac = None;
    let mut ip = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) => mac = bytes[..].try_into().ok().map(Mac),
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => ip = Some((*v4).into()),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => ip = Some((*v6).into()),
            // A forwarding entry's family does not say which kind of address it has.
            NeighbourAttribute::Destination(NeighbourAddress::Other(bytes)) => {
                let v4 = <[u8; 4]>::try_from(&bytes[..]).map(IpAddr::from);
                ip = v4
                    .or(<[u8; 16]>::try_from(&bytes[..]).map(IpAddr::from))
                    .ok();
            }
            _ => {}
        }
    }
    mac.zip(ip)
}

/// Installs the tunnel's rules. It accepts packets only from the addresses of `nodes`: a pod or another host could
/// otherwise use it to send from any address. Blocking.
pub(super) fn apply_rules(port: u16, nodes: &SetMembers) -> Result<(), NftError> {
    const SENDERS: &str = "senders";
    // After destination NAT, so that a Service cannot lead to the port. It also sees what this node would forward.
    let filter = BaseChain {
        kind: ChainKind::Filter,
        hook: Hook::Prerouting,
        priority: 0,
    };
    let is_tunnel = [
        Match::DestinationPort(Transport::Udp, CmpOp::Eq, port),
        Match::VxlanId(NETWORK_ID),
    ];
    let mut senders = NODES
        .map(|set| Rule::new([Match::SourceIn(set)], Action::Return))
        .to_vec();
    senders.push(Rule::new([], Action::Drop));

    // A connection of the node to a Service has its source address before its destination is known.
    let is_from_node = [
        Match::OutInterface(CmpOp::Eq, DEVICE.into()),
        Match::LocalSource,
    ];
    let table = Table {
        name: TABLE,
        sets: NODES.into(),
        chains: vec![
            filter.with_rules(vec![Rule::new(is_tunnel, Action::Jump(SENDERS))]),
            Chain::regular(SENDERS, senders),
            masquerade::SOURCE_NAT.with_rules(vec![Rule::new(is_from_node, Action::Masquerade)]),
        ],
    };

    nftables::apply(&[table], &[TABLE])?;
    NODES
        .into_iter()
        .try_for_each(|set| nftables::sync_set(TABLE, set, nodes).map(drop))
}
