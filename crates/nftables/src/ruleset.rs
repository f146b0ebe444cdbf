// SPDX-License-Identifier: Apache-2.0
//! Reads the kernel's nftables ruleset with netlink dumps.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netlink_bindings::nftables::{self, Nfgenmsg};
use netlink_bindings::utils::ErrorContext;
use netlink_socket2::{NetlinkSocket, ReplyError};

use super::{NftError, SetMembers, decode_comment, hook_number, inet};
use crate::model::{BaseChain, Family, Set};

/// NFT_TABLE_F_DORMANT.
const DORMANT: u32 = 1;
/// NF_ACCEPT.
pub(crate) const ACCEPT: u32 = 1;

/// The kernel's tables of one family.
#[derive(Default)]
pub(crate) struct Ruleset {
    pub(crate) tables: BTreeMap<String, KernelTable>,
}

#[derive(Default)]
pub(crate) struct KernelTable {
    /// Disabled: its chains see no packets.
    pub(crate) dormant: bool,
    pub(crate) chains: BTreeMap<String, KernelChain>,
    pub(crate) sets: BTreeMap<String, KernelSet>,
}

/// A set's element type. A plain set of addresses has no flags.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct KernelSet {
    key_length: u32,
    flags: u32,
}

impl From<Set> for KernelSet {
    fn from(set: Set) -> Self {
        Self {
            key_length: match set.family {
                Family::V4 => 4,
                Family::V6 => 16,
            },
            flags: 0,
        }
    }
}

#[derive(Default)]
pub(crate) struct KernelChain {
    pub(crate) base: Option<KernelBaseChain>,
    /// The expressions of each rule, as dumped.
    pub(crate) rules: Vec<Vec<u8>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct KernelBaseChain {
    pub(crate) kind: String,
    pub(crate) hook: u32,
    pub(crate) priority: i32,
    /// The verdict for packets that match no rule.
    pub(crate) policy: u32,
}

impl From<BaseChain> for KernelBaseChain {
    fn from(base: BaseChain) -> Self {
        Self {
            kind: base.kind.name().to_owned(),
            hook: hook_number(base.hook),
            priority: base.priority,
            policy: ACCEPT,
        }
    }
}

impl Ruleset {
    /// Reads the family `inet`.
    pub(crate) fn read() -> Result<Self, NftError> {
        Self::read_family(&inet())
    }

    /// Reads the tables of the family `inet` without their contents, which is much cheaper.
    pub(crate) fn read_table_names() -> Result<Self, NftError> {
        let mut ruleset = Self::default();
        ruleset
            .read_tables(&mut NetlinkSocket::new(), &inet())
            .map_err(read_error("tables"))?;
        Ok(ruleset)
    }

    pub(crate) fn read_family(family: &Nfgenmsg) -> Result<Self, NftError> {
        let mut socket = NetlinkSocket::new();
        let mut ruleset = Self::default();
        ruleset
            .read_tables(&mut socket, family)
            .map_err(read_error("tables"))?;
        ruleset
            .read_chains(&mut socket, family)
            .map_err(read_error("chains"))?;
        ruleset
            .read_sets(&mut socket, family)
            .map_err(read_error("sets"))?;
        ruleset
            .read_rules(&mut socket, family)
            .map_err(read_error("rules"))?;
        Ok(ruleset)
    }

    fn read_tables(
        &mut self,
        socket: &mut NetlinkSocket,
        family: &Nfgenmsg,
    ) -> Result<(), ReplyError> {
        let request = nftables::Request::new().op_gettable_dump(family);
        let mut replies = socket.request(&request)?;
        while let Some(reply) = replies.recv() {
            self.add_table(&reply?.1)?;
        }
        Ok(())
    }

    fn read_chains(
        &mut self,
        socket: &mut NetlinkSocket,
        family: &Nfgenmsg,
    ) -> Result<(), ReplyError> {
        let request = nftables::Request::new().op_getchain_dump(family);
        let mut replies = socket.request(&request)?;
        while let Some(reply) = replies.recv() {
            self.add_chain(&reply?.1)?;
        }
        Ok(())
    }

    fn read_sets(
        &mut self,
        socket: &mut NetlinkSocket,
        family: &Nfgenmsg,
    ) -> Result<(), ReplyError> {
        let request = nftables::Request::new().op_getset_dump(family);
        let mut replies = socket.request(&request)?;
        while let Some(reply) = replies.recv() {
            self.add_set(&reply?.1)?;
        }
        Ok(())
    }

    fn read_rules(
        &mut self,
        socket: &mut NetlinkSocket,
        family: &Nfgenmsg,
    ) -> Result<(), ReplyError> {
        let request = nftables::Request::new().op_getrule_dump(family);
        let mut replies = socket.request(&request)?;
        while let Some(reply) = replies.recv() {
            self.add_rule(&reply?.1)?;
        }
        Ok(())
    }

    pub(crate) fn add_table(
        &mut self,
        table: &nftables::IterableTableAttrs<'_>,
    ) -> Result<(), ErrorContext> {
        let entry = self.tables.entry(text(table.get_name()?)).or_default();
        entry.dormant = table.get_flags().unwrap_or_default() & DORMANT != 0;
        Ok(())
    }

    pub(crate) fn add_chain(
        &mut self,
        chain: &nftables::IterableChainAttrs<'_>,
    ) -> Result<(), ErrorContext> {
        let base = match chain.get_hook() {
            Ok(hook) => Some(KernelBaseChain {
                kind: text(chain.get_type()?),
                hook: hook.get_num()?,
                priority: hook.get_priority()?,
                policy: chain.get_policy().unwrap_or(ACCEPT),
            }),
            Err(_) => None,
        };
        let table = self.tables.entry(text(chain.get_table()?)).or_default();
        table.chains.insert(
            text(chain.get_name()?),
            KernelChain {
                base,
                rules: Vec::new(),
            },
        );
        Ok(())
    }

    pub(crate) fn add_set(
        &mut self,
        set: &nftables::IterableSetAttrs<'_>,
    ) -> Result<(), ErrorContext> {
        let table = self.tables.entry(text(set.get_table()?)).or_default();
        let entry = KernelSet {
            key_length: set.get_key_len().unwrap_or_default(),
            flags: set.get_flags().unwrap_or_default(),
        };
        table.sets.insert(text(set.get_name()?), entry);
        Ok(())
    }

    pub(crate) fn add_rule(
        &mut self,
        rule: &nftables::IterableRuleAttrs<'_>,
    ) -> Result<(), ErrorContext> {
        let table = self.tables.entry(text(rule.get_table()?)).or_default();
        let chain = table.chains.entry(text(rule.get_chain()?)).or_default();
        let expressions = rule
            .get_expressions()
            .map(|list| list.get_buf().to_vec())
            .unwrap_or_default();
        chain.rules.push(expressions);
        Ok(())
    }
}

pub(crate) fn read_set(table: &str, set: Set) -> Result<SetMembers, NftError> {
    fn read(table: &str, set: Set) -> Result<SetMembers, ReplyError> {
        let mut request = nftables::Request::new().op_getsetelem_dump(&inet());
        request
            .encode()
            .push_table_bytes(table.as_bytes())
            .push_set_bytes(set.name.as_bytes());
        let mut socket = NetlinkSocket::new();
        let mut replies = socket.request(&request)?;
        let mut members = SetMembers::new();
        while let Some(reply) = replies.recv() {
            collect_elements(&reply?.1, &mut members);
        }
        Ok(members)
    }
    read(table, set).map_err(|error| NftError::Rejected {
        operation: format!("reading set {} of table {table}", set.name),
        cause: error.to_string(),
    })
}

/// Adds a reply's elements to `members`. Ignores elements that are not IP addresses.
pub(crate) fn collect_elements(
    list: &nftables::IterableSetelemListAttrs<'_>,
    members: &mut SetMembers,
) {
    let Ok(elements) = list.get_elements() else {
        return;
    };
    for element in elements.get_elem() {
        let Ok(key) = element.get_key().and_then(|key| key.get_value()) else {
            continue;
        };
        let Some(address) = address(key) else {
            continue;
        };
        let owner = element
            .get_userdata()
            .map(decode_comment)
            .unwrap_or_default();
        members.insert(address, owner);
    }
}

pub(crate) fn address(key: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(key) {
        return Some(v4.into());
    }
    <[u8; 16]>::try_from(key).ok().map(IpAddr::from)
}

pub(crate) fn text(name: &std::ffi::CStr) -> String {
    name.to_string_lossy().into_owned()
}

pub(crate) fn read_error(object: &'static str) -> impl Fn(ReplyError) -> NftError {
    move |error| NftError::Read {
        object,
        cause: error.to_string(),
    }
}
