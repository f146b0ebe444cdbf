// SPDX-License-Identifier: Apache-2.0
//! Policy routing on the node. A VPC drops a packet that leaves through another interface than its source address's.
//!
//! The priorities and tables are Cilium's:
//!
//! ```text
//!  20: to POD                 lookup main      pods on this node
//! 109: fwmark 0x80            lookup main      replies to connections that came in at the primary interface, as to a NodePort
//! 111: from POD [to VPC]      lookup 10 + N    N is the interface's index; with masquerading, only for the VPC
//! table 10 + N: default via the subnet's router, on the interface with the ENI's MAC address
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use anyhow::{Context as _, bail};
use capture::contract::Mark;
use ipam_cloud::node::{gateway, interface_of, pod_interfaces, vpc_cidrs};
use ipam_core::Family;
use ipam_core::resource::{CiliumNode, Eni};
use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::{LinkAttribute, LinkMessage};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteProtocol};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use nftables::model::{self as nft, Action, BaseChain, ChainKind, CmpOp, Hook, Match};
use rtnetlink::{Handle, LinkUnspec};

use crate::datapath::netlink::{self, failed};
use crate::datapath::{Options, blocking, veth};

const INGRESS_PRIORITY: u32 = 20;
const NODE_PORT_PRIORITY: u32 = 109;
const EGRESS_PRIORITY: u32 = 111;
const FIRST_TABLE: u32 = 10;

/// The mark that Cilium and the AWS VPC CNI use.
const NODE_PORT_MARK: Mark = Mark {
    value: 0x80,
    mask: 0x80,
};
const MARK_TABLE: &str = "culvert-node-ports";

/// systemd-networkd deletes the rules and routes of other programs, unless they have this protocol.
const PROTOCOL: RouteProtocol = RouteProtocol::Kernel;

/// A routing rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rule {
    NodePort(Family),
    Ingress {
        pod: IpAddr,
    },
    Egress {
        pod: IpAddr,
        to: Option<IpNet>,
        table: u32,
    },
}

impl Rule {
    fn pod(self) -> Option<IpAddr> {
        match self {
            Self::Ingress { pod } | Self::Egress { pod, .. } => Some(pod),
            Self::NodePort(_) => None,
        }
    }

    fn message(self) -> RuleMessage {
        use RuleAttribute::{Destination, FwMark, FwMask, Priority, Protocol, Source, Table};
        let main = Table(RouteHeader::RT_TABLE_MAIN.into());
        let mut message = RuleMessage::default();
        let RuleMessage {
            header, attributes, ..
        } = &mut message;
        let family = match self {
            Self::NodePort(family) => {
                attributes.extend([
                    Priority(NODE_PORT_PRIORITY),
                    FwMark(NODE_PORT_MARK.value),
                    FwMask(NODE_PORT_MARK.mask),
                    main,
                ]);
                family
            }
            Self::Ingress { pod } => {
                header.dst_len = Family::of(pod).bits();
                attributes.extend([Priority(INGRESS_PRIORITY), Destination(pod), main]);
                Family::of(pod)
            }
            Self::Egress { pod, to, table } => {
                header.src_len = Family::of(pod).bits();
                header.dst_len = to.map_or(0, |cidr| cidr.prefix_len());
                attributes.extend([Priority(EGRESS_PRIORITY), Source(pod), Table(table)]);
                attributes.extend(to.map(|cidr| Destination(cidr.addr())));
                Family::of(pod)
            }
        };

        attributes.push(Protocol(PROTOCOL));
        header.action = RuleAction::ToTable;
        header.family = match family {
            Family::Ipv4 => AddressFamily::Inet,
            Family::Ipv6 => AddressFamily::Inet6,
        };
        message
    }

    /// `None` for a rule of another program.
    fn parse(message: &RuleMessage) -> Option<Self> {
        let (mut priority, mut from, mut to, mut table) = (0, None, None, 0);
        for attribute in &message.attributes {
            match *attribute {
                RuleAttribute::Priority(value) => priority = value,
                RuleAttribute::Source(ip) => from = Some(ip),
                RuleAttribute::Destination(ip) => to = IpNet::new(ip, message.header.dst_len).ok(),
                RuleAttribute::Table(value) => table = value,
                _ => {}
            }
        }
        let rule = match priority {
            NODE_PORT_PRIORITY if message.header.family == AddressFamily::Inet => {
                Self::NodePort(Family::Ipv4)
            }
            NODE_PORT_PRIORITY => Self::NodePort(Family::Ipv6),
            INGRESS_PRIORITY => Self::Ingress { pod: to?.addr() },
            EGRESS_PRIORITY => Self::Egress {
                pod: from?,
                to,
                table,
            },
            _ => return None,
        };

        let lengths = |message: &RuleMessage| (message.header.src_len, message.header.dst_len);
        let own = rule.message();
        let is_present = |attribute| message.attributes.contains(attribute);
        (lengths(&own) == lengths(message) && own.attributes.iter().all(is_present)).then_some(rule)
    }
}

/// Sets up the interfaces, tables and rules of the current network namespace. Calls must not overlap.
pub(crate) struct Routing {
    pub(crate) options: Options,
}

impl Routing {
    /// Routes one address.
    pub(crate) async fn attach(&self, node: &CiliumNode, ip: IpAddr) -> anyhow::Result<()> {
        let eni = interface_of(node, ip)
            .with_context(|| format!("no interface in the CiliumNode's status has {ip}"))?;
        let handle = netlink::connect()?;
        let links = links(&handle).await?;
        self.set_up(&handle, &links, node, eni, &[Family::of(ip)])
            .await?;
        for rule in self.rules(node, eni, ip) {
            add_rule(&handle, rule).await?;
        }
        Ok(())
    }

    /// Routes exactly the addresses in use. One failure does not stop the rest; the first is returned.
    pub(crate) async fn sync(&self, node: &CiliumNode, in_use: &[IpAddr]) -> anyhow::Result<()> {
        let handle = netlink::connect()?;
        let mut families: BTreeMap<&str, BTreeSet<Family>> = BTreeMap::new();
        families.extend(
            pod_interfaces(node)
                .iter()
                .map(|eni| (&*eni.id, BTreeSet::new())),
        );
        let (mut wanted, mut unknown) = (BTreeSet::new(), BTreeSet::new());
        for &ip in in_use {
            wanted.insert(Rule::NodePort(Family::of(ip)));
            let Some(eni) = interface_of(node, ip) else {
                unknown.insert(ip);
                continue;
            };
            families.entry(&eni.id).or_default().insert(Family::of(ip));
            wanted.extend(self.rules(node, eni, ip));
        }

        let links = links(&handle).await?;
        let mut result = self.mark_node_ports(&links, node).await;
        for eni in node.status.eni.enis.values() {
            if let Some(families) = families.get(&*eni.id) {
                let families = Vec::from_iter(families.iter().copied());
                result = result.and(self.set_up(&handle, &links, node, eni, &families).await);
            }
        }
        // A pod keeps its rules while the status lacks its interface, as in a CiliumNode that was created again.
        let is_stale = |rule: Rule| {
            !wanted.contains(&rule) && rule.pod().is_none_or(|pod| !unknown.contains(&pod))
        };
        let kept = delete_rules(&handle, &is_stale).await?;
        for &rule in wanted.difference(&kept) {
            result = result.and(add_rule(&handle, rule).await.map_err(Into::into));
        }
        result
    }

    /// Marks the pods' replies to connections for an address of the primary interface. They get that address back, and
    /// so must leave there.
    async fn mark_node_ports(&self, links: &[Link], node: &CiliumNode) -> anyhow::Result<()> {
        let primary = node.status.eni.enis.values().find(|eni| eni.number == 0);
        let Some(primary) = primary.and_then(|eni| {
            links
                .iter()
                .find(|link| link.mac.eq_ignore_ascii_case(&eni.mac))
        }) else {
            return Ok(());
        };
        // Loose: the reverse path of such a request is looked up without the mark.
        netlink::set_sysctl(
            &self.options.procfs,
            &format!("ipv4/conf/{}/rp_filter", primary.name),
            "2",
        )?;

        let request = [
            Match::InInterface(primary.name.clone()),
            Match::NewConnection,
            Match::LocalDestination,
        ];
        let reply = [
            Match::InInterfacePrefix(veth::HOST_PREFIX.into()),
            Match::ConnectionMark(CmpOp::Eq, NODE_PORT_MARK),
        ];
        let rules = vec![
            nft::Rule::new(request, Action::MarkConnection(NODE_PORT_MARK)),
            nft::Rule::new(reply, Action::MarkPacket(NODE_PORT_MARK)),
        ];
        // Between connection tracking and destination NAT.
        let mangle = BaseChain {
            kind: ChainKind::Filter,
            hook: Hook::Prerouting,
            priority: -150,
        };
        let table = nft::Table {
            name: MARK_TABLE,
            sets: Vec::new(),
            chains: vec![mangle.with_rules(rules)],
        };
        Ok(blocking(|| nftables::apply_or_remove(MARK_TABLE, Some(table))).await?)
    }

    fn rules(&self, node: &CiliumNode, eni: &Eni, pod: IpAddr) -> Vec<Rule> {
        let (family, table) = (Family::of(pod), table(eni));
        let mut destinations = vec![None];
        if self.options.masquerade(family) {
            let cidrs = vpc_cidrs(node).into_iter();
            destinations = cidrs
                .chain(self.options.native_cidrs.iter().map(IpNet::trunc))
                .filter(|cidr| Family::of(cidr.addr()) == family)
                .map(Some)
                .collect();
        }
        let egress = destinations
            .into_iter()
            .map(|to| Rule::Egress { pod, to, table });
        [Rule::Ingress { pod }].into_iter().chain(egress).collect()
    }

    /// Configures an interface, and fills its table for `families`.
    async fn set_up(
        &self,
        handle: &Handle,
        links: &[Link],
        node: &CiliumNode,
        eni: &Eni,
        families: &[Family],
    ) -> anyhow::Result<()> {
        let find = |eni: &Eni| {
            links
                .iter()
                .find(|link| link.mac.eq_ignore_ascii_case(&eni.mac))
        };
        let Some(link) = find(eni) else {
            bail!(
                "{} is not attached yet: no interface has the MAC address {}",
                eni.id,
                eni.mac
            );
        };
        if eni.number > 0 {
            let primary = node.status.eni.enis.values().find(|eni| eni.number == 0);
            let mtu = self
                .options
                .mtu
                .unwrap_or(primary.and_then(find).unwrap_or(link).mtu);
            let own_ip = eni.ip.filter(|ip| !eni.addresses.contains(ip));
            let configured = self
                .set_up_secondary(handle, link, mtu, own_ip, eni.subnet.cidr)
                .await;
            configured.with_context(|| format!("setting up {} ({})", link.name, eni.id))?;
        }
        for &family in families {
            let gateway = gateway(eni, family)
                .with_context(|| format!("the subnet of {} has no CIDR", eni.id))?;
            for (destination, via) in [
                (gateway.into(), None),
                (netlink::default_route(gateway), Some(gateway)),
            ] {
                let mut route = netlink::route(destination, via, Some(link.index));
                route.header.protocol = PROTOCOL;
                route.attributes.push(RouteAttribute::Table(table(eni)));
                let added = handle.route().replace(route).execute().await;
                added.map_err(failed(format!(
                    "adding the route to {destination} for {}",
                    eni.id
                )))?;
            }
        }
        Ok(())
    }

    async fn set_up_secondary(
        &self,
        handle: &Handle,
        link: &Link,
        mtu: u32,
        own_ip: Option<IpAddr>,
        subnet: Option<IpNet>,
    ) -> io::Result<()> {
        let change = LinkUnspec::new_with_ifindex(link.index)
            .mtu(mtu)
            .up()
            .build();
        handle
            .link()
            .change(change)
            .execute()
            .await
            .map_err(failed("setting it up"))?;
        // Loose: the main table routes replies through the primary interface.
        netlink::set_sysctl(
            &self.options.procfs,
            &format!("ipv4/conf/{}/rp_filter", link.name),
            "2",
        )?;
        let addresses = netlink::addresses(handle, link.index).await?;
        if let Some(ip) = own_ip.filter(|ip| addresses.iter().all(|(present, _)| present != ip)) {
            netlink::add_address(handle, link.index, ip).await?;
        }
        // A DHCP client adds this route, which would send the node's own packets through this interface.
        for route in netlink::main_routes(handle).await? {
            let is_subnet = netlink::parse_route(&route).is_some_and(|(to, _)| Some(to) == subnet);
            if is_subnet && route.attributes.contains(&RouteAttribute::Oif(link.index)) {
                handle
                    .route()
                    .del(route)
                    .execute()
                    .await
                    .map_err(failed("deleting its subnet route"))?;
            }
        }
        Ok(())
    }
}

/// Deletes the rules of all pods. Without them, the tables are unused.
pub(crate) fn remove() -> io::Result<()> {
    nftables::apply_or_remove(MARK_TABLE, None).map_err(io::Error::other)?;
    netlink::block_on(async {
        delete_rules(&netlink::connect()?, &|_| true)
            .await
            .map(drop)
    })
}

/// Skips the kernel's own tables, 253 to 255.
fn table(eni: &Eni) -> u32 {
    match FIRST_TABLE.saturating_add(eni.number) {
        table @ ..253 => table,
        table => table.saturating_add(3),
    }
}

async fn add_rule(handle: &Handle, rule: Rule) -> io::Result<()> {
    match handle
        .rule()
        .add(rule.message())
        .execute()
        .await
        .map_err(failed(format!("adding the rule {rule:?}")))
    {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Deletes this program's stale rules, and returns its others.
async fn delete_rules(
    handle: &Handle,
    is_stale: &(dyn Fn(Rule) -> bool + Sync),
) -> io::Result<BTreeSet<Rule>> {
    let (mut kept, mut affected) = (BTreeSet::new(), BTreeSet::new());
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let messages =
            match netlink_dump::collect(|| handle.rule().dump().match_family(family).execute())
                .await
            {
                Err(error) if netlink::is_errno(&error, libc::EAFNOSUPPORT) => continue,
                messages => messages.map_err(failed("reading rules"))?,
            };
        for rule in messages.iter().filter_map(Rule::parse) {
            if !is_stale(rule) {
                kept.insert(rule);
                continue;
            }
            let deleted = handle.rule().del(rule.message()).execute().await;
            deleted.map_err(failed(format!("deleting the rule {rule:?}")))?;
            affected.insert(rule.pod());
        }
    }
    // A request without a destination also matches a rule that has one, so these are not known to remain.
    kept.retain(|rule| !affected.contains(&rule.pod()));
    Ok(kept)
}

#[derive(Default)]
struct Link {
    index: u32,
    name: String,
    mac: String,
    mtu: u32,
}

/// The interfaces that are not part of a bond or bridge, whose members have its MAC address.
async fn links(handle: &Handle) -> io::Result<Vec<Link>> {
    let messages = netlink::links(handle).await?;
    let parse = |message: LinkMessage| {
        let mut link = Link {
            index: message.header.index,
            ..Link::default()
        };
        for attribute in message.attributes {
            match attribute {
                LinkAttribute::IfName(name) => link.name = name,
                LinkAttribute::Mtu(mtu) => link.mtu = mtu,
                LinkAttribute::Address(bytes) => {
                    let octets: Vec<String> =
                        bytes.iter().map(|byte| format!("{byte:02x}")).collect();
                    link.mac = octets.join(":");
                }
                LinkAttribute::Controller(_) => return None,
                _ => {}
            }
        }
        (!link.mac.is_empty()).then_some(link)
    };
    Ok(messages.into_iter().filter_map(parse).collect())
}
