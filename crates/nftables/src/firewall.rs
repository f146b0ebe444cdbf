// SPDX-License-Identifier: Apache-2.0
//! An outline of a host's own firewall and NAT: what each rule does, and the kinds of its conditions.

use std::collections::{BTreeMap, BTreeSet};

use netlink_bindings::nftables::{ExprListAttrs, ExprOps, IterableExprAttrs, Nfgenmsg};

use crate::NftError;
use crate::ruleset::{ACCEPT, KernelChain, Ruleset, text};

/// `NF_INET_INGRESS`. It also stands for the hooks of a device or a bridge that a packet passes on its way to the host.
pub const INGRESS: i32 = 5;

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
    /// Whether it is a base chain for NAT.
    pub is_nat: bool,
    /// Whether it is a base chain that comes after the usual priority of DNAT.
    pub follows_nat: bool,
    /// Whether its policy is to drop.
    pub drops: bool,
    pub rules: Vec<Rule>,
}

#[derive(Debug, Default)]
pub struct Rule {
    pub effect: Effect,
    /// Its conditions and its action. Rules with the same bytes do the same.
    pub encoded: Vec<u8>,
    /// Whether it depends on how a packet arrived: its interface, or the sender's hardware address.
    pub matches_arrival: bool,
    /// Whether it names `lo` as the input interface.
    pub matches_loopback: bool,
    pub matches_source: bool,
    /// The bytes with which the destination address must begin, as far as they are known.
    pub destination: Vec<u8>,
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
    pub fn may_refuse(&self) -> bool {
        matches!(self.effect, Effect::Refuse | Effect::Unknown)
    }

    /// Whether a name in it, such as an interface's, has this text.
    pub fn mentions(&self, text: &str) -> bool {
        crate::exception::contains(&self.encoded, text)
    }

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
/// The matches of iptables that depend on how a packet arrived.
pub const ARRIVAL_MATCHES: [&str; 3] = ["mac", "physdev", "policy"];

impl Table {
    /// The base chains of a hook, and those that their rules may jump to.
    pub fn reachable(&self, hook: i32) -> Vec<(&String, &Chain)> {
        self.reachable_from(|chain| chain.hook == Some(hook))
    }

    /// Some chains, and those that their rules may jump to.
    pub fn reachable_from(&self, is_start: impl Fn(&Chain) -> bool) -> Vec<(&String, &Chain)> {
        let mut pending = Vec::from_iter(self.chains.iter().filter(|(_, chain)| is_start(chain)));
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
        ("netdev", libc::NFPROTO_NETDEV),
        ("bridge", libc::NFPROTO_BRIDGE),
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
                        .map(|(name, chain)| (name, outline(&chain, number)))
                        .collect(),
                }),
        );
    }
    Ok(found)
}

fn outline(chain: &KernelChain, family: i32) -> Chain {
    let rules = chain.rules.iter().map(|expressions| {
        let mut rule = Rule::default();
        let expressions = Vec::from_iter(ExprListAttrs::new(expressions).get_elem());
        for expression in &expressions {
            add_expression(&mut rule, expression);
        }
        for pair in expressions.windows(2) {
            add_comparison(&mut rule, &pair[0], &pair[1]);
        }
        rule
    });

    let base = chain.base.as_ref();
    let hook = base.and_then(|base| match (family, base.hook.cast_signed()) {
        (libc::NFPROTO_NETDEV, libc::NF_NETDEV_INGRESS)
        | (libc::NFPROTO_BRIDGE, libc::NF_BR_PRE_ROUTING | libc::NF_BR_LOCAL_IN) => Some(INGRESS),
        (libc::NFPROTO_NETDEV | libc::NFPROTO_BRIDGE, _) => None,
        (_, hook) => Some(hook),
    });
    Chain {
        hook,
        is_filter: base.is_some_and(|base| base.kind == "filter"),
        is_nat: base.is_some_and(|base| base.kind == "nat"),
        follows_nat: base.is_some_and(|base| base.priority >= libc::NF_IP_PRI_NAT_DST),
        drops: base.is_some_and(|base| base.policy != ACCEPT),
        rules: rules.collect(),
    }
}

/// Reads a field that one expression loads, and the next may compare.
fn add_comparison(
    rule: &mut Rule,
    load: &IterableExprAttrs<'_>,
    next: &IterableExprAttrs<'_>,
) -> Option<()> {
    // In the headers of IPv4 and IPv6.
    const SOURCE_OFFSETS: [u32; 2] = [12, 8];
    const DESTINATION_OFFSETS: [u32; 2] = [16, 24];
    let comparison = || match (next.get_name().ok()? == c"cmp")
        .then(|| next.get_data())?
        .ok()?
    {
        ExprOps::Cmp(cmp) => Some((
            cmp.get_op().ok()?.cast_signed(),
            cmp.get_data().ok()?.get_value().ok()?.to_vec(),
        )),
        _ => None,
    };

    let is_known = [c"payload", c"meta"].contains(&load.get_name().ok()?);
    match is_known.then(|| load.get_data())?.ok()? {
        ExprOps::Payload(field)
            if field.get_base().ok()?.cast_signed() == libc::NFT_PAYLOAD_NETWORK_HEADER =>
        {
            let offset = field.get_offset().ok()?;
            rule.matches_source |= SOURCE_OFFSETS.contains(&offset);
            if DESTINATION_OFFSETS.contains(&offset)
                && let (libc::NFT_CMP_EQ, value) = comparison()?
            {
                rule.destination = value;
            }
        }
        ExprOps::Meta(meta) => {
            let loopback: &[u8] = match meta.get_key().ok()?.cast_signed() {
                libc::NFT_META_IIF => &1u32.to_ne_bytes(),
                libc::NFT_META_IIFNAME => b"lo\0",
                _ => return None,
            };
            rule.matches_loopback |= comparison()?.1.starts_with(loopback);
        }
        _ => {}
    }
    Some(())
}

fn add_expression(rule: &mut Rule, expression: &IterableExprAttrs<'_>) -> Option<()> {
    const OWNER_KEYS: [i32; 3] = [
        libc::NFT_META_SKUID,
        libc::NFT_META_SKGID,
        libc::NFT_META_CGROUP,
    ];

    const ARRIVAL_KEYS: [i32; 4] = [
        libc::NFT_META_IIF,
        libc::NFT_META_IIFNAME,
        libc::NFT_META_IIFTYPE,
        libc::NFT_META_IIFGROUP,
    ];

    let name = text(expression.get_name().ok()?);
    if name != "counter" {
        rule.encoded.extend(expression.get_buf());
    }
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
                let key = meta.get_key().ok()?.cast_signed();
                rule.matches_owner |= OWNER_KEYS.contains(&key);
                rule.matches_arrival |= ARRIVAL_KEYS.contains(&key);
            }
            ExprOps::Match(extension) => {
                let name = text(extension.get_name().ok()?);
                rule.matches_owner |= OWNER_MATCHES.contains(&&*name);
                rule.matches_arrival |= ARRIVAL_MATCHES.contains(&&*name);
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
