// SPDX-License-Identifier: Apache-2.0
//! The node's side of the plan: what the kubelet sends to captured pods is tagged, or else gets another source. Pure.

use capture::contract::{NAT_TABLE, PROBE_SET_V4, PROBE_SET_V6};

use super::{Families, families, rule};
use crate::nftables::Members;
use crate::probes::{Key, Sources};
use crate::rules::{
    Action, Base, Chain, ChainKind, Family, Hook, Is, Match, Rule, Set, Table, Tag, Transport,
};

/// Apart from Istio's table: its rules change with the pods, and stay while an agent that starts does not know those yet.
pub const TAG_TABLE: &str = "culvert-probes";

/// What the node needs beside the pods.
#[derive(Debug, Clone)]
pub struct HostOptions {
    pub families: Families,
    /// The user that the kubelet runs as.
    pub kubelet_uid: u32,
    pub probe_sources: Sources,
    /// None where probes are rewritten.
    pub probe_key: Option<Key>,
}

impl Default for HostOptions {
    fn default() -> Self {
        Self {
            families: Families::Dual,
            kubelet_uid: 0,
            probe_sources: Sources::default(),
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

/// Rewrites the source of probes that have no tag; the sets' elements are kept apart.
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
            Action::Snat(options.probe_sources.of(family)),
        )
    });
    Table {
        name: NAT_TABLE,
        sets: families.map(probe_set).collect(),
        chains: vec![postrouting(ChainKind::Nat, 100, rules.collect())],
    }
}

/// Tags the probes of these pods, on a node that tags. All other packets meet one rule.
pub fn tag_plan(options: &HostOptions, members: &Members) -> Option<Table> {
    const PODS: &str = "pods";
    let key = options.probe_key.as_ref()?;
    let probe = [
        Match::Syn(Tag::NONE),
        Match::SocketOwner(options.kubelet_uid),
    ];
    let tags = members.iter().map(|(address, uid)| {
        rule(
            [Match::Destination(Is::Equal, *address)],
            Action::Tag(key.tag(uid)),
        )
    });
    Some(Table {
        name: TAG_TABLE,
        sets: Vec::new(),
        chains: vec![
            // Before sources are rewritten; and a filter, which sees a SYN that is sent again as well.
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
        base: Some(Base {
            kind,
            hook: Hook::Postrouting,
            priority,
        }),
        rules,
    }
}
