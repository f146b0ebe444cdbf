// SPDX-License-Identifier: Apache-2.0
//! Masquerades the connections of pods that leave the cluster, in an nftables table of its own.

use std::collections::BTreeSet;

use ipam_core::Family;
use ipnet::IpNet;
use nftables::model::{Action, BaseChain, Chain, ChainKind, Hook, Match, Rule, Table};

use super::plan::Peers;
use super::routes::Route;
use super::{Block, Local, Options};

const TABLE: &str = "culvert-ipam";
const FROM_PODS: &str = "from-pods";
/// The priority that nft calls `srcnat`.
const PRIORITY: i32 = 100;

/// The table, unless no block is masqueraded. Pods keep their address towards the destinations of `routes`, the other
/// nodes, and the native routing CIDRs.
pub(super) fn plan(
    options: &Options,
    local: &Local,
    peers: &Peers,
    routes: &BTreeSet<Route>,
) -> Option<Table> {
    let is_enabled = |cidr: &IpNet| options.masquerade[Family::of(cidr.addr())];
    let is_masqueraded = |block: &&Block| {
        !block.skip_masquerade && (block.default_pool || !options.only_masquerade_default_pool)
    };
    let sources = local
        .blocks
        .iter()
        .filter(is_masqueraded)
        .map(|block| block.cidr);
    let sources = IpNet::aggregate(&sources.filter(is_enabled).collect());
    let exempt = (routes.iter().map(|route| route.destination))
        .chain(peers.addresses.iter().map(|ip| IpNet::from(*ip)))
        .chain(
            options
                .native_cidrs
                .iter()
                .chain(&local.native_cidrs)
                .copied(),
        );
    let exempt = IpNet::aggregate(&exempt.filter(is_enabled).collect());

    let rule = |condition: Option<Match>, action| Rule {
        matches: condition.into_iter().collect(),
        action,
    };
    let jumps = sources
        .iter()
        .map(|cidr| rule(Some(Match::SourceRange(*cidr)), Action::Jump(FROM_PODS)));
    let returns = exempt
        .iter()
        .map(|cidr| rule(Some(Match::DestinationRange(*cidr)), Action::Return));
    let postrouting = Chain {
        name: "postrouting",
        base: Some(BaseChain {
            kind: ChainKind::Nat,
            hook: Hook::Postrouting,
            priority: PRIORITY,
        }),
        rules: jumps.collect(),
    };
    let from_pods = Chain {
        name: FROM_PODS,
        base: None,
        rules: returns.chain([rule(None, Action::Masquerade)]).collect(),
    };
    (!sources.is_empty()).then(|| Table {
        name: TABLE,
        sets: Vec::new(),
        chains: vec![postrouting, from_pods],
    })
}

/// Installs the table, or deletes it. Blocking.
pub(super) fn apply(table: Option<Table>) -> anyhow::Result<()> {
    match table {
        Some(table) => nftables::apply(&[table], &[TABLE]).map(drop)?,
        // A kernel without nftables has no table to delete.
        None if nftables::existing(&[TABLE]).is_ok_and(|found| !found.is_empty()) => {
            nftables::remove(&[TABLE])?
        }
        None => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::datapath::plan::routes;
    use crate::datapath::plan::tests::{local, options, peers};

    #[test]
    fn only_selected_blocks_are_masqueraded_and_only_out_of_the_cluster() {
        let mut local = local(&["10.0.0.0/24", "10.1.0.0/24", "10.2.0.0/24", "fd00::/120"]);
        local.blocks[1].default_pool = false;
        local.blocks[2].skip_masquerade = true;
        local.native_cidrs = vec!["10.0.0.0/12".parse().unwrap()];
        let peers = peers(&[json!({"podCIDRs": ["10.200.0.0/24"]})]);
        let rules = |options: &Options| {
            let table = plan(options, &local, &peers, &routes(options, &local, &peers).0)?;
            Some(
                table
                    .chains
                    .iter()
                    .flat_map(|chain| &chain.rules)
                    .map(Rule::to_string)
                    .collect::<Vec<_>>(),
            )
        };
        let mut expected = vec![
            "ip saddr 10.0.0.0/24 jump from-pods",
            "ip saddr 10.1.0.0/24 jump from-pods",
            "ip daddr 10.0.0.0/12 counter return",
            "ip daddr 10.200.0.0/24 counter return",
            "ip daddr 192.168.0.1/32 counter return",
            "counter masquerade",
        ];
        let mut options = options();
        assert_eq!(rules(&options).unwrap(), expected);
        options.only_masquerade_default_pool = true;
        expected.remove(1);
        assert_eq!(rules(&options).unwrap(), expected);
        options.masquerade.ipv4 = false;
        assert_eq!(rules(&options), None);
    }
}
