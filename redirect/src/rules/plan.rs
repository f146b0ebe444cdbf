// SPDX-License-Identifier: Apache-2.0
//! Builds the capture plan: the nftables rules and routes for a pod's options. No I/O.
//!
//! In a pod:
//! ```text
//!  application ── connect ──► nat output ──► 15001 (ztunnel, outbound)
//!  peer ── plain TCP ──────► nat prerouting ──► 15006 (ztunnel, plaintext inbound)
//!  peer ── HBONE ──────────► 15008, not redirected
//!  ztunnel ── as the peer ──► application; the reply carries the connection mark ──► rule ──► table 100 ──► ztunnel
//! ```
//! On the node, kubelet probes get a tag or a source address by which the pod recognizes them ([`super::probes`]).
//! Names, chains and rule order are those of Istio ambient's nftables mode. Besides the tag, there are two additions.
//! ztunnel's connections to the application from a client's address are tracked in a different conntrack zone than the
//! client's own. And UDP to the allocated address of a ServiceEntry goes to ztunnel, which knows the host.

mod excluded;
mod hold;
mod host;
mod machine;
pub(super) mod udp;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use capture::contract::{
    ALLOCATED_RANGES, CONNECTION_MARK, DNS_PORT, ENTRY_UDP_PORT, INBOUND_HBONE_PORT,
    INBOUND_PLAINTEXT_PORT, MANGLE_TABLE, NAT_TABLE, ORIGINAL_SOURCE_MARK, ORIGINAL_SOURCE_ZONE,
    OUTBOUND_PORT, PACKET_MARK, RAW_TABLE, ROUTE_TABLE, RULE_PRIORITY, UDP_CAPTURED_MARK,
    UDP_TABLE,
};
pub use cluster::kinds::exclusions::Exclusions as Skipped;
use cluster::kinds::exclusions::is_interface_name;

pub(crate) use self::excluded::skipped_by_linkerd;
pub use self::host::{HostOptions, ProbedPod, ProbedPods, TAG_TABLE, host_plan};
pub use self::machine::{
    Exclusions, MachineOptions, Tunnels, bridges_table, machine_plan, machine_routing,
    remove_tproxy,
};
use crate::rules::model::{
    Action, BaseChain, Chain, ChainKind, CmpOp, Family, Hook, Match, Rule, Table, Transport,
};
use crate::rules::probes::ProbeOptions;

const PREROUTING: &str = "istio-prerouting";
pub(crate) const OUTPUT: &str = "istio-output";
/// ztunnel's own DNS queries are tracked in this conntrack zone.
const DNS_ZONE: u16 = 1;

const BYPASS_INBOUND: &str = "ambient.istio.io/bypass-inbound-capture";
const DNS_CAPTURE: &str = "ambient.istio.io/dns-capture";
const REROUTE_INTERFACES: &str = "istio.io/reroute-virtual-interfaces";

/// Every table that we may own in a pod, under any options.
pub const POD_TABLES: [&str; 4] = [MANGLE_TABLE, NAT_TABLE, RAW_TABLE, UDP_TABLE];

/// Per-pod capture options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodOptions {
    pub families: Families,
    pub inbound: Inbound,
    pub dns: Dns,
    pub udp: Udp,
    pub syns: Syns,
    /// Traffic that arrives from these interfaces is outbound: virtual machines and containers nested in the pod.
    pub outbound_interfaces: Vec<String>,
    pub probes: ProbeOptions,
    pub skipped: Skipped,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Families {
    V4,
    Dual,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Inbound {
    Captured,
    /// Ingress gateways accept inbound traffic directly.
    Bypassed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Dns {
    Captured,
    Untouched,
}

/// UDP other than DNS queries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Udp {
    Captured,
    /// The kernel cannot capture it. No policy could apply, so only replies are received.
    Blocked,
    Untouched,
}

/// Whether ztunnel holds a SYN until it knows that the server accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Syns {
    Held,
    Passed,
}

impl PodOptions {
    /// The pod's annotations override the node's defaults. Invalid values are ignored.
    pub fn for_pod(annotations: &BTreeMap<String, String>, families: Families, dns: Dns) -> Self {
        let flag = |key| annotations.get(key).and_then(|value| parse_bool(value));
        Self {
            families,
            inbound: match flag(BYPASS_INBOUND) {
                Some(true) => Inbound::Bypassed,
                _ => Inbound::Captured,
            },
            dns: match flag(DNS_CAPTURE) {
                Some(true) => Dns::Captured,
                Some(false) => Dns::Untouched,
                None => dns,
            },
            outbound_interfaces: annotations
                .get(REROUTE_INTERFACES)
                .map(|list| {
                    list.split(',')
                        .map(str::trim)
                        .filter(|name| is_interface_name(name))
                        .map(str::to_owned)
                        .collect()
                })
                .unwrap_or_default(),
            udp: Udp::Untouched,
            syns: Syns::Passed,
            probes: ProbeOptions::default(),
            skipped: Skipped::default(),
        }
    }
}

/// The usual spellings of a boolean annotation.
fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// The desired rules and routes of a pod's network namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PodPlan {
    pub tables: Vec<Table>,
    /// Apart from the others, because the pod is captured also if the kernel refuses it.
    pub hold: Option<Table>,
    pub routing: Vec<Routing>,
    /// If set, policy applies to the inbound connections from before the capture, but for these.
    pub judged_but: Option<Skipped>,
}

/// A rule that sends replies of marked connections to a table whose only route delivers them locally.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Routing {
    pub family: Family,
    pub mark: u32,
    pub mask: u32,
    pub priority: u32,
    pub table: u32,
    /// Whether the table has such a route for each interface too. A socket with `SO_BINDTODEVICE` skips the routes of others.
    pub covers_bound_sockets: bool,
}

pub fn pod_plan(options: &PodOptions) -> PodPlan {
    let nat = nat_table(options);
    let hold = (options.syns == Syns::Held).then(|| hold::table(options, &nat));
    let mut tables = vec![mangle_table(), nat, raw_table(options.dns)];
    match options.udp {
        Udp::Captured => tables.push(udp::table(options)),
        Udp::Blocked => tables.push(udp::blocking_table(options)),
        Udp::Untouched => {}
    }
    let routing = families(options.families).map(|family| Routing {
        covers_bound_sockets: options.udp == Udp::Captured,
        ..routing(family)
    });
    PodPlan {
        tables,
        hold,
        routing: routing.collect(),
        judged_but: (options.inbound == Inbound::Captured).then(|| options.skipped.clone()),
    }
}

/// Which new connections of a pod are captured. Established connections are unaffected as long as the tables exist:
/// conntrack keeps applying NAT, and ztunnel's own connections are recognized by their marks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaptureScope {
    Everything,
    /// The pod is leaving the mesh and its peers do not know yet, so inbound policy is still enforced.
    Inbound,
    /// The pod has left the mesh, and ztunnel drains its open connections.
    Nothing,
}

/// The plan for a pod that is leaving the mesh.
pub fn reduced_plan(options: &PodOptions, scope: CaptureScope) -> PodPlan {
    let mut plan = pod_plan(options);
    plan.hold = None;
    // A UDP flow needs no drain: its next datagram is sent directly.
    plan.tables
        .retain(|table| table.name != UDP_TABLE || scope != CaptureScope::Nothing);

    let nat = plan
        .tables
        .iter_mut()
        .filter(|table| table.name == NAT_TABLE);
    for chain in nat.flat_map(|table| &mut table.chains) {
        match (chain.name, scope) {
            (PREROUTING, CaptureScope::Inbound) => chain
                .rules
                .retain(|rule| rule.action != Action::Redirect(OUTBOUND_PORT)),
            (PREROUTING, CaptureScope::Nothing)
            | (OUTPUT, CaptureScope::Inbound | CaptureScope::Nothing) => {
                chain.rules.clear();
            }
            _ => {}
        }
    }
    plan
}

/// The routing rule of one family.
pub fn routing(family: Family) -> Routing {
    Routing {
        family,
        mark: CONNECTION_MARK.value,
        mask: CONNECTION_MARK.mask,
        priority: RULE_PRIORITY,
        table: ROUTE_TABLE,
        covers_bound_sockets: false,
    }
}

fn families(families: Families) -> impl Iterator<Item = Family> + Clone {
    [Family::V4, Family::V6]
        .into_iter()
        .filter(move |&family| family == Family::V4 || families == Families::Dual)
}

fn mangle_table() -> Table {
    let prerouting = vec![rule(
        [Match::PacketMark(CmpOp::Eq, PACKET_MARK)],
        Action::MarkConnection(CONNECTION_MARK),
    )];
    let output = vec![rule(
        [Match::ConnectionMark(CmpOp::Eq, CONNECTION_MARK)],
        Action::RestoreMark,
    )];
    Table {
        name: MANGLE_TABLE,
        sets: Vec::new(),
        chains: pod_chains(
            [ChainKind::Filter, ChainKind::Route],
            -150,
            prerouting,
            output,
        ),
    }
}

fn nat_table(options: &PodOptions) -> Table {
    let families = families(options.families);
    let ProbeOptions { sources, tag } = options.probes;
    let mut prerouting = Vec::new();
    for interface in &options.outbound_interfaces {
        let matches = [
            Match::InInterface(interface.clone()),
            Match::Transport(Transport::Tcp),
        ];
        prerouting.push(rule(matches.clone(), Action::Redirect(OUTBOUND_PORT)));
        prerouting.push(rule(matches, Action::Return));
    }
    if options.inbound == Inbound::Captured {
        prerouting.extend(excluded::inbound_rules(&options.skipped));
        prerouting.extend(tag.map(|tag| rule([Match::Syn(tag)], Action::Accept)));
        prerouting.extend(families.clone().map(|family| {
            rule(
                [
                    Match::Source(CmpOp::Eq, sources.for_family(family)),
                    Match::Transport(Transport::Tcp),
                ],
                Action::Accept,
            )
        }));
        prerouting.extend(families.clone().map(|family| {
            rule(
                [
                    Match::Destination(CmpOp::Ne, loopback(family)),
                    Match::DestinationPort(Transport::Tcp, CmpOp::Ne, INBOUND_HBONE_PORT),
                    Match::PacketMark(CmpOp::Ne, PACKET_MARK),
                ],
                Action::Redirect(INBOUND_PLAINTEXT_PORT),
            )
        }));
    }

    let mut output: Vec<_> = families
        .map(|family| {
            rule(
                [
                    Match::Destination(CmpOp::Eq, sources.for_family(family)),
                    Match::Transport(Transport::Tcp),
                ],
                Action::Accept,
            )
        })
        .collect();
    output.extend(outbound_rules(
        options.families,
        options.dns,
        &options.skipped,
    ));
    Table {
        name: NAT_TABLE,
        sets: Vec::new(),
        chains: pod_chains([ChainKind::Nat, ChainKind::Nat], -100, prerouting, output),
    }
}

/// Redirects DNS queries, UDP to the addresses that only the DNS proxy knows, and outbound connections.
fn outbound_rules(captured: Families, dns: Dns, skipped: &Skipped) -> Vec<Rule> {
    let families = families(captured);
    let mut output = Vec::new();
    if dns == Dns::Captured {
        output.push(rule(
            [
                Match::OutInterface(CmpOp::Ne, "lo".into()),
                Match::DestinationPort(Transport::Udp, CmpOp::Eq, 53),
                Match::PacketMark(CmpOp::Ne, PACKET_MARK),
            ],
            Action::Redirect(DNS_PORT),
        ));
        output.extend(families.clone().map(|family| {
            rule(
                [
                    Match::Destination(CmpOp::Ne, loopback(family)),
                    Match::DestinationPort(Transport::Tcp, CmpOp::Eq, 53),
                    Match::PacketMark(CmpOp::Ne, PACKET_MARK),
                ],
                Action::Redirect(DNS_PORT),
            )
        }));
        output.extend(families.clone().map(|family| {
            let [v4, v6] = ALLOCATED_RANGES;
            rule(
                [
                    Match::DestinationRange(if family == Family::V4 { v4 } else { v6 }),
                    Match::Transport(Transport::Udp),
                    Match::PacketMark(CmpOp::Ne, PACKET_MARK),
                    Match::PacketMark(CmpOp::Ne, UDP_CAPTURED_MARK),
                ],
                Action::Redirect(ENTRY_UDP_PORT),
            )
        }));
    }
    output.push(rule(
        [
            Match::Transport(Transport::Tcp),
            Match::PacketMark(CmpOp::Eq, CONNECTION_MARK),
        ],
        Action::Accept,
    ));
    // Traffic from the pod to its own address.
    output.extend(families.clone().map(|family| {
        rule(
            [
                Match::Destination(CmpOp::Ne, loopback(family)),
                Match::OutInterface(CmpOp::Eq, "lo".into()),
            ],
            Action::Accept,
        )
    }));
    output.extend(excluded::outbound_rules(skipped));
    output.extend(families.map(|family| {
        rule(
            [
                Match::Destination(CmpOp::Ne, loopback(family)),
                Match::Transport(Transport::Tcp),
                Match::PacketMark(CmpOp::Ne, PACKET_MARK),
            ],
            Action::Redirect(OUTBOUND_PORT),
        )
    }));
    output
}

fn original_source_zone() -> Rule {
    rule(
        [
            Match::OutInterface(CmpOp::Eq, "lo".into()),
            Match::Transport(Transport::Tcp),
            Match::PacketMark(CmpOp::Eq, ORIGINAL_SOURCE_MARK),
        ],
        Action::OriginalZone(ORIGINAL_SOURCE_ZONE),
    )
}

pub(crate) fn raw_table(dns: Dns) -> Table {
    let mut prerouting = Vec::new();
    let mut output = vec![original_source_zone()];
    if dns == Dns::Captured {
        prerouting.push(rule(
            [
                Match::SourcePort(Transport::Udp, CmpOp::Eq, 53),
                Match::PacketMark(CmpOp::Ne, PACKET_MARK),
            ],
            Action::Zone(DNS_ZONE),
        ));
        output.push(rule(
            [
                Match::DestinationPort(Transport::Udp, CmpOp::Eq, 53),
                Match::PacketMark(CmpOp::Eq, PACKET_MARK),
            ],
            Action::Zone(DNS_ZONE),
        ));
    }
    Table {
        name: RAW_TABLE,
        sets: Vec::new(),
        chains: pod_chains(
            [ChainKind::Filter, ChainKind::Filter],
            -300,
            prerouting,
            output,
        ),
    }
}

/// Two base chains that only jump, and the two chains that hold the rules.
fn pod_chains(
    kinds: [ChainKind; 2],
    priority: i32,
    prerouting: Vec<Rule>,
    output: Vec<Rule>,
) -> Vec<Chain> {
    let entry = |name, kind, hook, target| Chain {
        name,
        base: Some(BaseChain {
            kind,
            hook,
            priority,
        }),
        rules: vec![rule([], Action::Jump(target))],
    };
    vec![
        entry("prerouting", kinds[0], Hook::Prerouting, PREROUTING),
        entry("output", kinds[1], Hook::Output, OUTPUT),
        Chain {
            name: PREROUTING,
            base: None,
            rules: prerouting,
        },
        Chain {
            name: OUTPUT,
            base: None,
            rules: output,
        },
    ]
}

fn rule<const N: usize>(matches: [Match; N], action: Action) -> Rule {
    Rule {
        matches: matches.into(),
        action,
    }
}

fn loopback(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::LOCALHOST.into(),
        Family::V6 => Ipv6Addr::LOCALHOST.into(),
    }
}

impl fmt::Display for PodPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for table in self.tables.iter().chain(&self.hold) {
            write!(f, "{table}")?;
        }
        self.routing
            .iter()
            .try_for_each(|routing| write!(f, "{routing}"))
    }
}

impl fmt::Display for Routing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            family,
            mark,
            mask,
            priority,
            table,
            covers_bound_sockets,
        } = self;
        let (ip, all) = match family {
            Family::V4 => ("ip -4", "0.0.0.0/0"),
            Family::V6 => ("ip -6", "::/0"),
        };
        writeln!(
            f,
            "{ip} rule fwmark {mark:#x}/{mask:#x} priority {priority} lookup {table}"
        )?;
        if *covers_bound_sockets {
            writeln!(
                f,
                "{ip} route local {all} dev EACH table {table} scope host"
            )?;
        }
        writeln!(f, "{ip} route local {all} dev lo table {table} scope host")
    }
}
