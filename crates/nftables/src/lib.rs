// SPDX-License-Identifier: Apache-2.0
//! Reconciles nftables tables with a plan, in the calling thread's network namespace. Blocking.
//!
//! [`apply`] reads the kernel's ruleset and changes what differs in one transaction, so packets never see a partial
//! update. It is idempotent. [`inspect`] compares every chain and rule with the kernel's dump, expression by
//! expression.

pub mod compat;
pub mod conntrack;
mod exception;
mod expression;
pub mod fib;
pub mod firewall;
pub mod forward;
#[doc(hidden)]
pub mod fuzzing;
pub mod generated;
mod headers;
pub mod legacy;
pub mod model;
pub mod owned;
pub mod packet_log;
pub mod packet_queue;
mod ruleset;
mod socket;
mod transaction;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use netlink_bindings::nftables::Nfgenmsg;

use crate::expression::{lower, matches_dump};
use crate::model::{Action, Family, Hook, Match, Rule, Set, Table, Transport};
use ruleset::{KernelBaseChain, KernelSet, KernelTable, Ruleset, read_set};
use transaction::{PutMode, Transaction, UsedModules};

/// Set elements per netlink message. Limited because an attribute's length has 16 bits.
const ELEMENTS_PER_MESSAGE: usize = 256;

#[derive(Debug, thiserror::Error)]
pub enum NftError {
    #[error("nftables: {operation}: {cause}")]
    Rejected { operation: String, cause: String },
    #[error("nftables: the kernel lacks the module {}", .0.join(" and "))]
    MissingModules(Vec<&'static str>),
    #[error("nftables: reading {object}: {cause}")]
    Read { object: &'static str, cause: String },
}

/// How the kernel differs from the plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Drift {
    TableMissing {
        table: String,
    },
    TableExtra {
        table: String,
    },
    /// The table exists but is disabled.
    TableDormant {
        table: String,
    },
    SetDiffers {
        table: String,
        set: String,
    },
    SetMissing {
        table: String,
        set: String,
    },
    SetExtra {
        table: String,
        set: String,
    },
    ChainMissing {
        table: String,
        chain: String,
    },
    ChainExtra {
        table: String,
        chain: String,
    },
    ChainDiffers {
        table: String,
        chain: String,
    },
    RuleCount {
        table: String,
        chain: String,
        desired: usize,
        actual: usize,
    },
    RuleDiffers {
        table: String,
        chain: String,
        rule: usize,
    },
}

/// What [`apply`] had to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApplyOutcome {
    Unchanged,
    /// None of our tables existed.
    Installed,
    /// Our tables existed but had drifted.
    Repaired(Vec<Drift>),
}

/// Installs `tables`, and deletes the tables named in `owned` that are not among them.
pub fn apply(tables: &[Table], owned: &[&str]) -> Result<ApplyOutcome, NftError> {
    let tables = &*fib::for_this_kernel(tables)?;
    let actual = Ruleset::read()?;
    let drift = compare(tables, owned, &actual);
    if drift.is_empty() {
        return Ok(ApplyOutcome::Unchanged);
    }
    let mut transaction = Transaction::default();
    for name in extra_tables(tables, owned, &actual) {
        transaction.delete_table(name);
    }
    for table in tables {
        let shape_differs = drift
            .iter()
            .any(|drift| drift.needs_new_table() && drift.table() == table.name);
        transaction.put_table(
            table,
            if shape_differs {
                PutMode::Recreate
            } else {
                PutMode::InPlace
            },
        );
    }
    transaction.commit()?;
    let missing = drift
        .iter()
        .filter(|drift| matches!(drift, Drift::TableMissing { .. }))
        .count();
    let fresh = missing == tables.len() && missing == drift.len();
    Ok(if fresh {
        ApplyOutcome::Installed
    } else {
        ApplyOutcome::Repaired(drift)
    })
}

/// Replaces a table with a new one in one transaction. Of the hooks with the same priority, the newest runs first.
pub fn recreate(table: &Table) -> Result<(), NftError> {
    let mut transaction = Transaction::default();
    for table in &*fib::for_this_kernel(std::slice::from_ref(table))? {
        transaction.put_table(table, PutMode::Recreate);
    }
    transaction.commit()
}

/// The modules that these rules need and the kernel lacks.
pub fn missing_modules(rules: &[Rule]) -> Vec<&'static str> {
    let mut used = UsedModules::default();
    for expression in rules.iter().flat_map(lower) {
        used.add_expression(expression);
    }
    used.missing()
}

/// Whether the kernel lacks `nft_tproxy`.
pub fn lacks_tproxy() -> bool {
    let tproxy = Rule::new([Match::Tproxy(Transport::Tcp, 1)], Action::Accept);
    missing_modules(&[tproxy]).contains(&"nft_tproxy")
}

/// Installs the table of this name, or deletes it.
pub fn apply_or_remove(name: &str, table: Option<Table>) -> Result<(), NftError> {
    match table {
        Some(table) => apply(&[table], &[name]).map(drop),
        // A kernel without nftables has no table to delete.
        None if existing(&[name]).is_ok_and(|found| !found.is_empty()) => remove(&[name]),
        None => Ok(()),
    }
}

/// Returns how the kernel differs from `tables`; empty if it does not.
pub fn inspect(tables: &[Table], owned: &[&str]) -> Result<Vec<Drift>, NftError> {
    let tables = fib::for_this_kernel(tables)?;
    Ok(compare(&tables, owned, &Ruleset::read()?))
}

/// Which of these tables exist.
pub fn existing<'a>(names: &[&'a str]) -> Result<Vec<&'a str>, NftError> {
    let actual = Ruleset::read_table_names()?;
    Ok(extra_tables(&[], names, &actual))
}

/// Whether each of these tables exists, is enabled and has a rule.
pub fn are_active(names: &[&str]) -> Result<bool, NftError> {
    let actual = Ruleset::read()?;
    let is_active = |table: &KernelTable| {
        !table.dormant && table.chains.values().any(|chain| !chain.rules.is_empty())
    };
    Ok(names
        .iter()
        .all(|name| actual.tables.get(*name).is_some_and(is_active)))
}

/// The number of rules in this chain, if it exists.
pub fn chain_length(table: &str, chain: &str) -> Result<Option<usize>, NftError> {
    let actual = Ruleset::read()?;
    let chain = actual
        .tables
        .get(table)
        .and_then(|table| table.chains.get(chain));
    Ok(chain.map(|chain| chain.rules.len()))
}

/// Removes the named tables, if they exist.
pub fn remove(owned: &[&str]) -> Result<(), NftError> {
    let mut transaction = Transaction::default();
    for name in existing(owned)? {
        transaction.delete_table(name);
    }
    transaction.commit()
}

/// The addresses in a set, each with its pod's UID, which is stored as the element's comment.
pub type SetMembers = BTreeMap<IpAddr, String>;

/// Makes a set contain exactly the members of its address family.
pub fn sync_set(table: &str, set: Set, members: &SetMembers) -> Result<SyncOutcome, NftError> {
    let desired: BTreeMap<_, _> = members
        .iter()
        .filter(|(ip, _)| Family::of(**ip) == set.family)
        .collect();
    let mut actual = read_set(table, set)?;
    if !actual
        .iter()
        .eq(desired.iter().map(|(ip, owner)| (*ip, *owner)))
    {
        // A dump can miss elements while the kernel resizes the set's hash table, so merge a second dump.
        actual.append(&mut read_set(table, set)?);
    }
    let stale: Vec<_> = actual
        .iter()
        .filter(|(ip, owner)| desired.get(ip) != Some(owner))
        .collect();
    let missing: Vec<_> = desired
        .into_iter()
        .filter(|(ip, owner)| actual.get(ip) != Some(owner))
        .collect();
    if stale.is_empty() && missing.is_empty() {
        return Ok(SyncOutcome::Unchanged);
    }
    let mut transaction = Transaction::default();
    for stale in stale.chunks(ELEMENTS_PER_MESSAGE) {
        transaction.delete_elements(table, set.name, stale);
    }
    for missing in missing.chunks(ELEMENTS_PER_MESSAGE) {
        transaction.add_elements(table, set.name, missing);
    }
    transaction.commit()?;
    Ok(SyncOutcome::Changed)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncOutcome {
    Changed,
    Unchanged,
}

impl Drift {
    fn table(&self) -> &str {
        match self {
            Self::TableMissing { table }
            | Self::TableExtra { table }
            | Self::TableDormant { table }
            | Self::SetDiffers { table, .. }
            | Self::SetExtra { table, .. }
            | Self::SetMissing { table, .. }
            | Self::ChainMissing { table, .. }
            | Self::ChainExtra { table, .. }
            | Self::ChainDiffers { table, .. }
            | Self::RuleCount { table, .. }
            | Self::RuleDiffers { table, .. } => table,
        }
    }

    /// Rules can be replaced in place. Structural differences require re-creating the table.
    fn needs_new_table(&self) -> bool {
        matches!(
            self,
            Self::ChainExtra { .. }
                | Self::ChainDiffers { .. }
                | Self::SetDiffers { .. }
                | Self::SetExtra { .. }
                | Self::TableDormant { .. }
        )
    }
}

impl fmt::Display for Drift {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TableMissing { table } => write!(f, "table {table} is missing"),
            Self::TableExtra { table } => write!(f, "table {table} should not be there"),
            Self::TableDormant { table } => write!(f, "table {table} is dormant"),
            Self::SetDiffers { table, set } => {
                write!(f, "set {set} of table {table} has a different type")
            }
            Self::SetExtra { table, set } => {
                write!(f, "set {set} of table {table} should not be there")
            }
            Self::SetMissing { table, set } => write!(f, "set {set} of table {table} is missing"),
            Self::ChainMissing { table, chain } => {
                write!(f, "chain {chain} of table {table} is missing")
            }
            Self::ChainExtra { table, chain } => {
                write!(f, "chain {chain} of table {table} should not be there")
            }
            Self::ChainDiffers { table, chain } => {
                write!(
                    f,
                    "chain {chain} of table {table} has another hook or policy"
                )
            }
            Self::RuleCount {
                table,
                chain,
                desired,
                actual,
            } => {
                write!(
                    f,
                    "chain {chain} of table {table} has {actual} rules instead of {desired}"
                )
            }
            Self::RuleDiffers { table, chain, rule } => {
                write!(
                    f,
                    "rule {rule} in chain {chain} of table {table} differs from the plan"
                )
            }
        }
    }
}

fn extra_tables<'a>(tables: &[Table], owned: &[&'a str], actual: &Ruleset) -> Vec<&'a str> {
    let is_desired = |name: &str| tables.iter().any(|table| table.name == name);
    owned
        .iter()
        .copied()
        .filter(|&name| !is_desired(name) && actual.tables.contains_key(name))
        .collect()
}

fn compare(tables: &[Table], owned: &[&str], actual: &Ruleset) -> Vec<Drift> {
    let mut drift: Vec<_> = extra_tables(tables, owned, actual)
        .into_iter()
        .map(|table| Drift::TableExtra {
            table: table.to_owned(),
        })
        .collect();
    for table in tables {
        match actual.tables.get(table.name) {
            Some(actual) => compare_table(table, actual, &mut drift),
            None => drift.push(Drift::TableMissing {
                table: table.name.to_owned(),
            }),
        }
    }
    drift
}

fn compare_table(table: &Table, actual: &KernelTable, drift: &mut Vec<Drift>) {
    let name = || table.name.to_owned();
    if actual.dormant {
        drift.push(Drift::TableDormant { table: name() });
    }
    for desired in &table.sets {
        let (table, set) = (name(), desired.name.to_owned());
        match actual.sets.get(desired.name) {
            Some(actual) if *actual == KernelSet::from(*desired) => {}
            Some(_) => drift.push(Drift::SetDiffers { table, set }),
            None => drift.push(Drift::SetMissing { table, set }),
        }
    }
    for set in actual.sets.keys() {
        // Anonymous sets, which are part of a rule.
        let anonymous = set.starts_with("__");
        if !anonymous && !table.sets.iter().any(|desired| desired.name == set) {
            let (table, set) = (name(), set.clone());
            drift.push(Drift::SetExtra { table, set });
        }
    }
    for chain in actual.chains.keys() {
        if !table.chains.iter().any(|desired| desired.name == chain) {
            drift.push(Drift::ChainExtra {
                table: name(),
                chain: chain.clone(),
            });
        }
    }
    for desired in &table.chains {
        let chain = || desired.name.to_owned();
        let Some(actual) = actual.chains.get(desired.name) else {
            drift.push(Drift::ChainMissing {
                table: name(),
                chain: chain(),
            });
            continue;
        };
        if actual.base != desired.base.map(KernelBaseChain::from) {
            drift.push(Drift::ChainDiffers {
                table: name(),
                chain: chain(),
            });
        }
        if actual.rules.len() != desired.rules.len() {
            let (desired, actual) = (desired.rules.len(), actual.rules.len());
            drift.push(Drift::RuleCount {
                table: name(),
                chain: chain(),
                desired,
                actual,
            });
            continue;
        }
        for (index, (rule, dumped)) in desired.rules.iter().zip(&actual.rules).enumerate() {
            if !matches_dump(&lower(rule), dumped) {
                drift.push(Drift::RuleDiffers {
                    table: name(),
                    chain: chain(),
                    rule: index + 1,
                });
            }
        }
    }
}

fn hook_number(hook: Hook) -> u32 {
    match hook {
        Hook::Prerouting => libc::NF_INET_PRE_ROUTING as u32,
        Hook::Input => libc::NF_INET_LOCAL_IN as u32,
        Hook::Output => libc::NF_INET_LOCAL_OUT as u32,
        Hook::Postrouting => libc::NF_INET_POST_ROUTING as u32,
    }
}

fn inet() -> Nfgenmsg {
    Nfgenmsg {
        nfgen_family: libc::NFPROTO_INET as u8,
        ..Nfgenmsg::default()
    }
}

/// User data is a list of (type, length, value) in bytes, by convention of the nft tool; type 0 is a comment.
fn encode_comment(owner: &str) -> Vec<u8> {
    let owner = owner.as_bytes();
    let owner = &owner[..owner.len().min(127)];
    let mut data = vec![0, owner.len() as u8 + 1];
    data.extend(owner);
    data.push(0);
    data
}

fn decode_comment(mut data: &[u8]) -> String {
    while let [kind, length, rest @ ..] = data {
        let Some((value, rest)) = rest.split_at_checked(usize::from(*length)) else {
            break;
        };
        if *kind == 0 {
            return String::from_utf8_lossy(value.strip_suffix(&[0]).unwrap_or(value)).into_owned();
        }
        data = rest;
    }
    String::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_comments_round_trip() {
        for owner in ["", "0d9e1a9c-6c8e-4d5f-9d1b-2f0a4f6b7c8d"] {
            assert_eq!(decode_comment(&encode_comment(owner)), owner);
        }
        // Another type of user data first, then a truncated entry.
        assert_eq!(decode_comment(&[1, 1, 9, 0, 2, b'x', 0]), "x");
        assert_eq!(decode_comment(&[0, 200, b'x']), "");
    }
}
