// SPDX-License-Identifier: Apache-2.0
//! Finds and removes user-defined chains in a table of legacy iptables. No I/O.
//!
//! A table is a sequence of entries. An entry with the target `ERROR` starts a user-defined chain, which ends with an
//! implicit `RETURN`; a last `ERROR` ends the table. A jump is a standard target whose verdict is an offset in the table.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use capture::xtables::{Table, Version};

use crate::rules::nftables::firewall::{self, Effect};

/// Offsets in `struct xt_entry_target`.
const TARGET_NAME: Range<usize> = 2..31;
const TARGET_DATA: usize = 32;
/// A verdict of a standard target.
const DROP: i32 = -libc::NF_DROP - 1;

struct Entry<'a> {
    bytes: Range<usize>,
    /// The user-defined chain that it is part of.
    chain: Option<&'a str>,
    /// Where the verdict is stored, and the offset at which packets continue.
    jump: Option<(usize, usize)>,
    /// The verdict of a standard target.
    verdict: Option<i32>,
    /// All that precedes the target.
    conditions: &'a [u8],
    /// Empty for a standard target.
    target: &'a str,
}

/// Returns the `chains` that are non-empty and are the target of a jump, or `None` if `chains[0]` does not exist.
pub(super) fn active_chains(
    table: &Table,
    version: Version,
    chains: &[&str],
) -> io::Result<Option<BTreeSet<String>>> {
    let entries = parse_entries(table, version)?;
    let size = |name| entries.iter().filter(|e| e.chain == Some(name)).count();
    let targets = entries
        .iter()
        .filter_map(|entry| jump_target(&entries, entry));
    let active = targets.filter(|name| chains.contains(name) && size(*name) > 2);
    Ok((size(chains[0]) > 0).then(|| active.map(str::to_owned).collect()))
}

/// The outline of the table `name`.
pub(crate) fn outline(name: &str, table: &Table, version: Version) -> io::Result<firewall::Table> {
    const HOOKS: [&str; 5] = ["PREROUTING", "INPUT", "FORWARD", "OUTPUT", "POSTROUTING"];
    let mut outline = firewall::Table {
        family: format!("legacy iptables {version:?}"),
        name: name.to_owned(),
        ..firewall::Table::default()
    };

    let entries = parse_entries(table, version)?;
    for entry in &entries {
        let start = entry.bytes.start as u32;
        let hook = (0..HOOKS.len()).find(|&hook| {
            table.valid_hooks & 1 << hook != 0
                && (table.hook_entry[hook]..=table.underflow[hook]).contains(&start)
        });
        let chain = hook
            .map(|hook| HOOKS[hook])
            .or(entry.chain)
            .unwrap_or_default();
        let chain = outline.chains.entry(chain.to_owned()).or_default();

        // The last entry of a base chain is its policy.
        if hook.is_some_and(|hook| table.underflow[hook] == start) {
            chain.hook = hook.map(|hook| hook as i32);
            chain.is_filter = name == "filter";
            chain.drops = entry.verdict == Some(DROP);
        } else {
            chain.rules.push(outline_rule(&entries, entry, version));
        }
    }
    Ok(outline)
}

fn outline_rule(entries: &[Entry<'_>], entry: &Entry<'_>, version: Version) -> firewall::Rule {
    // The size of `struct ipt_entry` or `struct ip6t_entry`. The extensions' matches follow.
    let fixed = match version {
        Version::V4 => 112,
        Version::V6 => 168,
    };
    let extensions = entry.conditions.get(fixed..).unwrap_or_default();
    let has_match = |name: &&str| {
        extensions
            .chunks(8)
            .any(|word| word.get(2..).is_some_and(|start| text(start) == *name))
    };

    let mut rule = firewall::Rule {
        effect: match jump_target(entries, entry) {
            Some(chain) => Effect::Jump(chain.to_owned()),
            None if entry.verdict == Some(DROP) => Effect::Refuse,
            None => Effect::Other,
        },
        matches_owner: firewall::OWNER_MATCHES.iter().any(has_match),
        ..firewall::Rule::default()
    };
    rule.add_target(entry.target);
    rule
}

/// The table without these chains and the jumps to them.
pub(super) fn remove_chains(table: &Table, version: Version, chains: &[&str]) -> io::Result<Table> {
    let entries = parse_entries(table, version)?;
    let listed = |chain: Option<&str>| chain.is_some_and(|name| chains.contains(&name));
    let (removed, kept): (Vec<_>, Vec<_>) = entries
        .iter()
        .partition(|entry| listed(entry.chain) || listed(jump_target(&entries, entry)));
    let new_offset = |offset: usize| {
        let before = removed.iter().filter(|entry| entry.bytes.start < offset);
        (offset - before.map(|entry| entry.bytes.len()).sum::<usize>()) as u32
    };
    let mut bytes = table.entries.clone();
    for (verdict, to) in kept.iter().filter_map(|entry| entry.jump) {
        bytes[verdict..verdict + 4].copy_from_slice(&new_offset(to).to_ne_bytes());
    }
    let rules = kept.iter().flat_map(|entry| &bytes[entry.bytes.clone()]);
    Ok(Table {
        valid_hooks: table.valid_hooks,
        hook_entry: table.hook_entry.map(|offset| new_offset(offset as usize)),
        underflow: table.underflow.map(|offset| new_offset(offset as usize)),
        count: kept.len() as u32,
        entries: rules.copied().collect(),
    })
}

/// The other chain that an entry jumps to. A rule without a target continues in its own.
fn jump_target<'a>(entries: &[Entry<'a>], entry: &Entry<'_>) -> Option<&'a str> {
    let (_, to) = entry.jump?;
    let index = entries.binary_search_by_key(&to, |entry| entry.bytes.start);
    let chain = entries[index.ok()?].chain?;
    (entry.chain != Some(chain)).then_some(chain)
}

fn parse_entries(table: &Table, version: Version) -> io::Result<Vec<Entry<'_>>> {
    let (mut entries, mut start, mut chain) = (Vec::new(), 0, None);
    while start < table.entries.len() {
        let entry = parse_entry(&table.entries, start, version, chain)
            .ok_or_else(|| io::Error::other(format!("malformed entry at offset {start}")))?;
        (start, chain) = (entry.bytes.end, entry.chain);
        entries.push(entry);
    }
    Ok(entries)
}

fn parse_entry<'a>(
    table: &'a [u8],
    start: usize,
    version: Version,
    chain: Option<&'a str>,
) -> Option<Entry<'a>> {
    // Position of `target_offset` and `next_offset` in `struct ipt_entry` and `struct ip6t_entry`.
    let offsets = match version {
        Version::V4 => start + 88,
        Version::V6 => start + 140,
    };
    let offset = |at: usize| {
        let bytes = table.get(at..)?.first_chunk()?;
        Some(start + usize::from(u16::from_ne_bytes(*bytes)))
    };
    let (target_start, end) = (offset(offsets)?, offset(offsets + 2)?);
    let target = table.get(target_start..end)?;
    let data = target.get(TARGET_DATA..)?;
    let mut entry = Entry {
        bytes: start..end,
        chain,
        jump: None,
        verdict: None,
        conditions: table.get(start..target_start)?,
        target: text(&target[TARGET_NAME]),
    };
    match entry.target {
        "ERROR" => entry.chain = Some(text(data)),
        "" => {
            let verdict = i32::from_ne_bytes(*data.first_chunk()?);
            let to = usize::try_from(verdict);
            entry.verdict = Some(verdict);
            entry.jump = to.ok().map(|to| (target_start + TARGET_DATA, to));
        }
        _ => {}
    }
    Some(entry)
}

fn text(bytes: &[u8]) -> &str {
    let name = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    str::from_utf8(name).unwrap_or("?")
}
