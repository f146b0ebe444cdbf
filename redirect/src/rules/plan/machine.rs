// SPDX-License-Identifier: Apache-2.0
//! The capture plan of a machine outside the cluster. It captures outbound traffic as a pod's plan does, and differs where
//! a host differs from a pod:
//!
//! - It has a firewall. Inbound plaintext is diverted with `tproxy`, which leaves the port for the firewall to check.
//! - It forwards the traffic of containers. Only connections to its own addresses are captured, also those to a published
//!   port, whose DNAT then applies to ztunnel's connection.
//! - It has its own routing tables and rules.

use std::net::IpAddr;

use capture::contract::{
    BRIDGES_TABLE, CLOSED_TUNNELS_CHAIN, CONNECTION_MARK, DIVERTED_MARK, INBOUND_HBONE_PORT,
    INBOUND_PLAINTEXT_PORT, MACHINE_ROUTE_TABLE, MACHINE_RULE_PRIORITY, MANGLE_TABLE, NAT_TABLE,
    ORIGINAL_SOURCE_MARK, OUTBOUND_PORT, PACKET_MARK, RAW_TABLE,
};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{
    DNS_ZONE, Dns, Families, PodPlan, Routing, Skipped, families, original_source_zone,
    outbound_rules, pod_chains, routing, rule,
};
use crate::rules::model::{
    Action, BaseChain, Chain, ChainKind, CmpOp, Family, Hook, Match, Rule, Table, Transport,
};

/// One before the priority of iptables, so that a container runtime's DNAT comes later.
const NAT_PRIORITY: i32 = -101;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineOptions {
    pub families: Families,
    pub dns: Dns,
    pub inbound: Exclusions,
    pub outbound: Exclusions,
    pub tunnels: Tunnels,
}

/// Whether peers can open HBONE tunnels to the machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Tunnels {
    Accepted,
    Dropped,
}

/// TCP connections that are not captured.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusions {
    /// By destination port.
    pub ports: Vec<u16>,
    /// By the peer's address.
    pub ranges: Vec<IpNet>,
}

impl Exclusions {
    pub fn contains(&self, peer: IpAddr, port: u16) -> bool {
        self.ports.contains(&port) || self.ranges.iter().any(|range| range.contains(&peer))
    }

    fn rules(&self, peer_in: fn(IpNet) -> Match) -> impl Iterator<Item = Rule> {
        let port = |port: &u16| Match::DestinationPort(Transport::Tcp, CmpOp::Eq, *port);
        let ranges = self.ranges.iter().copied().map(peer_in);
        let conditions = self.ports.iter().map(port).chain(ranges);
        conditions.map(|condition| rule([condition], Action::Accept))
    }
}

pub fn machine_plan(options: &MachineOptions) -> PodPlan {
    PodPlan {
        hold: None,
        // One of them may be the SSH session that starts the capture.
        judged_but: None,
        tables: vec![
            mangle_table(options),
            nat_table(options),
            raw_table(options.dns),
        ],
        routing: families(options.families).map(machine_routing).collect(),
    }
}

/// The rules that depend on the machine's bridges and `subnets`, and not on its options.
pub fn bridges_table(subnets: &[IpNet]) -> Table {
    Table {
        name: BRIDGES_TABLE,
        sets: Vec::new(),
        chains: vec![bridged_chain(), hairpin_chain(subnets)],
    }
}

/// For a kernel without `nft_tproxy`. The NAT rules then redirect inbound plaintext, so a firewall sees port 15006 for all of it.
pub fn remove_tproxy(table: &mut Table) {
    for chain in &mut table.chains {
        chain.rules.retain(|rule| !rule.matches.contains(&tproxy()));
    }
}

/// A machine's routing rule of one family.
pub fn machine_routing(family: Family) -> Routing {
    Routing {
        priority: MACHINE_RULE_PRIORITY,
        table: MACHINE_ROUTE_TABLE,
        covers_bound_sockets: true,
        ..routing(family)
    }
}

/// Matches the first packet of a plaintext connection to the machine.
fn inbound_plaintext() -> [Match; 4] {
    [
        Match::NewConnection,
        Match::FromNetwork,
        Match::DestinationPort(Transport::Tcp, CmpOp::Ne, INBOUND_HBONE_PORT),
        Match::LocalDestination,
    ]
}

fn tproxy() -> Match {
    Match::Tproxy(Transport::Tcp, INBOUND_PLAINTEXT_PORT)
}

/// Gives the packets of a diverted connection to ztunnel.
fn assign_socket() -> Vec<Rule> {
    let diverted = || Match::ConnectionMark(CmpOp::Eq, DIVERTED_MARK);
    vec![
        // NAT changes the source port if a recent connection of ztunnel had the same. `tproxy` would look up the old one.
        rule(
            [diverted(), Match::SourceTranslated, Match::NoSyn],
            Action::Accept,
        ),
        // Every packet, or a SYN cookie would be answered by the application's own listener.
        rule([diverted(), tproxy()], Action::Accept),
        rule([diverted()], Action::Drop),
    ]
}

fn mangle_table(options: &MachineOptions) -> Table {
    let to_application = || Match::ConnectionMark(CmpOp::Eq, CONNECTION_MARK);

    // A container's replies to ztunnel, which connects from the client's address.
    let mut prerouting = vec![rule(
        [to_application(), Match::FromNetwork],
        Action::RestoreMark,
    )];
    prerouting.extend(assign_socket());
    let closed_tunnels = (options.tunnels == Tunnels::Dropped).then(closed_tunnels_chain);
    if closed_tunnels.is_some() {
        prerouting.push(rule([], Action::Jump(CLOSED_TUNNELS_CHAIN)));
    }
    prerouting.extend(options.inbound.rules(Match::SourceRange));

    // `nft` cannot load a rule that has both a family and `tproxy` without one, and so no firewall that was saved with it.
    if options.families == Families::V4 {
        prerouting.push(rule([Match::Family(Family::V6)], Action::Accept));
    }
    prerouting.push(Rule::new(
        inbound_plaintext().into_iter().chain([tproxy()]),
        Action::MarkConnection(DIVERTED_MARK),
    ));

    let mut output = vec![
        // After a repair, this tells ztunnel's own connections from those that have bypassed it.
        rule(
            [
                Match::NewConnection,
                Match::PacketMark(CmpOp::Eq, PACKET_MARK),
            ],
            Action::MarkConnection(PACKET_MARK),
        ),
        rule(
            [Match::PacketMark(CmpOp::Eq, ORIGINAL_SOURCE_MARK)],
            Action::MarkConnection(CONNECTION_MARK),
        ),
        // Only the application's replies: ztunnel's own packets may have to reach a container.
        rule(
            [to_application(), Match::PacketMark(CmpOp::Ne, PACKET_MARK)],
            Action::RestoreMark,
        ),
    ];

    // A connection that the machine's own rules exempt from tracking cannot be captured, and would pass in plaintext.
    output.extend(options.outbound.rules(Match::DestinationRange));
    for family in families(options.families) {
        prerouting.push(rule(
            [
                Match::Family(family),
                Match::UntrackedSyn,
                Match::FromNetwork,
                Match::LocalDestination,
            ],
            Action::Drop,
        ));
        let leaves = Match::OutInterface(CmpOp::Ne, "lo".to_owned());
        output.push(rule(
            [
                Match::Family(family),
                Match::UntrackedSyn,
                leaves,
                Match::PacketMark(CmpOp::Ne, PACKET_MARK),
            ],
            Action::Drop,
        ));
    }

    let mut chains = pod_chains(
        [ChainKind::Filter, ChainKind::Route],
        -150,
        prerouting,
        output,
    );
    chains.extend(closed_tunnels);
    Table {
        name: MANGLE_TABLE,
        sets: Vec::new(),
        chains,
    }
}

/// Drops open tunnels too: one that began while a firewall reload had removed this chain would carry new connections.
fn closed_tunnels_chain() -> Chain {
    let hbone = Match::DestinationPort(Transport::Tcp, CmpOp::Eq, INBOUND_HBONE_PORT);
    Chain {
        name: CLOSED_TUNNELS_CHAIN,
        base: None,
        rules: vec![rule(
            [Match::FromNetwork, hbone, Match::LocalDestination],
            Action::Drop,
        )],
    }
}

/// With `br_netfilter`, a bridge runs the prerouting hook itself. The kernel then forgets the socket that `tproxy` has chosen, and a
/// hook of the first priority ends the packet's second pass. This chain runs before that hook if it was created later. Other
/// packets from the network are not tracked yet, so its rules do not match them.
fn bridged_chain() -> Chain {
    Chain {
        name: "bridged",
        base: Some(BaseChain {
            kind: ChainKind::Filter,
            hook: Hook::Prerouting,
            priority: i32::MIN,
        }),
        rules: assign_socket(),
    }
}

fn nat_table(options: &MachineOptions) -> Table {
    let mut prerouting = Vec::from_iter(options.inbound.rules(Match::SourceRange));
    for family in families(options.families) {
        let diverted = Match::ConnectionMark(CmpOp::Eq, DIVERTED_MARK);
        prerouting.push(rule(
            [Match::Family(family), diverted],
            Action::KeepDestination(family),
        ));
        // `tproxy` found no transparent listener: ztunnel is down and the connection is refused, or it is an older one.
        prerouting.push(Rule::new(
            [Match::Family(family)]
                .into_iter()
                .chain(inbound_plaintext()),
            Action::Redirect(INBOUND_PLAINTEXT_PORT),
        ));
    }

    // After the DNS rules, because the DNS server may be in an excluded range.
    let mut output = outbound_rules(options.families, options.dns, &Skipped::default());
    let redirects = |rule: &Rule| rule.action == Action::Redirect(OUTBOUND_PORT);
    let at = output.iter().position(redirects).unwrap_or(output.len());
    output.splice(at..at, options.outbound.rules(Match::DestinationRange));

    let chains = pod_chains(
        [ChainKind::Nat, ChainKind::Nat],
        NAT_PRIORITY,
        prerouting,
        output,
    );
    Table {
        name: NAT_TABLE,
        sets: Vec::new(),
        chains,
    }
}

/// ztunnel connects from the client's address. If DNAT leads to the client's own subnet, as when a container calls a published port,
/// the replies would go straight to the client.
fn hairpin_chain(subnets: &[IpNet]) -> Chain {
    // Docker creates its networks at any time, from these pools.
    let large = (17..=31).map(|second| IpNet::new_assert([172, second, 0, 0].into(), 16));
    let small = (0..16).map(|index| IpNet::new_assert([192, 168, 16 * index, 0].into(), 20));
    let has_own_subnet = |pool: &IpNet| subnets.iter().any(|subnet| pool.contains(subnet));
    let pools = large.chain(small).filter(|pool| !has_own_subnet(pool));

    let mut rules = vec![
        rule(
            [Match::PacketMark(CmpOp::Ne, ORIGINAL_SOURCE_MARK)],
            Action::Accept,
        ),
        rule(
            [Match::OutInterface(CmpOp::Eq, "lo".to_owned())],
            Action::Accept,
        ),
    ];
    rules.extend(subnets.iter().copied().chain(pools).map(|subnet| {
        rule(
            [Match::SourceRange(subnet), Match::DestinationRange(subnet)],
            Action::Masquerade,
        )
    }));
    let base = BaseChain {
        kind: ChainKind::Nat,
        hook: Hook::Postrouting,
        priority: libc::NF_IP_PRI_NAT_SRC - 1,
    };
    base.with_rules(rules)
}

/// Unlike in a pod, DNS replies stay in the default zone, where the queries of containers are tracked.
fn raw_table(dns: Dns) -> Table {
    let mut output = vec![original_source_zone()];
    if dns == Dns::Captured {
        output.push(rule(
            [
                Match::DestinationPort(Transport::Udp, CmpOp::Eq, 53),
                Match::PacketMark(CmpOp::Eq, PACKET_MARK),
            ],
            Action::OriginalZone(DNS_ZONE),
        ));
    }
    Table {
        name: RAW_TABLE,
        sets: Vec::new(),
        chains: pod_chains(
            [ChainKind::Filter, ChainKind::Filter],
            -300,
            Vec::new(),
            output,
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exclusions_precede_the_redirects_except_those_of_dns() {
        let exclusions = |port, range: &str| Exclusions {
            ports: vec![port],
            ranges: vec![range.parse().unwrap()],
        };
        let plan = machine_plan(&MachineOptions {
            families: Families::Dual,
            dns: Dns::Captured,
            inbound: exclusions(22, "192.0.2.0/24"),
            outbound: exclusions(2049, "2001:db8::/32"),
            tunnels: Tunnels::Accepted,
        });
        let text = plan.to_string();
        let mut rest = text.as_str();
        for part in [
            "tcp dport 22 counter accept",
            "ip saddr 192.0.2.0/24 counter accept",
            "tproxy to :15006 counter ct mark set",
            "tcp dport 22 counter accept",
            "ip saddr 192.0.2.0/24 counter accept",
            "redirect to :15006",
            "redirect to :15053",
            "tcp dport 2049 counter accept",
            "ip6 daddr 2001:db8::/32 counter accept",
            "redirect to :15001",
        ] {
            rest = rest
                .split_once(part)
                .unwrap_or_else(|| panic!("{part} in {text}"))
                .1;
        }
        // No node protects the source address of kubelet probes here, so any neighbour could use it to bypass policy.
        assert!(
            !text.contains("169.254") && !text.contains("fd16:"),
            "{text}"
        );
    }
}
