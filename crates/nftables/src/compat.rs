// SPDX-License-Identifier: Apache-2.0
//! Reads and deletes objects created by `iptables-nft` and `ipset`: user-defined chains in the families `ip` and `ip6`,
//! and IP sets.

use std::collections::BTreeSet;
use std::time::Duration;

use netlink_bindings::nftables::{self, ExprOps, Nfgenmsg};
use netlink_socket2::{NetlinkSocket, ReplyError};
use nix::errno::Errno;

use super::NftError;
use super::ruleset::{read_error, text};
use super::transaction::{Transaction, exchange};
use crate::model::Family;

/// The kernel frees deleted rules, and their references to sets, after a grace period.
const BUSY_ATTEMPTS: u32 = 40;
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(25);

struct Rule {
    chain: String,
    handle: u64,
    jump: Option<String>,
}

/// Returns the `chains` that are non-empty and are the target of a jump, or `None` if `chains[0]` does not exist.
pub fn active_chains(
    family: Family,
    table: &str,
    chains: &[&str],
) -> Result<Option<BTreeSet<String>>, NftError> {
    let existing = read_chains(family, table).map_err(read_error("chains"))?;
    if !existing.contains(chains[0]) {
        return Ok(None);
    }
    let rules = read_rules(family, table).map_err(read_error("rules"))?;
    let targets = rules.iter().filter_map(|rule| rule.jump.clone());
    let active = targets
        .filter(|name| chains.contains(&&**name) && rules.iter().any(|rule| rule.chain == *name));
    Ok(Some(active.collect()))
}

/// Deletes these chains and the jumps to them in one transaction.
pub fn delete(family: Family, table: &str, chains: &[&str]) -> Result<(), NftError> {
    let existing = read_chains(family, table).map_err(read_error("chains"))?;
    let mut transaction = Transaction::default();
    for rule in read_rules(family, table).map_err(read_error("rules"))? {
        if chains.contains(&&*rule.chain) || rule.jump.is_some_and(|to| chains.contains(&&*to)) {
            transaction.delete_rule(&header(family), table, &rule.chain, rule.handle);
        }
    }
    for chain in chains.iter().filter(|chain| existing.contains(**chain)) {
        transaction.delete_chain(&header(family), table, chain);
    }
    transaction.commit()
}

/// Destroys an IP set, if it exists.
pub fn destroy_ipset(name: &str) -> Result<(), NftError> {
    // From linux/netfilter/ipset/ip_set.h.
    const CMD_DESTROY: u16 = 3;
    const ATTR_PROTOCOL: u16 = 1;
    const ATTR_SETNAME: u16 = 2;
    const PROTOCOL: u8 = 6;
    let mut message = vec![0; 4];
    message.extend(((libc::NFNL_SUBSYS_IPSET as u16) << 8 | CMD_DESTROY).to_ne_bytes());
    message.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    // Sequence number, port and an empty `nfgenmsg`.
    message.extend([0; 12]);
    let terminated = [name.as_bytes(), &[0]].concat();
    for (kind, value) in [
        (ATTR_PROTOCOL, &[PROTOCOL][..]),
        (ATTR_SETNAME, &terminated),
    ] {
        message.extend((4 + value.len() as u16).to_ne_bytes());
        message.extend(kind.to_ne_bytes());
        message.extend(value);
        message.resize(message.len().next_multiple_of(4), 0);
    }
    let length = message.len() as u32;
    message[..4].copy_from_slice(&length.to_ne_bytes());
    let rejected = |cause: String| NftError::Rejected {
        operation: format!("destroying ipset {name}"),
        cause,
    };
    for _ in 0..BUSY_ATTEMPTS {
        match exchange(&message, 1) {
            Ok(None | Some((Errno::ENOENT, _))) => return Ok(()),
            // IPSET_ERR_BUSY is not a standard errno.
            #[expect(
                clippy::disallowed_methods,
                reason = "runs on a blocking thread, and the kernel sends no event"
            )]
            Ok(Some((Errno::UnknownErrno, _))) => std::thread::sleep(BUSY_RETRY_DELAY),
            Ok(Some((errno, _))) | Err(errno) => return Err(rejected(errno.to_string())),
        }
    }
    Err(rejected("a rule still uses it".to_owned()))
}

fn read_chains(family: Family, table: &str) -> Result<BTreeSet<String>, ReplyError> {
    let request = nftables::Request::new().op_getchain_dump(&header(family));
    let mut socket = NetlinkSocket::new();
    let mut replies = socket.request(&request)?;
    let mut chains = BTreeSet::new();
    while let Some(reply) = replies.recv() {
        let chain = reply?.1;
        if text(chain.get_table()?) == table {
            chains.insert(text(chain.get_name()?));
        }
    }
    Ok(chains)
}

fn read_rules(family: Family, table: &str) -> Result<Vec<Rule>, ReplyError> {
    let request = nftables::Request::new().op_getrule_dump(&header(family));
    let mut socket = NetlinkSocket::new();
    let mut replies = socket.request(&request)?;
    let mut rules = Vec::new();
    while let Some(reply) = replies.recv() {
        let rule = reply?.1;
        if text(rule.get_table()?) == table {
            rules.push(Rule {
                chain: text(rule.get_chain()?),
                handle: rule.get_handle()?,
                jump: jump_target(&rule),
            });
        }
    }
    Ok(rules)
}

fn jump_target(rule: &nftables::IterableRuleAttrs<'_>) -> Option<String> {
    let expressions = rule.get_expressions().ok()?;
    let last = expressions.get_elem().last()?;
    let ExprOps::Immediate(immediate) = last.get_data().ok()? else {
        return None;
    };
    let verdict = immediate.get_data().ok()?.get_verdict().ok()?;
    verdict.get_chain().ok().map(text)
}

fn header(family: Family) -> Nfgenmsg {
    let family = match family {
        Family::V4 => libc::NFPROTO_IPV4,
        Family::V6 => libc::NFPROTO_IPV6,
    };
    Nfgenmsg {
        nfgen_family: family as u8,
        ..Nfgenmsg::default()
    }
}
