// SPDX-License-Identifier: Apache-2.0
//! Generates `docs/reference/settings.md` from the daemons' tables, as `--help` prints them.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::manual::{page, program};

const DAEMONS: [&str; 6] = [
    "ztunnel",
    "waypoint",
    "istiod-lite",
    "redirect",
    "ipam agent",
    "ipam operator",
];

/// One line of a help page.
struct Setting<'a> {
    variable: &'a str,
    /// Empty if there is none, like `default`.
    flag: &'a str,
    default: &'a str,
    description: &'a str,
}

#[test]
fn the_settings_reference_is_current() -> Result<()> {
    let sections: Result<String> = DAEMONS.into_iter().map(section).collect();
    page::check_generated("reference/settings.md", &(sections? + "\n"))
}

fn section(daemon: &str) -> Result<String> {
    let words: Vec<&str> = daemon.split(' ').collect();
    let output = Command::new(program(words[0]))
        .args(&words[1..])
        .arg("--help")
        .output()?;
    ensure!(output.status.success(), "{daemon} --help: {output:?}");
    let help = String::from_utf8(output.stdout)?;
    let settings: Vec<_> = help.lines().filter_map(parse).collect();
    ensure!(!settings.is_empty(), "{daemon} --help lists no settings");

    let has_flags = settings.iter().any(|setting| !setting.flag.is_empty());
    let row = |variable: &str, flag: &str, default: &str, description: &str| {
        let flag = if has_flags {
            format!(" {flag} |")
        } else {
            String::new()
        };
        format!("| {variable} |{flag} {default} | {description} |\n")
    };
    let mut markdown = format!("\n## {daemon}\n\n");
    markdown += &row("variable", "flag", "default", "description");
    markdown += &row("---", "---", "---", "---");
    for setting in settings {
        let [variable, flag, default] = [setting.variable, setting.flag, setting.default].map(code);
        markdown += &row(
            &variable,
            &flag,
            &default,
            &setting.description.replace('|', "\\|"),
        );
    }
    Ok(markdown)
}

/// Parses `  NAME  Text [VALUE]` or `  --flag <VALUE>  Text [env: NAME] [default: VALUE]`. The default is optional.
fn parse(line: &str) -> Option<Setting<'_>> {
    let (name, text) = line.strip_prefix("  ")?.split_once(' ')?;
    let (text, default, variable, flag) = if name.starts_with('-') {
        let (text, default) = split_note(text.strip_prefix("<VALUE>")?, " [default: ");
        let (text, variable) = split_note(text, " [env: ");
        (text, default, variable, name)
    } else {
        let (text, default) = split_note(text, " [");
        (text, default, name, "")
    };
    Some(Setting {
        variable,
        flag,
        default,
        description: text.trim(),
    })
}

/// Splits off the content of the final brackets, if they begin with `opening`.
fn split_note<'a>(text: &'a str, opening: &str) -> (&'a str, &'a str) {
    let note = text
        .strip_suffix(']')
        .and_then(|text| text.rsplit_once(opening));
    note.unwrap_or((text, ""))
}

fn code(text: &str) -> String {
    match text {
        "" => String::new(),
        _ => format!("`{text}`"),
    }
}
