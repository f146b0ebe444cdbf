// SPDX-License-Identifier: Apache-2.0
//! Reads and edits a table of legacy iptables. No I/O.
//!
//! A table is a sequence of entries. An entry with the target `ERROR` starts a user-defined chain, which ends with an
//! implicit `RETURN`; a last `ERROR` ends the table. A jump is a standard target whose verdict is an offset in the table.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use capture::xtables::{Table, Version};

use crate::exception::{Direction, Exception, comment_for, contains, is_current};
use crate::expression::octets;
use crate::firewall::{self, Effect};

/// Offsets in `struct xt_entry_target`.
const TARGET_NAME: Range<usize> = 2..31;
const TARGET_DATA: usize = 32;
// Verdicts of a standard target.
const DROP: i32 = -libc::NF_DROP - 1;
const ACCEPT: i32 = -libc::NF_ACCEPT - 1;
const FORWARD: usize = libc::NF_INET_FORWARD as usize;

/// Positions in `struct ipt_entry` or `struct ip6t_entry`.
struct Layout {
    /// The input and output interface, followed by their masks.
    interfaces: usize,
    /// The flags that invert conditions.
    inverted: usize,
    /// `target_offset` and `next_offset`.
    offsets: usize,
    /// The extensions' matches follow.
    size: usize,
}

impl Layout {
    fn of(version: Version) -> Self {
        match version {
            Version::V4 => Self {
                interfaces: 16,
                inverted: 83,
                offsets: 88,
                size: 112,
            },
            Version::V6 => Self {
                interfaces: 64,
                inverted: 132,
                offsets: 140,
                size: 168,
            },
        }
    }
}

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
    target_data: &'a [u8],
}

/// Returns the `chains` that are non-empty and are the target of a jump, or `None` if `chains[0]` does not exist.
pub fn active_chains(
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
pub fn outline(name: &str, table: &Table, version: Version) -> io::Result<firewall::Table> {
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
            chain.is_nat = name == "nat";
            chain.drops = entry.verdict == Some(DROP);
        } else {
            chain.rules.push(outline_rule(&entries, entry, version));
        }
    }
    Ok(outline)
}

fn outline_rule(entries: &[Entry<'_>], entry: &Entry<'_>, version: Version) -> firewall::Rule {
    let layout = Layout::of(version);
    // The kernel's own fields and the counters lie between these two.
    let header = entry
        .conditions
        .get(..layout.offsets - 4)
        .unwrap_or_default();
    let extensions = entry.conditions.get(layout.size..).unwrap_or_default();
    let has_interface = header.get(layout.interfaces).is_some_and(|byte| *byte != 0);
    let has_match = |name: &&str| {
        let mut starts = (2..extensions.len()).step_by(8);
        starts.any(|start| text(&extensions[start..]) == *name)
    };

    let mut rule = firewall::Rule {
        effect: match jump_target(entries, entry) {
            Some(chain) => Effect::Jump(chain.to_owned()),
            None if entry.verdict == Some(DROP) => Effect::Refuse,
            None => Effect::Other,
        },
        encoded: [
            header,
            extensions,
            entry.target.as_bytes(),
            entry.target_data,
        ]
        .concat(),
        matches_loopback: header
            .get(layout.interfaces..)
            .is_some_and(|name| text(name) == "lo"),
        // The source's mask follows the two addresses.
        matches_source: header
            .get(layout.interfaces / 2)
            .is_some_and(|byte| *byte != 0),
        destination: destination_prefix(header, &layout).unwrap_or_default(),
        matches_arrival: has_interface || firewall::ARRIVAL_MATCHES.iter().any(has_match),
        matches_owner: firewall::OWNER_MATCHES.iter().any(has_match),
        ..firewall::Rule::default()
    };
    rule.add_target(entry.target);
    rule
}

/// The whole bytes of the destination that a rule requires. The header starts with two addresses and their masks.
fn destination_prefix(header: &[u8], layout: &Layout) -> Option<Vec<u8>> {
    const INVERTED_DESTINATION: u8 = 0x10;
    let mut fields = header.chunks(layout.interfaces / 4);
    let (address, mask) = (fields.nth(1)?, fields.nth(1)?);
    let length = mask.iter().take_while(|byte| **byte == 0xff).count();
    (header.get(layout.inverted)? & INVERTED_DESTINATION == 0).then(|| address[..length].to_vec())
}

/// The table without these chains and the jumps to them.
pub fn remove_chains(table: &Table, version: Version, chains: &[&str]) -> io::Result<Table> {
    let entries = parse_entries(table, version)?;
    let listed = |chain: Option<&str>| chain.is_some_and(|name| chains.contains(&name));
    Ok(without(table, &entries, |entry| {
        listed(entry.chain) || listed(jump_target(&entries, entry))
    }))
}

/// The filter table with these exceptions before the policy of FORWARD, if that drops, in place of the rules that have
/// the comment. `None` if nothing changes.
pub(crate) fn with_exceptions(
    table: &Table,
    version: Version,
    comment: &str,
    exceptions: &[Exception],
) -> io::Result<Option<Table>> {
    let entries = parse_entries(table, version)?;
    let is_own = |entry: &Entry<'_>| contains(entry.conditions, comment);
    let drops = entries.iter().any(|entry| {
        entry.bytes.start == table.underflow[FORWARD] as usize && entry.verdict == Some(DROP)
    });
    let exceptions = if drops { exceptions } else { &[] };
    let chain = table.hook_entry[FORWARD] as usize..table.underflow[FORWARD] as usize;
    let rules = entries
        .iter()
        .filter(|entry| chain.contains(&entry.bytes.start));
    if is_current(rules.map(|entry| entry.conditions), comment, exceptions) {
        return Ok(None);
    }

    let comment = comment_for(comment, exceptions);
    let mut table = without(table, &entries, is_own);
    let rules = Vec::from_iter(
        exceptions
            .iter()
            .flat_map(|exception| accept_entry(version, exception, &comment_match(&comment))),
    );
    let policy = table.underflow[FORWARD];
    // What led to the policy now leads to the new rules.
    let moved = |offset: u32| {
        if offset > policy {
            offset.saturating_add(rules.len() as u32)
        } else {
            offset
        }
    };
    let jumps = Vec::from_iter(
        parse_entries(&table, version)?
            .iter()
            .filter_map(|entry| entry.jump),
    );
    for (verdict, to) in jumps {
        table.entries[verdict..verdict + 4].copy_from_slice(&moved(to as u32).to_ne_bytes());
    }
    table.hook_entry = table.hook_entry.map(moved);
    table.underflow = table.underflow.map(moved);
    table.underflow[FORWARD] += rules.len() as u32;
    table.count += exceptions.len() as u32;
    table
        .entries
        .splice(policy as usize..policy as usize, rules);
    Ok(Some(table))
}

fn accept_entry(version: Version, exception: &Exception, matches: &[u8]) -> Vec<u8> {
    let layout = Layout::of(version);
    let mut entry = vec![0; layout.size];
    // Each kind has four fields: the two directions, and then their masks.
    let (start, size, direction, value, mask) = match *exception {
        // The kernel compares what the mask covers. iptables prints the name, and so stores the `+` in it.
        Exception::Interface(direction, prefix) => (
            layout.interfaces,
            libc::IFNAMSIZ,
            direction,
            format!("{prefix}+").into_bytes(),
            vec![0xff; prefix.len()],
        ),
        Exception::Range(direction, range) => (
            0,
            layout.interfaces / 4,
            direction,
            octets(range.network()),
            octets(range.netmask()),
        ),
    };
    let field = match direction {
        Direction::From => start,
        Direction::To => start + size,
    };
    entry[field..][..value.len()].copy_from_slice(&value);
    entry[field + 2 * size..][..mask.len()].copy_from_slice(&mask);

    entry.extend(matches);
    let target_offset = entry.len() as u16;
    entry.extend(extension("", &ACCEPT.to_ne_bytes(), 8));
    let offsets = [target_offset, entry.len() as u16].map(u16::to_ne_bytes);
    entry[layout.offsets..][..4].copy_from_slice(offsets.as_flattened());
    entry
}

fn comment_match(comment: &str) -> Vec<u8> {
    const XT_MAX_COMMENT_LEN: usize = 256;
    extension("comment", comment.as_bytes(), XT_MAX_COMMENT_LEN)
}

/// A match or a target, whose data is padded to `size`.
fn extension(name: &str, data: &[u8], size: usize) -> Vec<u8> {
    let mut bytes = ((TARGET_DATA + size) as u16).to_ne_bytes().to_vec();
    bytes.extend(name.as_bytes());
    bytes.resize(TARGET_DATA, 0);
    bytes.extend(data);
    bytes.resize(TARGET_DATA + size, 0);
    bytes
}

fn without(table: &Table, entries: &[Entry<'_>], is_removed: impl Fn(&Entry<'_>) -> bool) -> Table {
    let (removed, kept): (Vec<_>, Vec<_>) = entries.iter().partition(|entry| is_removed(entry));
    let new_offset = |offset: usize| {
        let before = removed.iter().filter(|entry| entry.bytes.start < offset);
        (offset - before.map(|entry| entry.bytes.len()).sum::<usize>()) as u32
    };
    let mut bytes = table.entries.clone();
    for (verdict, to) in kept.iter().filter_map(|entry| entry.jump) {
        bytes[verdict..verdict + 4].copy_from_slice(&new_offset(to).to_ne_bytes());
    }
    let rules = kept.iter().flat_map(|entry| &bytes[entry.bytes.clone()]);
    Table {
        valid_hooks: table.valid_hooks,
        hook_entry: table.hook_entry.map(|offset| new_offset(offset as usize)),
        underflow: table.underflow.map(|offset| new_offset(offset as usize)),
        count: kept.len() as u32,
        entries: rules.copied().collect(),
    }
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
    let offsets = start + Layout::of(version).offsets;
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
        target_data: data,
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
