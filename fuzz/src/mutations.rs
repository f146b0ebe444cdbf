// SPDX-License-Identifier: Apache-2.0
//! Property: whatever the control plane translates, both proxies accept.
//!
//! Each case replaces one value in one of the control plane's example manifests by a boundary value. A run takes a seeded
//! sample; `MUTATIONS=all` takes every combination.

use std::path::Path;

use cluster::Event;
use cluster::fuzzing::manifests;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::targets::translate::{accept, new_index};

const VALUES: &str = r#""" 0 -1 65536 4294967296 1e400 0.5 null [] {} [""] "*" "**" "a*b" "*.a" "/" "%" "(" "." "a..b" "-a" "a-"
    db.v1.2 1.2.3 1.2.3.4 "::" "::ffff:1.2.3.4" 1.2.3.4/33 "a\x20b" "a\nb" "\0" "é" ":path" "a/b" "a://" "{*}" "/{**}/a{*}"
    "spiffe://a" 0s -1s 1ns 999999999999h"#;

/// One case in this many is run.
const SAMPLE: u32 = 50;

/// The byte ranges of the scalar values in a YAML document: text after `: `, `- `, `[` or `, ` that is not a key.
fn values(document: &str) -> impl Iterator<Item = std::ops::Range<usize>> {
    let starts = [": ", "- ", "[", ", "].into_iter();
    let starts = starts.flat_map(|mark| document.match_indices(mark));
    starts.filter_map(|(at, mark)| {
        let start = at + mark.len();
        let length = document[start..].find(['\n', ',', '}', ']'])?;
        let value = &document[start..start + length];
        let is_plain = !value.is_empty() && !value.starts_with(['{', '[']);
        (is_plain && !value.contains(": ") && !value.ends_with(':'))
            .then_some(start..start + length)
    })
}

#[test]
fn proxies_accept_every_translated_resource() {
    let all = std::env::vars().any(|(name, value)| name == "MUTATIONS" && value == "all");
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/model/tests/translate");
    let (mut translated, mut rejected) = (0, 0);
    for entry in std::fs::read_dir(examples).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none_or(|extension| extension != "yaml") {
            continue;
        }
        let mut rng = StdRng::seed_from_u64(1);
        let text = std::fs::read_to_string(&path).unwrap();
        let mut index = new_index();
        index.apply(manifests(&text, false).into_iter().map(Event::Applied));
        for document in text.split("\n---\n") {
            let document = format!("{document}\n");
            let original = manifests(&document, false);
            for range in values(&document) {
                for value in VALUES.split_whitespace() {
                    if !all && !rng.random_ratio(1, SAMPLE) {
                        continue;
                    }
                    let mut changed = document.clone();
                    changed.replace_range(range.clone(), value);
                    let objects = manifests(&changed, false);
                    let keys: Vec<_> = objects.iter().map(cluster::Object::key).collect();
                    let mut changes = index
                        .apply(objects.into_iter().map(Event::Applied))
                        .resources;
                    changes.retain(|change| change.content.body().is_some());
                    translated += changes.len();
                    if std::panic::catch_unwind(|| accept(&changes)).is_err() {
                        eprintln!("rejected, from {}:\n{changed}", path.display());
                        rejected += 1;
                    }
                    let added = keys
                        .into_iter()
                        .filter(|key| original.iter().all(|o| o.key() != *key));
                    let undo = added.map(Event::Deleted);
                    index.apply(undo.chain(original.iter().cloned().map(Event::Applied)));
                }
            }
        }
    }
    assert_eq!(rejected, 0);
    assert!(translated > 500, "only {translated} resources were checked");
}
