// SPDX-License-Identifier: Apache-2.0
//! The rules that capture a pod's UDP. No I/O.
//!
//! ```text
//!  application ─► output: marked, so routed to lo ─► prerouting ─► 2373; a reply to 2375 in a tunnelled flow, else to 2376
//!  network ────────────────────────────────────────► prerouting ─► 2374; a reply to 2377
//!  ztunnel, with the original addresses ─► output: notes in the connection's mark how its replies go
//! ```
//!
//! Nothing is translated, so each datagram is captured on its own, also in a flow that is older than the rules. A reply has its
//! own port, so that ztunnel can authorize its flow without having seen the client. Without ztunnel's sockets, datagrams are dropped.

use capture::contract::{
    CONNECTION_MARK, Mark, PACKET_MARK, UDP_CAPTURED_MARK, UDP_DELIVERED_MARK,
    UDP_NETWORK_REPLY_PORT, UDP_OUTBOUND_PORT, UDP_PASSED_MARK, UDP_PASSED_REPLY_MARK,
    UDP_PLAINTEXT_PORT, UDP_PLAINTEXT_REPLY_PORT, UDP_REPLY_PORT, UDP_TABLE, UDP_TUNNELLED_FLOW,
};
use nftables::fib::LINK_LOCAL;

use super::{Dns, Families, Inbound, PodOptions, rule};
use crate::rules::model::{
    Action, BaseChain, Chain, ChainKind, CmpOp, Family, Hook, Match, Rule, Table, Transport,
};

// The states of a flow, in bits of the connection's mark that the TCP rules do not read.
const PASSED: Mark = Mark {
    value: 0,
    ..TUNNELLED
};
const UNDECIDED: Mark = Mark {
    value: 0x4000,
    ..PASSED
};
const TUNNELLED: Mark = UDP_TUNNELLED_FLOW;
/// Its client's datagrams are not captured, such as ztunnel's own or forwarded ones. So neither are the replies.
const EXEMPT: Mark = Mark {
    value: 0xc000,
    ..PASSED
};

/// Also selects the route that delivers locally.
const FROM_APPLICATION: Mark = Mark {
    value: UDP_CAPTURED_MARK.value | CONNECTION_MARK.value,
    mask: UDP_CAPTURED_MARK.mask | CONNECTION_MARK.mask,
};

const SENT: &str = "sent";
const LOOPED: &str = "looped";
const LEAVING: &str = "leaving";
const RECEIVED: &str = "received";

/// Drops the datagrams that [`table`] would have passed to ztunnel for a policy decision. It needs no optional module.
pub(super) fn blocking_table(options: &PodOptions) -> Table {
    let mut rules = Vec::new();
    if options.inbound == Inbound::Captured {
        rules = exemptions(options);
        rules.extend([
            rule([Match::Reply], Action::Accept),
            rule(
                [Match::Transport(Transport::Udp), Match::FromNetwork],
                Action::Drop,
            ),
        ]);
    }
    let input = BaseChain {
        kind: ChainKind::Filter,
        hook: Hook::Input,
        priority: 0,
    };
    Table {
        name: UDP_TABLE,
        sets: Vec::new(),
        chains: vec![input.with_rules(rules)],
    }
}

pub(crate) fn table(options: &PodOptions) -> Table {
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
    let leaves = Match::OutInterface(CmpOp::Ne, "lo".into());
    let postrouting = vec![rule([leaves, is_udp.clone()], Action::Jump(LEAVING))];
    let mut prerouting = vec![rule([has_mark(FROM_APPLICATION)], Action::Jump(LOOPED))];
    let mut input = Vec::new();
    if options.inbound == Inbound::Captured {
        let is_received = [is_udp, Match::FromNetwork];
        prerouting.push(rule(is_received.clone(), Action::Jump(RECEIVED)));

        // Without `fib`, an address that the pod has got since the last update is not captured. It is closed until the next one.
        let is_missed = [
            Match::PacketMark(CmpOp::Ne, UDP_CAPTURED_MARK),
            Match::UnicastDestination,
        ];
        input.push(Rule::new([is_received, is_missed].concat(), Action::Drop));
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
            base(ChainKind::Filter, Hook::Input).with_rules(input),
            base(ChainKind::Filter, Hook::Postrouting).with_rules(postrouting),
            Chain::regular(SENT, sent(options)),
            Chain::regular(LOOPED, looped()),
            Chain::regular(LEAVING, leaving()),
            Chain::regular(RECEIVED, received(options)),
        ],
    }
}

fn sent(options: &PodOptions) -> Vec<Rule> {
    let mut rules = vec![
        rule(
            [has_mark(UDP_DELIVERED_MARK)],
            Action::MarkConnection(TUNNELLED),
        ),
        rule([has_mark(UDP_DELIVERED_MARK)], Action::Accept),
        rule([has_mark(UDP_PASSED_MARK)], Action::MarkConnection(PASSED)),
        // The other end sent first and was denied, so connection tracking is wrong about which one is the client.
        rule(
            [has_mark(UDP_PASSED_MARK), Match::Reply],
            Action::MarkConnection(UNDECIDED),
        ),
    ];
    let own = [UDP_PASSED_MARK, UDP_PASSED_REPLY_MARK, PACKET_MARK];
    rules.extend(own.map(|mark| rule([has_mark(mark)], Action::Accept)));
    rules.extend(exemptions(options));
    if options.inbound != Inbound::Captured {
        rules.push(rule([Match::Reply, flow_is(PASSED)], Action::Accept));
    }

    // The destination of a known flow needs no lookup. It is the pod itself, if a Service has led there.
    let capture = Action::MarkPacket(FROM_APPLICATION);
    rules.extend([TUNNELLED, UNDECIDED].map(|state| rule([flow_is(state)], capture.clone())));
    rules.push(rule([has_mark(FROM_APPLICATION)], Action::Accept));

    if options.dns == Dns::Captured {
        rules.push(rule(
            [Match::DestinationPort(Transport::Udp, CmpOp::Eq, 53)],
            Action::Accept,
        ));
    }
    rules.extend([
        rule([Match::DestinationRange(LINK_LOCAL)], Action::Accept),
        rule([Match::UnicastDestination], capture),
    ]);
    rules
}

fn leaving() -> Vec<Rule> {
    vec![
        // A captured datagram that no route has delivered locally, as from a socket that is bound to a new interface.
        rule([has_mark(FROM_APPLICATION)], Action::Drop),
        // ztunnel has sent it only to change its flow's state.
        rule([has_mark(UDP_DELIVERED_MARK)], Action::Drop),
        rule([has_mark(UDP_PASSED_MARK)], Action::Accept),
        rule([has_mark(UDP_PASSED_REPLY_MARK)], Action::Accept),
        rule([Match::Reply], Action::Accept),
        rule([flow_is(PASSED)], Action::MarkConnection(EXEMPT)),
    ]
}

fn looped() -> Vec<Rule> {
    vec![
        mark_undecided(),
        capture_replies(TUNNELLED, UDP_REPLY_PORT),
        capture_replies(PASSED, UDP_PLAINTEXT_REPLY_PORT),
        rule(
            [Match::Tproxy(Transport::Udp, UDP_OUTBOUND_PORT)],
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
        capture_received(&[Match::Reply, flow_is(PASSED)], UDP_NETWORK_REPLY_PORT),
        // One of its pods has opted out since, or had for a while.
        capture_received(&[Match::Reply, flow_is(TUNNELLED)], UDP_NETWORK_REPLY_PORT),
        capture_received(&[], UDP_PLAINTEXT_PORT),
        rule([], Action::Drop),
    ]);
    rules
}

/// `tproxy` fails for a datagram that belongs to a connected socket of the application, so the ports are hidden from it.
fn capture_received(conditions: &[Match], port: u16) -> Rule {
    let capture = [
        Match::InvertPorts,
        Match::Tproxy(Transport::Udp, port),
        Match::InvertPorts,
    ];
    Rule::new([conditions, &capture].concat(), Action::Accept)
}

/// A pod's tables for a user namespace, where recent kernels allow no rule to change a packet. `None` if they are the same.
/// Plaintext for a connected socket cannot be captured there: replies bypass ztunnel, and a client's datagrams are dropped.
pub(crate) fn for_user_namespace(tables: &[Table]) -> Option<Vec<Table>> {
    let position = tables.iter().position(|table| table.name == UDP_TABLE)?;
    let mut tables = tables.to_vec();
    let rules = &mut tables[position]
        .chains
        .iter_mut()
        .find(|chain| chain.name == RECEIVED)?
        .rules;

    for rule in &mut *rules {
        rule.matches.retain(|step| *step != Match::InvertPorts);
    }
    rules.insert(
        rules.len() - 1,
        rule([Match::Reply, flow_is(PASSED)], Action::Accept),
    );
    Some(tables)
}

fn exemptions(options: &PodOptions) -> Vec<Rule> {
    let mut rules = vec![rule([Match::Reply, flow_is(EXEMPT)], Action::Accept)];
    if options.families == Families::V4 {
        rules.push(rule([Match::Family(Family::V6)], Action::Accept));
    }
    rules
}

fn capture_replies(state: Mark, port: u16) -> Rule {
    rule(
        [
            Match::Reply,
            flow_is(state),
            Match::Tproxy(Transport::Udp, port),
        ],
        Action::Accept,
    )
}

/// Until ztunnel has passed a datagram on, what looks like its reply may begin a flow of its own.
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
