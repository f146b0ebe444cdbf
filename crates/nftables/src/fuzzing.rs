// SPDX-License-Identifier: Apache-2.0
//! Fuzz entry point for the parsers of nftables dumps.

use netlink_bindings::nftables::{
    OpGetchainDump, OpGetruleDump, OpGetsetDump, OpGetsetelemDump, OpGettableDump,
};
use netlink_bindings::traits::NetlinkRequest;

use super::ruleset::{Ruleset, collect_elements};
use super::{SetMembers, compare};
use crate::model::Table;

/// One reply to a dump.
pub enum Reply<'a> {
    Table(&'a [u8]),
    Chain(&'a [u8]),
    Set(&'a [u8]),
    Rule(&'a [u8]),
    Elements(&'a [u8]),
}

/// Parses replies and compares the resulting ruleset with a plan.
pub fn replies<'a>(replies: impl IntoIterator<Item = Reply<'a>>, plan: &[Table], owned: &[&str]) {
    let mut ruleset = Ruleset::default();
    let mut members = SetMembers::new();
    for reply in replies {
        // Outside of fuzzing, a malformed reply fails the whole read.
        let _ = match reply {
            Reply::Table(bytes) => ruleset.add_table(&OpGettableDump::decode_reply(bytes).1),
            Reply::Chain(bytes) => ruleset.add_chain(&OpGetchainDump::decode_reply(bytes).1),
            Reply::Set(bytes) => ruleset.add_set(&OpGetsetDump::decode_reply(bytes).1),
            Reply::Rule(bytes) => ruleset.add_rule(&OpGetruleDump::decode_reply(bytes).1),
            Reply::Elements(bytes) => {
                collect_elements(&OpGetsetelemDump::decode_reply(bytes).1, &mut members);
                Ok(())
            }
        };
    }
    for drift in compare(plan, owned, &ruleset) {
        assert!(!drift.to_string().is_empty());
    }
}
