// SPDX-License-Identifier: Apache-2.0
//! The host's part of the plan: tags or SNATs the kubelet's connections to the probe and hook ports of captured pods. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use capture::contract::NAT_TABLE;

use super::{Families, rule};
use crate::rules::model::{
    Action, BaseChain, Chain, ChainKind, CmpOp, Family, Hook, Match, Table, Tag, Transport,
};
use crate::rules::pods_cgroup::PodsCgroup;
use crate::rules::probes::{ProbeKey, ProbeSources};

/// Separate from the NAT table, which has the name of Istio's.
pub const TAG_TABLE: &str = "culvert-probes";

/// No pod accepts it, and it keeps a SYN from being tagged or SNATed as a probe.
const NOT_A_PROBE: Tag = Tag {
    acknowledgment: 0,
    urgent: 1,
};

/// A rule tries each level up to this one. The true level is not known on a node that is a container.
const MAX_CGROUP_LEVEL: u32 = 12;

/// Options for the host rules.
#[derive(Debug, Clone)]
pub struct HostOptions {
    pub families: Families,
    /// The user that the kubelet runs as.
    pub kubelet_uid: u32,
    pub probe_sources: ProbeSources,
    /// None where probes are rewritten.
    pub probe_key: Option<ProbeKey>,
    /// With tags, no socket of this cgroup passes as the kubelet's.
    pub pods_cgroup: Option<PodsCgroup>,
}

impl Default for HostOptions {
    fn default() -> Self {
        Self {
            families: Families::Dual,
            kubelet_uid: 0,
            probe_sources: ProbeSources::default(),
            probe_key: None,
            pods_cgroup: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbedPod {
    pub uid: String,
    /// The ports of its probes and lifecycle hooks.
    pub ports: BTreeSet<u16>,
}

/// The captured pods of the node, by address.
pub type ProbedPods = BTreeMap<IpAddr, ProbedPod>;

/// The table that SNATs untagged probes, and the one that tags them if tagging is enabled.
pub fn host_plan(options: &HostOptions, pods: &ProbedPods) -> Vec<Table> {
    let untagged = match options.probe_key {
        Some(_) => Match::Syn(Tag::NONE),
        None => Match::Transport(Transport::Tcp),
    };
    let of_kubelet = [untagged, Match::SocketOwner(options.kubelet_uid)];
    let chains = |kind, priority, action: &dyn Fn(Family, &ProbedPod) -> Action| {
        vec![
            Chain {
                name: "postrouting",
                base: Some(BaseChain {
                    kind,
                    hook: Hook::Postrouting,
                    priority,
                }),
                // All other packets traverse only this rule.
                rules: vec![rule(of_kubelet.clone(), Action::Jump(PODS))],
            },
            pods_chain(PODS, options.families, pods, action),
        ]
    };

    let mut tables = vec![Table {
        name: NAT_TABLE,
        sets: Vec::new(),
        chains: chains(ChainKind::Nat, 100, &|family, _| {
            Action::Snat(options.probe_sources.for_family(family))
        }),
    }];
    let Some(key) = &options.probe_key else {
        return tables;
    };

    // Runs before SNAT. A filter chain, because it must also see retransmitted SYNs.
    let mut chains = chains(ChainKind::Filter, -150, &|_, pod| {
        Action::Tag(key.tag(&pod.uid))
    });
    if let Some(PodsCgroup { id, .. }) = options.pods_cgroup {
        let in_cgroup = |level| rule([Match::SocketCgroup { level, id }], Action::Jump(FROM_PODS));
        chains.extend([
            // Runs after a Service's DNAT. Postrouting cannot match a cgroup.
            Chain {
                name: "output",
                base: Some(BaseChain {
                    kind: ChainKind::Filter,
                    hook: Hook::Output,
                    priority: 0,
                }),
                rules: vec![rule(of_kubelet, Action::Jump(CGROUPS))],
            },
            Chain {
                name: CGROUPS,
                base: None,
                rules: (0..=MAX_CGROUP_LEVEL).map(in_cgroup).collect(),
            },
            pods_chain(FROM_PODS, options.families, pods, &|_, _| {
                Action::Tag(NOT_A_PROBE)
            }),
        ]);
    }
    tables.push(Table {
        name: TAG_TABLE,
        sets: Vec::new(),
        chains,
    });
    tables
}

const PODS: &str = "pods";
const CGROUPS: &str = "cgroups";
const FROM_PODS: &str = "from-pods";

fn pods_chain(
    name: &'static str,
    families: Families,
    pods: &ProbedPods,
    action: &dyn Fn(Family, &ProbedPod) -> Action,
) -> Chain {
    let mut rules = Vec::new();
    for (address, pod) in pods {
        let family = match (address, families) {
            (IpAddr::V4(_), _) => Family::V4,
            (IpAddr::V6(_), Families::Dual) => Family::V6,
            (IpAddr::V6(_), Families::V4) => continue,
        };
        rules.extend(pod.ports.iter().map(|port| {
            let probe = [
                Match::Destination(CmpOp::Eq, *address),
                Match::DestinationPort(Transport::Tcp, CmpOp::Eq, *port),
            ];
            rule(probe, action(family, pod))
        }));
    }
    Chain {
        name,
        base: None,
        rules,
    }
}
