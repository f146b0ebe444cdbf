// SPDX-License-Identifier: Apache-2.0
//! The host's part of the plan: tags or SNATs the kubelet's connections to captured pods. No I/O.

use capture::contract::{NAT_TABLE, PROBE_SET_V4, PROBE_SET_V6};

use super::{Families, families, rule};
use crate::rules::model::{
    Action, BaseChain, Chain, ChainKind, CmpOp, Family, Hook, Match, Rule, Set, Table, Tag,
    Transport,
};
use crate::rules::nftables::SetMembers;
use crate::rules::probes::{ProbeKey, ProbeSources};

/// Separate from Istio's table, because its rules depend on the pods and must stay until a starting agent knows them.
pub const TAG_TABLE: &str = "culvert-probes";

/// Options for the host rules.
#[derive(Debug, Clone)]
pub struct HostOptions {
    pub families: Families,
    /// The user that the kubelet runs as.
    pub kubelet_uid: u32,
    pub probe_sources: ProbeSources,
    /// None where probes are rewritten.
    pub probe_key: Option<ProbeKey>,
}

impl Default for HostOptions {
    fn default() -> Self {
        Self {
            families: Families::Dual,
            kubelet_uid: 0,
            probe_sources: ProbeSources::default(),
            probe_key: None,
        }
    }
}

/// The set that holds captured pods' addresses of one family.
pub fn probe_set(family: Family) -> Set {
    let name = match family {
        Family::V4 => PROBE_SET_V4,
        Family::V6 => PROBE_SET_V6,
    };
    Set { name, family }
}

/// The table that SNATs untagged probes. The elements of its sets are synced separately.
pub fn host_plan(options: &HostOptions) -> Table {
    let families = families(options.families);
    let rules = families.clone().map(|family| {
        let untagged = match options.probe_key {
            Some(_) => Match::Syn(Tag::NONE),
            None => Match::Transport(Transport::Tcp),
        };
        rule(
            [
                untagged,
                Match::SocketOwner(options.kubelet_uid),
                Match::DestinationIn(probe_set(family)),
            ],
            Action::Snat(options.probe_sources.for_family(family)),
        )
    });
    Table {
        name: NAT_TABLE,
        sets: families.map(probe_set).collect(),
        chains: vec![postrouting(ChainKind::Nat, 100, rules.collect())],
    }
}

/// The table that tags probes to these pods, if tagging is enabled. All other packets traverse only one rule.
pub(crate) fn tag_plan(options: &HostOptions, members: &SetMembers) -> Option<Table> {
    const PODS: &str = "pods";
    let key = options.probe_key.as_ref()?;
    let probe = [
        Match::Syn(Tag::NONE),
        Match::SocketOwner(options.kubelet_uid),
    ];
    let tags = members.iter().map(|(address, uid)| {
        rule(
            [Match::Destination(CmpOp::Eq, *address)],
            Action::Tag(key.tag(uid)),
        )
    });
    Some(Table {
        name: TAG_TABLE,
        sets: Vec::new(),
        chains: vec![
            // Runs before SNAT. A filter chain, because it must also see retransmitted SYNs.
            postrouting(
                ChainKind::Filter,
                -150,
                vec![rule(probe, Action::Jump(PODS))],
            ),
            Chain {
                name: PODS,
                base: None,
                rules: tags.collect(),
            },
        ],
    })
}

fn postrouting(kind: ChainKind, priority: i32, rules: Vec<Rule>) -> Chain {
    Chain {
        name: "postrouting",
        base: Some(BaseChain {
            kind,
            hook: Hook::Postrouting,
            priority,
        }),
        rules,
    }
}
