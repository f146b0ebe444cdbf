// SPDX-License-Identifier: Apache-2.0
//! Reads the code blocks of a page, and updates its generated part. Pages are named by their path below `docs/`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

const BEGIN: &str = "<!-- begin generated -->\n";
const END: &str = "<!-- end generated -->\n";

/// A fenced code block.
pub(crate) struct Block {
    /// `FILE:LINE` of the opening fence.
    pub(crate) location: String,
    pub(crate) language: String,
    /// The list after `varies=` in the opening fence.
    pub(crate) varies: String,
    pub(crate) text: String,
}

pub(crate) fn path(page: &str) -> PathBuf {
    Path::new(crate::manual::REPOSITORY).join("docs").join(page)
}

fn read(page: &str) -> Result<String> {
    fs::read_to_string(path(page)).with_context(|| format!("cannot read docs/{page}"))
}

pub(crate) fn blocks(page: &str) -> Result<Vec<Block>> {
    let markdown = read(page)?;
    let mut lines = markdown.lines().zip(1..);
    let mut blocks = Vec::new();
    while let Some((line, number)) = lines.next() {
        if let Some(info) = line.trim_start().strip_prefix("```") {
            let (language, varies) = info.split_once(" varies=").unwrap_or((info, ""));
            let body = lines.by_ref().take_while(|(line, _)| line.trim() != "```");
            blocks.push(Block {
                location: format!("docs/{page}:{number}"),
                language: language.to_owned(),
                varies: varies.to_owned(),
                text: body.flat_map(|(line, _)| [line, "\n"]).collect(),
            });
        }
    }
    Ok(blocks)
}

/// Requires `expected` between the page's markers. With `BLESS=1`, writes it there.
pub(crate) fn check_generated(page: &str, expected: &str) -> Result<()> {
    let markdown = read(page)?;
    let (head, rest) = markdown.split_once(BEGIN).context(BEGIN)?;
    let (actual, tail) = rest.split_once(END).context(END)?;
    if actual == expected {
        return Ok(());
    }
    if std::env::vars().any(|(name, _)| name == "BLESS") {
        let updated = [head, BEGIN, expected, END, tail].concat();
        return Ok(fs::write(path(page), updated)?);
    }
    let mut lines = actual.lines().zip(expected.lines());
    let (actual, expected) = lines.find(|(a, b)| a != b).unwrap_or(("(end)", "(end)"));
    bail!(
        "docs/{page} is out of date; rewrite it with `BLESS=1 scripts/test -p e2e --test manual reference`\n\
         page: {actual}\ncode: {expected}"
    )
}
