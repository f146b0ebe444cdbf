// SPDX-License-Identifier: Apache-2.0
//! The rules that capture a pod's UDP. No I/O.
//!
//! ```text
//!  application ─► output: marked, so routed to lo ─► prerouting ─► 15001, or 15008 for a reply to a tunnel's datagram
//!  network ────────────────────────────────────────► prerouting ─► 15006
//!  ztunnel, with the original addresses ─► output: notes in the connection's mark how its replies go
//! ```
//!
//! Nothing is translated, so each datagram is captured on its own, also in a flow that is older than the rules. Only the
//! replies in a flow that ztunnel passes on unchanged bypass it. Without ztunnel's sockets, datagrams are dropped.

use std::net::{IpAddr, Ipv6Addr};

use capture::contract::{
    CONNECTION_MARK, INBOUND_PLAINTEXT_PORT, Mark, OUTBOUND_PORT, PACKET_MARK, UDP_CAPTURED_MARK,
    UDP_DELIVERED_MARK, UDP_PASSED_MARK, UDP_REPLY_PORT, UDP_TABLE,
};
use ipnet::IpNet;

use super::{Dns, Families, Inbound, PodOptions, rule};
use crate::rules::model::{
    Action, BaseChain, Chain, ChainKind, CmpOp, Family, Hook, Match, Rule, Table, Transport,
};

// The states of a flow, in bits of the connection's mark that the TCP rules do not read.
const PASSED: Mark = Mark {
    value: 0,
    mask: 0xc000,
};
const UNDECIDED: Mark = Mark {
    value: 0x4000,
    ..PASSED
};
const TUNNELLED: Mark = Mark {
    value: 0x8000,
    ..PASSED
};

/// Also selects the route that delivers locally.
const FROM_APPLICATION: Mark = Mark {
    value: UDP_CAPTURED_MARK.value | CONNECTION_MARK.value,
    mask: UDP_CAPTURED_MARK.mask | CONNECTION_MARK.mask,
};

const LINK_LOCAL: IpNet =
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);

const SENT: &str = "sent";
const LOOPED: &str = "looped";
const RECEIVED: &str = "received";

pub(super) fn table(options: &PodOptions) -> Table {
    let is_udp = Match::Transport(Transport::Udp);
    let output = vec![
        rule([is_udp.clone()], Action::Jump(SENT)),
        // An ICMP error, as for a closed port, would quote the payload in plaintext.
        rule(
            [
                flow_is(TUNNELLED),
                Match::OutInterface(CmpOp::Ne, "lo".into()),
            ],
            Action::Drop,
        ),
    ];
    // A captured datagram that no route has delivered locally, as from a socket that is bound to a new interface.
    let leaves = Match::OutInterface(CmpOp::Ne, "lo".into());
    let postrouting = vec![rule(
        [is_udp.clone(), has_mark(FROM_APPLICATION), leaves],
        Action::Drop,
    )];
    let mut prerouting = vec![rule([has_mark(FROM_APPLICATION)], Action::Jump(LOOPED))];
    if options.inbound == Inbound::Captured {
        prerouting.push(rule([is_udp, Match::FromNetwork], Action::Jump(RECEIVED)));
    }

    // After connection tracking, and before the rules for TCP and DNS.
    let base = |kind, hook| BaseChain {
        kind,
        hook,
        priority: -160,
    };
    Table {
        name: UDP_TABLE,
        sets: Vec::new(),
        chains: vec![
            base(ChainKind::Route, Hook::Output).with_rules(output),
            base(ChainKind::Filter, Hook::Prerouting).with_rules(prerouting),
            base(ChainKind::Filter, Hook::Postrouting).with_rules(postrouting),
            Chain::regular(SENT, sent(options)),
            Chain::regular(LOOPED, looped()),
            Chain::regular(RECEIVED, received(options)),
        ],
    }
}

fn sent(options: &PodOptions) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (mark, state) in [(UDP_DELIVERED_MARK, TUNNELLED), (UDP_PASSED_MARK, PASSED)] {
        rules.push(rule([has_mark(mark)], Action::MarkConnection(state)));
        rules.push(rule([has_mark(mark)], Action::Accept));
    }
    rules.extend(exemptions(options));
    rules.push(rule([has_mark(PACKET_MARK)], Action::Accept));
    if options.dns == Dns::Captured {
        rules.push(rule(
            [
                Match::DestinationPort(Transport::Udp, CmpOp::Eq, 53),
                flow_is(PASSED),
            ],
            Action::Accept,
        ));
    }

    // The destination of a known flow needs no lookup. It is the pod itself, if a Service has led there.
    let capture = Action::MarkPacket(FROM_APPLICATION);
    rules.extend([
        rule([Match::ConnectionMark(CmpOp::Ne, PASSED)], capture.clone()),
        rule([has_mark(FROM_APPLICATION)], Action::Accept),
        rule([Match::DestinationRange(LINK_LOCAL)], Action::Accept),
        rule([Match::UnicastDestination], capture),
    ]);
    rules
}

fn looped() -> Vec<Rule> {
    vec![
        mark_undecided(),
        rule(
            [
                Match::Reply,
                flow_is(TUNNELLED),
                Match::Tproxy(Transport::Udp, UDP_REPLY_PORT),
            ],
            Action::Accept,
        ),
        rule(
            [Match::Tproxy(Transport::Udp, OUTBOUND_PORT)],
            Action::Accept,
        ),
        rule([], Action::Drop),
    ]
}

fn received(options: &PodOptions) -> Vec<Rule> {
    let mut rules = exemptions(options);
    rules.extend([
        rule(
            [Match::LocalDestination],
            Action::MarkPacket(UDP_CAPTURED_MARK),
        ),
        rule(
            [Match::PacketMark(CmpOp::Ne, UDP_CAPTURED_MARK)],
            Action::Accept,
        ),
        mark_undecided(),
        rule(
            [Match::Tproxy(Transport::Udp, INBOUND_PLAINTEXT_PORT)],
            Action::Accept,
        ),
        rule([], Action::Drop),
    ]);
    rules
}

fn exemptions(options: &PodOptions) -> Vec<Rule> {
    let mut rules = vec![rule([Match::Reply, flow_is(PASSED)], Action::Accept)];
    if options.families == Families::V4 {
        rules.push(rule([Match::Family(Family::V6)], Action::Accept));
    }
    rules
}

/// Until ztunnel has passed a datagram on, what looks like its reply must not bypass ztunnel.
fn mark_undecided() -> Rule {
    rule(
        [flow_is(PASSED), Match::NewConnection],
        Action::MarkConnection(UNDECIDED),
    )
}

fn flow_is(state: Mark) -> Match {
    Match::ConnectionMark(CmpOp::Eq, state)
}

fn has_mark(mark: Mark) -> Match {
    Match::PacketMark(CmpOp::Eq, mark)
}
