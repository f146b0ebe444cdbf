// SPDX-License-Identifier: Apache-2.0
//! An outline of a host's own firewall and NAT: what each rule does, without its conditions.

use std::collections::{BTreeMap, BTreeSet};

use netlink_bindings::nftables::{ExprListAttrs, ExprOps, IterableExprAttrs, Nfgenmsg};

use crate::NftError;
use crate::ruleset::{ACCEPT, KernelChain, Ruleset, text};

/// A table of nftables or iptables.
#[derive(Debug, Default)]
pub struct Table {
    /// Such as `inet`.
    pub family: String,
    pub name: String,
    pub chains: BTreeMap<String, Chain>,
}

#[derive(Debug, Default)]
pub struct Chain {
    /// The `NF_INET_*` hook of a base chain.
    pub hook: Option<i32>,
    /// Whether it is a base chain for filtering.
    pub is_filter: bool,
    /// Whether its policy is to drop.
    pub drops: bool,
    pub rules: Vec<Rule>,
}

#[derive(Debug, Default)]
pub struct Rule {
    pub effect: Effect,
    pub has_conditions: bool,
    /// Whether it depends on the sender's user, group or cgroup.
    pub matches_owner: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub enum Effect {
    /// It drops or rejects.
    Refuse,
    /// It changes the destination.
    Translate,
    Jump(String),
    #[default]
    Other,
}

impl Effect {
    /// The effect of an extension of iptables.
    pub fn of_target(name: &str) -> Self {
        match name {
            "REJECT" => Self::Refuse,
            "DNAT" | "REDIRECT" | "NETMAP" => Self::Translate,
            _ => Self::Other,
        }
    }
}

/// The matches of iptables that depend on the sender.
pub const OWNER_MATCHES: [&str; 2] = ["owner", "cgroup"];

impl Table {
    /// The base chains of a hook, and those that their rules jump to. Verdict maps are not followed.
    pub fn reachable(&self, hook: i32) -> Vec<(&String, &Chain)> {
        let mut pending = Vec::from_iter(
            self.chains
                .iter()
                .filter(|(_, chain)| chain.hook == Some(hook)),
        );
        let mut seen = BTreeSet::new();
        let mut found = Vec::new();
        while let Some((name, chain)) = pending.pop() {
            found.push((name, chain));
            for rule in &chain.rules {
                if let Effect::Jump(target) = &rule.effect
                    && seen.insert(target)
                {
                    pending.extend(self.chains.get_key_value(target));
                }
            }
        }
        found
    }
}

/// Reads the active tables of nftables and `iptables-nft`.
pub fn read() -> Result<Vec<Table>, NftError> {
    let families = [
        ("inet", libc::NFPROTO_INET),
        ("ip", libc::NFPROTO_IPV4),
        ("ip6", libc::NFPROTO_IPV6),
    ];
    let mut found = Vec::new();
    for (family, number) in families {
        let header = Nfgenmsg {
            nfgen_family: number as u8,
            ..Nfgenmsg::default()
        };
        let tables = Ruleset::read_family(&header)?.tables.into_iter();
        found.extend(
            tables
                .filter(|(_, table)| !table.dormant)
                .map(|(name, table)| Table {
                    family: family.to_owned(),
                    name,
                    chains: table
                        .chains
                        .into_iter()
                        .map(|(name, chain)| (name, outline(&chain)))
                        .collect(),
                }),
        );
    }
    Ok(found)
}

fn outline(chain: &KernelChain) -> Chain {
    let rules = chain.rules.iter().map(|expressions| {
        let mut rule = Rule::default();
        for expression in ExprListAttrs::new(expressions).get_elem() {
            add_expression(&mut rule, &expression);
        }
        rule
    });

    let base = chain.base.as_ref();
    Chain {
        hook: base.map(|base| base.hook.cast_signed()),
        is_filter: base.is_some_and(|base| base.kind == "filter"),
        drops: base.is_some_and(|base| base.policy != ACCEPT),
        rules: rules.collect(),
    }
}

fn add_expression(rule: &mut Rule, expression: &IterableExprAttrs<'_>) -> Option<()> {
    const OWNER_KEYS: [i32; 3] = [
        libc::NFT_META_SKUID,
        libc::NFT_META_SKGID,
        libc::NFT_META_CGROUP,
    ];

    let name = text(expression.get_name().ok()?);
    rule.has_conditions |= matches!(&*name, "cmp" | "lookup" | "range" | "match" | "limit");
    match &*name {
        "reject" => rule.effect = Effect::Refuse,
        "nat" | "redir" => rule.effect = Effect::Translate,
        "socket" => rule.matches_owner = true,
        "meta" | "match" | "target" | "immediate" => match expression.get_data().ok()? {
            ExprOps::Meta(meta) => {
                rule.matches_owner |= OWNER_KEYS.contains(&meta.get_key().ok()?.cast_signed())
            }
            ExprOps::Match(extension) => {
                rule.matches_owner |= OWNER_MATCHES.contains(&&*text(extension.get_name().ok()?))
            }
            ExprOps::Target(target) => {
                rule.effect = Effect::of_target(&text(target.get_name().ok()?))
            }
            ExprOps::Immediate(immediate) => {
                let verdict = immediate.get_data().ok()?.get_verdict().ok()?;
                if let Ok(chain) = verdict.get_chain() {
                    rule.effect = Effect::Jump(text(chain));
                } else if verdict.get_code().ok()?.cast_signed() == libc::NF_DROP {
                    rule.effect = Effect::Refuse;
                }
            }
            _ => {}
        },
        _ => {}
    }
    Some(())
}
