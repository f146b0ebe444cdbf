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
    /// Whether it depends on the sender's user, group or cgroup.
    pub matches_owner: bool,
    /// Whether it sets the mark of the packet or the connection.
    pub sets_mark: bool,
    /// Whether it turns connection tracking off, or may set a zone.
    pub changes_tracking: bool,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub enum Effect {
    /// It drops, rejects, or lets a program decide.
    Refuse,
    /// It changes the destination.
    Translate,
    /// It changes the destination to the host itself.
    Redirect,
    Jump(String),
    /// It has a verdict map, and so may refuse or jump to any chain.
    Unknown,
    #[default]
    Other,
}

impl Rule {
    /// Adds what a target extension of iptables does.
    pub fn add_target(&mut self, name: &str) {
        match name {
            "REJECT" | "NFQUEUE" => self.effect = Effect::Refuse,
            "DNAT" | "NETMAP" => self.effect = Effect::Translate,
            "REDIRECT" | "TPROXY" => self.effect = Effect::Redirect,
            "MARK" | "CONNMARK" | "HMARK" => self.sets_mark = true,
            "NOTRACK" | "CT" => self.changes_tracking = true,
            _ => {}
        }
    }
}

/// The matches of iptables that depend on the sender.
pub const OWNER_MATCHES: [&str; 2] = ["owner", "cgroup"];

impl Table {
    /// The base chains of a hook, and those that their rules may jump to.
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
                let targets = match &rule.effect {
                    Effect::Jump(target) => Vec::from_iter(self.chains.get_key_value(target)),
                    Effect::Unknown => {
                        Vec::from_iter(self.chains.iter().filter(|(_, chain)| chain.hook.is_none()))
                    }
                    _ => continue,
                };
                pending.extend(targets.into_iter().filter(|(name, _)| seen.insert(*name)));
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
    match &*name {
        "reject" | "queue" => rule.effect = Effect::Refuse,
        "nat" => rule.effect = Effect::Translate,
        "redir" | "tproxy" => rule.effect = Effect::Redirect,
        "notrack" => rule.changes_tracking = true,
        "socket" => rule.matches_owner = true,
        "meta" | "ct" | "lookup" | "match" | "target" | "immediate" => match expression
            .get_data()
            .ok()?
        {
            // The bindings number these attributes wrongly: their `sreg` is the kernel's NFTA_LOOKUP_DREG.
            ExprOps::Lookup(lookup)
                if lookup.get_sreg().ok()?.cast_signed() == libc::NFT_REG_VERDICT =>
            {
                rule.effect = Effect::Unknown
            }
            // With a source register, these two write their key.
            ExprOps::Ct(ct) if ct.get_sreg().is_ok() => match ct.get_key().ok()?.cast_signed() {
                libc::NFT_CT_MARK => rule.sets_mark = true,
                _ => rule.changes_tracking = true,
            },
            ExprOps::Meta(meta) if meta.get_sreg().is_ok() => {
                rule.sets_mark |= meta.get_key().ok()?.cast_signed() == libc::NFT_META_MARK
            }
            ExprOps::Meta(meta) => {
                rule.matches_owner |= OWNER_KEYS.contains(&meta.get_key().ok()?.cast_signed())
            }
            ExprOps::Match(extension) => {
                rule.matches_owner |= OWNER_MATCHES.contains(&&*text(extension.get_name().ok()?))
            }
            ExprOps::Target(target) => rule.add_target(&text(target.get_name().ok()?)),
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
