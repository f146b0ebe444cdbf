// SPDX-License-Identifier: Apache-2.0
//! The words that a release's manual shows as code. They decide which JSON keys and enumerated values are recorded.

use std::collections::BTreeSet;
use std::path::Path;

/// The words in the code spans and code blocks of a checkout's `README.md` and `docs`.
pub(crate) fn code_words(checkout: &Path) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    let mut paths = vec![checkout.join("README.md"), checkout.join("docs")];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = std::fs::read_dir(path).unwrap();
            paths.extend(entries.map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            // Its blocks are help texts, which are prose.
            let has_code_blocks = !path.ends_with("cli.md");
            let mut is_in_block = false;
            for line in std::fs::read_to_string(path).unwrap().lines() {
                if line.trim_start().starts_with("```") {
                    is_in_block = !is_in_block;
                } else if !is_in_block {
                    let spans = line.split('`').skip(1).step_by(2);
                    all.extend(spans.flat_map(words).map(str::to_owned));
                } else if has_code_blocks {
                    all.extend(words(line).map(str::to_owned));
                }
            }
        }
    }
    all
}

pub(crate) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .filter(|word| !word.is_empty())
}
