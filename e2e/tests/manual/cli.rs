// SPDX-License-Identifier: Apache-2.0
//! Generates `docs/reference/cli.md` from the `--help` pages.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::manual::{page, program};

/// The commands whose help is included, with that of their subcommands.
const COMMANDS: [&str; 8] = [
    "ambient",
    "e2e",
    "redirect",
    "redirect preflight",
    "redirect cleanup",
    "redirect uninstall",
    "redirect machine",
    "ipam cleanup",
];

#[test]
fn the_cli_reference_is_current() -> Result<()> {
    let sections: Result<String> = COMMANDS.into_iter().map(sections).collect();
    page::check_generated("reference/cli.md", &(sections? + "\n"))
}

/// A section for `command`, and one for each visible subcommand at any depth.
fn sections(command: &str) -> Result<String> {
    let words: Vec<&str> = command.split(' ').collect();
    // The help shows the values of environment variables, and wraps at `COLUMNS`.
    let output = Command::new(program(words[0]))
        .env_clear()
        .args(&words[1..])
        .arg("--help")
        .output()?;
    ensure!(output.status.success(), "{command} --help: {output:?}");
    // A default may be a path in this checkout.
    let help = String::from_utf8(output.stdout)?.replace(env!("CARGO_MANIFEST_DIR"), "e2e");
    let lines = || help.trim_end().lines().map(str::trim_end);

    let heading = "#".repeat(words.len() + 1);
    let text: String = lines().flat_map(|line| [line, "\n"]).collect();
    let mut markdown = format!("\n{heading} {command}\n\n```text\n{text}```\n");
    let list = lines().skip_while(|line| *line != "Commands:").skip(1);
    for line in list.map_while(|line| line.strip_prefix("  ")) {
        match line.split(' ').next() {
            // A wrapped description starts with a space.
            None | Some("" | "help") => {}
            Some(name) => markdown += &sections(&format!("{command} {name}"))?,
        }
    }
    Ok(markdown)
}
