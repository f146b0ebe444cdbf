// SPDX-License-Identifier: Apache-2.0
//! A table with many generated chains and sets, which is updated by its difference from the previous version.
//!
//! A chain's name is a hash of its rules, so a chain is only ever added or deleted, and equal chains are one. A set keeps
//! its name while its elements change.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::net::IpAddr;
use std::sync::LazyLock;

use crate::expression::{lower, matches_dump};
use crate::fib::HostAddresses;
use crate::model::{Chain, ChainId, Rule, SetId, Table};
use crate::ruleset::{KernelBaseChain, Ruleset};
use crate::transaction::{ChainPath, PutMode, Transaction};
use crate::{ELEMENTS_PER_MESSAGE, NftError, inet};

/// A number for a name. The key is random, so that the author of an input cannot make two names collide.
pub fn digest(value: impl Hash) -> u64 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one(value)
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct GeneratedTable {
    /// All versions of a table have the same ones, with other rules.
    pub base_chains: Vec<Chain>,
    pub sets: BTreeMap<SetId, BTreeSet<IpAddr>>,
    /// Set if the kernel has no `fib`, before any chain is added.
    pub host_addresses: Option<HostAddresses>,
    chains: BTreeMap<ChainId, Vec<Rule>>,
}

impl GeneratedTable {
    pub fn add_chain(&mut self, mut rules: Vec<Rule>) -> ChainId {
        if let Some(addresses) = &self.host_addresses {
            rules = addresses.expand(&rules);
        }
        let id = ChainId(digest(Vec::from_iter(rules.iter().map(Rule::to_string))));
        self.chains.insert(id, rules);
        id
    }

    /// Changes the kernel's table from `installed` to this one, in one transaction. Without `installed`, replaces it.
    pub fn install(&self, name: &'static str, installed: Option<&Self>) -> Result<(), NftError> {
        let mut transaction = Transaction::default();
        if installed.is_none() {
            let chains = self.base_chains.iter().map(|chain| Chain {
                rules: Vec::new(),
                ..*chain
            });
            transaction.put_table(
                &Table {
                    name,
                    sets: Vec::new(),
                    chains: chains.collect(),
                },
                PutMode::Recreate,
            );
        }
        let empty = Self::default();
        let installed = installed.unwrap_or(&empty);

        self.update_sets(name, installed, &mut transaction);
        self.add_rules(name, installed, &mut transaction);

        // A chain or a set can be deleted only after the rules that name it.
        let stale = || {
            installed
                .chains
                .keys()
                .filter(|id| !self.chains.contains_key(id))
                .map(ChainId::to_string)
        };
        stale().for_each(|chain| transaction.flush_chain(name, &chain));
        stale().for_each(|chain| transaction.delete_chain(&inet(), name, &chain));
        for set in installed
            .sets
            .keys()
            .filter(|id| !self.sets.contains_key(id))
        {
            transaction.delete_set(name, &set.to_string());
        }
        transaction.commit()
    }

    fn update_sets(&self, table: &str, installed: &Self, transaction: &mut Transaction) {
        let no_members = BTreeSet::new();
        let no_comment = String::new();
        for (id, members) in &self.sets {
            let name = id.to_string();
            let before = installed.sets.get(id).unwrap_or_else(|| {
                transaction.add_set(table, &name, id.1);
                &no_members
            });

            let removed = Vec::from_iter(before.difference(members).map(|ip| (ip, &no_comment)));
            for chunk in removed.chunks(ELEMENTS_PER_MESSAGE) {
                transaction.delete_elements(table, &name, chunk);
            }
            let added = Vec::from_iter(members.difference(before).map(|ip| (ip, &no_comment)));
            for chunk in added.chunks(ELEMENTS_PER_MESSAGE) {
                transaction.add_elements(table, &name, chunk);
            }
        }
    }

    fn add_rules(&self, table: &str, installed: &Self, transaction: &mut Transaction) {
        let mut to_fill = Vec::new();
        for (id, rules) in self
            .chains
            .iter()
            .filter(|(id, _)| !installed.chains.contains_key(id))
        {
            transaction.add_chain(table, &id.to_string(), None);
            to_fill.push((id.to_string(), rules));
        }
        for chain in self
            .base_chains
            .iter()
            .filter(|chain| !installed.base_chains.contains(chain))
        {
            transaction.flush_chain(table, chain.name);
            to_fill.push((chain.name.to_owned(), &chain.rules));
        }

        for (chain, rules) in &to_fill {
            for (index, rule) in rules.iter().enumerate() {
                transaction.append_rule(
                    ChainPath {
                        family: &inet(),
                        table,
                        chain,
                    },
                    index,
                    rule,
                    None,
                );
            }
        }
    }

    /// Whether the kernel has all its chains and rules, for the host's current addresses. The elements of sets are not compared.
    pub fn is_installed(&self, name: &str) -> Result<bool, NftError> {
        if self.host_addresses != HostAddresses::if_needed()? {
            return Ok(false);
        }

        let ruleset = Ruleset::read()?;
        let Some(table) = ruleset.tables.get(name).filter(|table| !table.dormant) else {
            return Ok(false);
        };
        let has_chain = |name: &str, base: Option<KernelBaseChain>, rules: &[Rule]| {
            table.chains.get(name).is_some_and(|actual| {
                actual.base == base
                    && actual.rules.len() == rules.len()
                    && rules
                        .iter()
                        .zip(&actual.rules)
                        .all(|(rule, dumped)| matches_dump(&lower(rule), dumped))
            })
        };
        Ok(self
            .base_chains
            .iter()
            .all(|chain| has_chain(chain.name, chain.base.map(Into::into), &chain.rules))
            && self
                .chains
                .iter()
                .all(|(id, rules)| has_chain(&id.to_string(), None, rules)))
    }
}
