// SPDX-License-Identifier: Apache-2.0
//! A model of nftables tables, chains and rules, in which plans are written. `Display` prints nft syntax. No I/O.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use capture::contract::Mark;
use ipnet::IpNet;

/// A table of family `inet`: both IPv4 and IPv6 pass through it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    pub name: &'static str,
    pub sets: Vec<Set>,
    pub chains: Vec<Chain>,
}

/// A set of addresses. Its elements can change without touching the rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Set {
    pub name: &'static str,
    pub family: Family,
}

/// Names a set of a [`GeneratedTable`](crate::generated::GeneratedTable).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SetId(pub u64, pub Family);

/// Names a chain of such a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ChainId(pub(crate) u64);

impl fmt::Display for SetId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{:016x}", ip(self.1), self.0)
    }
}

impl fmt::Display for ChainId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "rules-{:016x}", self.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chain {
    pub name: &'static str,
    /// Set for a base chain. Other chains are reached only by jumps.
    pub base: Option<BaseChain>,
    pub rules: Vec<Rule>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BaseChain {
    pub kind: ChainKind,
    pub hook: Hook,
    pub priority: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainKind {
    Filter,
    Nat,
    /// Looks up the route again after the mark changed.
    Route,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    Prerouting,
    Input,
    Output,
    Postrouting,
}

/// The action runs if all conditions match. Every rule except a jump has a counter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    pub matches: Vec<Match>,
    pub action: Action,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CmpOp {
    Eq,
    Ne,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    V4,
    V6,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Tcp,
    Udp,
    Sctp,
}

/// A probe tag, carried in two TCP header fields that a SYN does not use. Secret: it is never printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Tag {
    pub acknowledgment: u32,
    pub urgent: u16,
}

impl Tag {
    /// An untagged SYN, as the kernel sends it.
    pub const NONE: Self = Self {
        acknowledgment: 0,
        urgent: 0,
    };
}

impl fmt::Debug for Tag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::NONE { "0" } else { "<secret>" })
    }
}

/// One condition. An address implies its family, a port its transport.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Match {
    InInterface(String),
    OutInterface(CmpOp, String),
    InInterfacePrefix(String),
    OutInterfacePrefix(String),
    Transport(Transport),
    Source(CmpOp, IpAddr),
    Destination(CmpOp, IpAddr),
    SourceRange(IpNet),
    DestinationRange(IpNet),
    /// The destination has the family of this range, and is not in it.
    DestinationOutside(IpNet),
    SourceIn(Set),
    DestinationIn(Set),
    SourceInGenerated(SetId),
    DestinationInGenerated(SetId),
    SourcePort(Transport, CmpOp, u16),
    DestinationPort(Transport, CmpOp, u16),
    DestinationPorts(Transport, RangeInclusive<u16>),
    PacketMark(CmpOp, Mark),
    ConnectionMark(CmpOp, Mark),
    /// The user that owns the local socket.
    SocketOwner(u32),
    /// The local socket's cgroup v2 has the ancestor with this ID at this level. Since Linux 5.13, and not in postrouting.
    SocketCgroup {
        level: u32,
        id: u64,
    },
    /// The packet that opens a TCP connection, with this tag.
    Syn(Tag),
    /// A TCP packet without the SYN flag.
    NoSyn,
    /// The packet that opens a TCP connection which is exempt from connection tracking, and so from NAT.
    UntrackedSyn,
    /// The packet did not arrive on the loopback interface.
    FromNetwork,
    /// The destination is an address of this host.
    LocalDestination,
    /// The source is an address of this host.
    LocalSource,
    /// The route to the source does not use the interface on which the packet arrived.
    NoReversePath,
    /// The payload of a UDP datagram is a VXLAN frame with this network identifier.
    VxlanId(u32),
    /// Connection tracking has seen no reply yet.
    NewConnection,
    /// The connection has had a reply, or the packet is an ICMP error about one.
    KnownConnection,
    /// The packet goes to the side that began its connection.
    Reply,
    /// IPv6's neighbour discovery, and the like.
    UntrackedIcmpv6,
    /// The destination is neither a multicast nor a broadcast address, nor one of this host.
    UnicastDestination,
    /// Matches at most this many packets per second.
    Rate(u32),
    /// NAT has changed the connection's source.
    SourceTranslated,
    Family(Family),
    /// Assigns a packet to its transparent socket, or to the transparent listener on this port, without changing it.
    /// Matches if there is one.
    Tproxy(Transport, u16),
    /// Inverts the bits of both ports, and always matches. The checksum is not updated, so a second one must follow.
    InvertPorts,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Jump(&'static str),
    JumpToGenerated(ChainId),
    /// Copies the packet to a [`PacketLog`](crate::packet_log::PacketLog), and continues.
    Log {
        group: u16,
        prefix: &'static str,
    },
    Accept,
    Drop,
    Return,
    /// To this port of the same host.
    Redirect(u16),
    /// Replaces the bits of the mask in the connection's mark.
    MarkConnection(Mark),
    /// Replaces the bits of the mask in the packet's mark.
    MarkPacket(Mark),
    /// Rewrites the destination.
    Dnat(SocketAddr),
    /// Copies the connection's whole mark to the packet.
    RestoreMark,
    /// Assigns the connection to a conntrack zone.
    Zone(u16),
    /// Assigns only the original direction to a conntrack zone. Replies are looked up in the default zone.
    OriginalZone(u16),
    /// Translates the destination to itself, so that later NAT chains leave the connection alone.
    KeepDestination(Family),
    /// Rewrites the source.
    Snat(IpAddr),
    /// Rewrites the source to an address of the outgoing interface.
    Masquerade,
    /// Writes the tag into a SYN.
    Tag(Tag),
    /// Passes the packet to a [`PacketQueue`](crate::packet_queue::PacketQueue), or accepts it if none is open.
    Queue(u16),
    /// The same with the target of iptables, for a kernel without `nft_queue`.
    CompatQueue(u16),
    Reject(Rejection),
}

/// The response to a rejected packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    TcpReset,
    HostUnreachable,
}

impl Chain {
    /// A chain that only jumps reach.
    pub fn regular(name: &'static str, rules: Vec<Rule>) -> Self {
        Self {
            name,
            base: None,
            rules,
        }
    }
}

impl BaseChain {
    /// The chain with these rules, named after its hook.
    pub fn with_rules(self, rules: Vec<Rule>) -> Chain {
        Chain {
            name: self.hook.name(),
            base: Some(self),
            rules,
        }
    }
}

impl Rule {
    pub fn new(matches: impl IntoIterator<Item = Match>, action: Action) -> Self {
        Self {
            matches: matches.into_iter().collect(),
            action,
        }
    }
}

impl Match {
    /// The family to which it limits a rule.
    pub(crate) fn family(&self) -> Option<Family> {
        match self {
            Self::Family(family) => Some(*family),
            Self::SourceRange(range)
            | Self::DestinationRange(range)
            | Self::DestinationOutside(range) => Some(Family::of(range.addr())),
            _ => None,
        }
    }
}

impl Family {
    pub fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "table inet {} {{", self.name)?;
        for set in &self.sets {
            let kind = match set.family {
                Family::V4 => "ipv4_addr",
                Family::V6 => "ipv6_addr",
            };
            writeln!(f, "  set {} {{ type {kind}; }}", set.name)?;
        }
        for chain in &self.chains {
            writeln!(f, "  chain {} {{", chain.name)?;
            if let Some(base) = chain.base {
                writeln!(
                    f,
                    "    type {} hook {} priority {};",
                    base.kind, base.hook, base.priority
                )?;
            }
            for rule in &chain.rules {
                writeln!(f, "    {rule}")?;
            }
            writeln!(f, "  }}")?;
        }
        writeln!(f, "}}")
    }
}

impl ChainKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Filter => "filter",
            Self::Nat => "nat",
            Self::Route => "route",
        }
    }
}

impl fmt::Display for ChainKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl Hook {
    fn name(self) -> &'static str {
        match self {
            Self::Prerouting => "prerouting",
            Self::Input => "input",
            Self::Output => "output",
            Self::Postrouting => "postrouting",
        }
    }
}

impl fmt::Display for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for condition in &self.matches {
            write!(f, "{condition} ")?;
        }
        if !matches!(self.action, Action::Jump(_)) {
            f.write_str("counter ")?;
        }
        write!(f, "{}", self.action)
    }
}

impl fmt::Display for CmpOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Eq => Ok(()),
            Self::Ne => f.write_str("!= "),
        }
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        })
    }
}

fn ip(family: Family) -> &'static str {
    match family {
        Family::V4 => "ip",
        Family::V6 => "ip6",
    }
}

impl fmt::Display for Match {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InInterface(name) => write!(f, "iifname \"{name}\""),
            Self::OutInterface(op, name) => write!(f, "oifname {op}\"{name}\""),
            Self::InInterfacePrefix(prefix) => write!(f, "iifname \"{prefix}*\""),
            Self::OutInterfacePrefix(prefix) => write!(f, "oifname \"{prefix}*\""),
            Self::Transport(transport) => write!(f, "meta l4proto {transport}"),
            Self::Source(op, address) => {
                write!(f, "{} saddr {op}{address}", ip(Family::of(*address)))
            }
            Self::Destination(op, address) => {
                write!(f, "{} daddr {op}{address}", ip(Family::of(*address)))
            }
            Self::SourceRange(range) => write!(f, "{} saddr {range}", ip(Family::of(range.addr()))),
            Self::DestinationRange(range) => {
                write!(f, "{} daddr {range}", ip(Family::of(range.addr())))
            }
            Self::DestinationOutside(range) => {
                write!(f, "{} daddr != {range}", ip(Family::of(range.addr())))
            }
            Self::SourceIn(set) => write!(f, "{} saddr @{}", ip(set.family), set.name),
            Self::DestinationIn(set) => write!(f, "{} daddr @{}", ip(set.family), set.name),
            Self::SourcePort(transport, op, port) => write!(f, "{transport} sport {op}{port}"),
            Self::DestinationPort(transport, op, port) => write!(f, "{transport} dport {op}{port}"),
            Self::DestinationPorts(transport, ports) => {
                write!(f, "{transport} dport {}-{}", ports.start(), ports.end())
            }
            Self::SourceInGenerated(set) => write!(f, "{} saddr @{set}", ip(set.1)),
            Self::DestinationInGenerated(set) => write!(f, "{} daddr @{set}", ip(set.1)),
            Self::KnownConnection => f.write_str("ct state established,related"),
            Self::Reply => f.write_str("ct direction reply"),
            Self::UntrackedIcmpv6 => f.write_str("ct state untracked meta l4proto ipv6-icmp"),
            Self::UnicastDestination => f.write_str("fib daddr type unicast"),
            Self::Rate(rate) => write!(f, "limit rate {rate}/second burst {rate} packets"),
            Self::PacketMark(op, Mark { value, mask }) => {
                write!(f, "meta mark & {mask:#x} {}{value:#x}", equality(*op))
            }
            Self::ConnectionMark(op, Mark { value, mask }) => {
                write!(f, "ct mark & {mask:#x} {}{value:#x}", equality(*op))
            }
            Self::UntrackedSyn => f.write_str("ct state untracked tcp flags & (syn | ack) == syn"),
            Self::NoSyn => f.write_str("tcp flags & syn == 0"),
            Self::FromNetwork => f.write_str("iifname != \"lo\""),
            Self::LocalDestination => f.write_str("fib daddr type local"),
            Self::LocalSource => f.write_str("fib saddr type local"),
            Self::NoReversePath => f.write_str("fib saddr . iif oif 0"),
            Self::VxlanId(id) => write!(f, "@th,96,24 {id}"),
            Self::NewConnection => f.write_str("ct state new"),
            Self::SourceTranslated => f.write_str("ct status snat"),
            Self::Family(Family::V4) => f.write_str("meta nfproto ipv4"),
            Self::Family(Family::V6) => f.write_str("meta nfproto ipv6"),
            Self::Tproxy(transport, port) => {
                write!(f, "meta l4proto {transport} tproxy to :{port}")
            }
            Self::InvertPorts => f.write_str("@th,0,32 set @th,0,32 ^ 0xffffffff"),
            Self::SocketOwner(uid) => write!(f, "meta skuid {uid}"),
            Self::SocketCgroup { level, id } => write!(f, "socket cgroupv2 level {level} {id}"),
            Self::Syn(tag) => write!(
                f,
                "tcp flags & (syn | ack) == syn tcp ackseq {tag:?} tcp urgptr {tag:?}"
            ),
        }
    }
}

fn equality(op: CmpOp) -> &'static str {
    match op {
        CmpOp::Eq => "== ",
        CmpOp::Ne => "!= ",
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Jump(chain) => write!(f, "jump {chain}"),
            Self::JumpToGenerated(chain) => write!(f, "jump {chain}"),
            Self::Log { group, prefix } => write!(f, "log prefix \"{prefix}\" group {group}"),
            Self::Accept => f.write_str("accept"),
            Self::Drop => f.write_str("drop"),
            Self::Return => f.write_str("return"),
            Self::KeepDestination(family) => write!(f, "dnat {0} to {0} daddr", ip(*family)),
            Self::Redirect(port) => write!(f, "redirect to :{port}"),
            Self::MarkConnection(Mark { value, mask }) => {
                write!(f, "ct mark set ct mark & {:#x} ^ {value:#x}", !mask)
            }
            Self::MarkPacket(Mark { value, mask }) => {
                write!(f, "meta mark set meta mark & {:#x} ^ {value:#x}", !mask)
            }
            Self::Dnat(to) => write!(f, "dnat {} to {to}", ip(Family::of(to.ip()))),
            Self::RestoreMark => f.write_str("meta mark set ct mark"),
            Self::Masquerade => f.write_str("masquerade"),
            Self::Queue(number) | Self::CompatQueue(number) => {
                write!(f, "queue flags bypass to {number}")
            }
            Self::Reject(Rejection::TcpReset) => f.write_str("reject with tcp reset"),
            Self::Reject(Rejection::HostUnreachable) => {
                f.write_str("reject with icmpx host-unreachable")
            }
            Self::Zone(zone) => write!(f, "ct zone set {zone}"),
            Self::OriginalZone(zone) => write!(f, "ct original zone set {zone}"),
            Self::Tag(tag) => write!(f, "tcp ackseq set {tag:?} tcp urgptr set {tag:?}"),
            Self::Snat(address) => write!(f, "snat {} to {address}", ip(Family::of(*address))),
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}
