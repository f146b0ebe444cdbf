// SPDX-License-Identifier: Apache-2.0
//! The rules that let ztunnel hold a pod's SYNs, so that `connect()` fails where it would without the mesh. No I/O.
//!
//! ```text
//!  SYN that NAT would redirect ─► queue ─┬─ accepted, or no ztunnel reads the queue ─► conntrack, NAT ─► ztunnel's listener
//!                                        └─ returned with a mark ─► reset, or "host unreachable"
//! ```
//!
//! The table has base chains of its own, before all others, so no verdict can skip capture.

use capture::contract::{
    HOLD_TABLE, INBOUND_PLAINTEXT_PORT, OUTBOUND_PORT, SYN_QUEUE, SYN_REFUSED_MARK,
    SYN_UNREACHABLE_MARK,
};

use super::{OUTPUT, PREROUTING, PodOptions, rule};
use crate::rules::model::{
    Action, BaseChain, Chain, ChainKind, CmpOp, Hook, Match, Rejection, Rule, Table, Tag,
};

/// Before the raw table. A held SYN has no conntrack entry yet, and a refused one never gets any.
const PRIORITY: i32 = -350;

/// Mirrors the pod's NAT table.
pub(super) fn table(options: &PodOptions, nat: &Table) -> Table {
    let is_syn = Match::Syn(Tag::NONE);
    let base = |hook| BaseChain {
        kind: ChainKind::Filter,
        hook,
        priority: PRIORITY,
    };

    let output = vec![rule([is_syn.clone()], Action::Jump(OUTPUT))];
    // A pod with guests forwards connections, so its own listeners do not tell which ports are open.
    let mut prerouting = Vec::new();
    if options.outbound_interfaces.is_empty() {
        prerouting.push(rule([is_syn, Match::FromNetwork], Action::Jump(PREROUTING)));
    }

    Table {
        name: HOLD_TABLE,
        sets: Vec::new(),
        chains: vec![
            base(Hook::Prerouting).with_rules(prerouting),
            base(Hook::Output).with_rules(output),
            mirror(nat, PREROUTING, INBOUND_PLAINTEXT_PORT),
            mirror(nat, OUTPUT, OUTBOUND_PORT),
        ],
    }
}

/// A chain that queues what the NAT chain of this name redirects to `port`.
fn mirror(nat: &Table, name: &'static str, port: u16) -> Chain {
    let reject = |mark, rejection| {
        rule(
            [Match::PacketMark(CmpOp::Eq, mark)],
            Action::Reject(rejection),
        )
    };
    let mut rules = vec![
        reject(SYN_REFUSED_MARK, Rejection::TcpReset),
        reject(SYN_UNREACHABLE_MARK, Rejection::HostUnreachable),
    ];

    let chains = nat.chains.iter().filter(|chain| chain.name == name);
    rules.extend(chains.flat_map(|chain| &chain.rules).map(|original| Rule {
        matches: original.matches.clone(),
        action: match original.action {
            Action::Redirect(to) if to == port => Action::Queue(SYN_QUEUE),
            _ => Action::Accept,
        },
    }));
    Chain::regular(name, rules)
}
