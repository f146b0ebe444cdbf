// SPDX-License-Identifier: Apache-2.0
//! Commands, flags, environment variables and exit codes. Only the structure of a help page is read, not its prose.

use crate::compatibility::golden::{self, Names};
use crate::compatibility::programs;

#[test]
fn commands_and_flags_keep_their_names_values_and_defaults() {
    let mut names = Names::default();
    for command in [
        "ambient",
        "e2e",
        "ipam",
        "istiod-lite",
        "redirect",
        "redirect cleanup",
        "redirect machine",
        "redirect preflight",
    ] {
        add_command(&mut names, command);
    }
    golden::check("flags", &names);
}

/// Adds what `COMMAND -h` lists, and the same of its subcommands.
fn add_command(names: &mut Names, command: &str) {
    let help = programs::stdout(&format!("{command} -h"));
    let mut position = 0;
    for (section, entry) in entries(&help) {
        let first = entry.split(' ').next().unwrap();
        if section == "Commands:" {
            names.add(command, first);
            if first != "help" {
                add_command(names, &format!("{command} {first}"));
            }
        } else if section == "Arguments:" {
            position += 1;
            let argument = format!("#{position}");
            names.add(command, &argument);
            add_properties(names, &format!("{command} {argument}"), &entry);
        } else if first.starts_with('-') {
            add_flag(names, command, &entry);
        }
    }
}

/// The entries of a clap help page, each on one line, with the heading of its section.
fn entries(help: &str) -> Vec<(&str, String)> {
    /// Deeper lines continue an entry.
    const MAX_ENTRY_INDENT: usize = 6;
    let mut entries: Vec<(&str, String)> = Vec::new();
    let mut section = "";
    for line in help.lines().filter(|line| !line.trim().is_empty()) {
        let text = line.trim();
        match line.len() - line.trim_start().len() {
            0 => section = text,
            1..=MAX_ENTRY_INDENT => entries.push((section, text.to_owned())),
            _ => {
                if let Some((_, entry)) = entries.last_mut() {
                    *entry = format!("{entry} {text}");
                }
            }
        }
    }
    entries
}

/// `entry` is like `-o, --output <FORMAT>  Prose [default: table]`.
fn add_flag(names: &mut Names, command: &str, entry: &str) {
    let (short, rest) = match entry.split_once(", --") {
        Some((short, _)) if short.len() == 2 => (Some(short), &entry[4..]),
        _ => (None, entry),
    };
    let (flag, rest) = rest.split_at(rest.find([' ', '[']).unwrap_or(rest.len()));
    if flag == "--help" || (flag == "--lab" && command != "e2e") {
        // Every command has it: its properties are listed once, if at all.
        return names.add(command, flag);
    }
    let subject = format!("{command} {flag}");
    let kind = match rest {
        _ if rest.starts_with(" <") => "takes-value",
        _ if rest.starts_with("[=") => "optional-value",
        _ => "switch",
    };
    for name in short.into_iter().chain([kind]) {
        names.add(&subject, name);
    }
    add_properties(names, &subject, entry);
}

fn add_properties(names: &mut Names, subject: &str, entry: &str) {
    for note in notes(entry) {
        if let Some(values) = note.strip_prefix("possible values: ") {
            for value in values.split(", ") {
                names.add(subject, &format!("value={value}"));
            }
        } else if let Some(default) = note.strip_prefix("default: ") {
            add_default(names, subject, default);
        } else if let Some(variable) = note.strip_prefix("env: ") {
            names.add(subject, &format!("env={}", variable.trim_end_matches('=')));
        } else {
            // istiod-lite writes `[VARIABLE; default]`, where the default may be prose.
            let (variable, default) = note.split_once("; ").unwrap_or((note, ""));
            if is_variable(variable) && subject.starts_with("istiod-lite") {
                names.add(subject, &format!("env={variable}"));
                if !default.is_empty() && !default.contains(' ') {
                    add_default(names, subject, default);
                }
            }
        }
    }
}

/// The texts in outermost square brackets.
fn notes(entry: &str) -> Vec<&str> {
    let (mut notes, mut open) = (Vec::new(), Vec::new());
    for (at, bracket) in entry.match_indices(['[', ']']) {
        if bracket == "[" {
            open.push(at);
        } else if let Some(start) = open.pop().filter(|_| open.is_empty()) {
            notes.push(&entry[start + 1..at]);
        }
    }
    notes
}

fn add_default(names: &mut Names, subject: &str, value: &str) {
    // A path into the checkout differs from build to build.
    if !value.contains("/e2e/") {
        names.add(subject, &format!("default={value}"));
    }
}

fn is_variable(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || "_*".contains(c);
    !text.is_empty() && text.chars().all(allowed)
}

#[test]
fn variables_of_the_proxies_keep_their_names_values_and_defaults() {
    let mut names = Names::default();
    for proxy in ["waypoint", "ztunnel"] {
        for line in programs::stdout(&format!("{proxy} help")).lines() {
            let variable = line.split_whitespace().next().unwrap_or_default();
            if !line.starts_with("  ") || !is_variable(variable) {
                continue;
            }
            let subject = format!("{proxy} {variable}");
            names.add(&subject, "listed");
            if let Some(default) = notes(line).pop().filter(|_| line.ends_with(']')) {
                add_default(&mut names, &subject, default);
            }
        }
        let (engines, formats) = (["native", "h2"], ["plain", "json"]);
        add_accepted(&mut names, proxy, "HBONE_ENGINE", &engines);
        add_accepted(&mut names, proxy, "LOG_FORMAT", &formats);
    }
    let modes = ["shared"];
    add_accepted(&mut names, "ztunnel", "PROXY_MODE", &modes);
    golden::check("variables", &names);
}

/// A proxy lists all invalid variables at once. An invalid `SECRET_TTL` keeps it from starting.
/// ztunnel only warns about some values. An unknown congestion control stops it right after those warnings.
fn add_accepted(names: &mut Names, proxy: &str, variable: &str, values: &[&str]) {
    let stop = match proxy {
        "ztunnel" => "TUNNEL_CONGESTION_CONTROL",
        _ => "SECRET_TTL",
    };
    let rejects = |value: &str| {
        let line = format!("{stop}=invalid {variable}={value} {proxy}");
        let output = programs::command(&line).output().unwrap();
        let log = String::from_utf8_lossy(&output.stdout);
        let is_warning = |line: &str| line.contains("warn") && line.contains(variable);
        String::from_utf8_lossy(&output.stderr).contains(variable) || log.lines().any(is_warning)
    };
    assert!(rejects("invalid"), "{proxy} does not read {variable}");
    for value in values.iter().filter(|value| !rejects(value)) {
        names.add(&format!("{proxy} {variable}"), &format!("value={value}"));
    }
}

/// Each subject in the file is a command line to run.
#[test]
fn exit_codes_stay_the_same() {
    let mut names = Names::default();
    let state = tempfile::tempdir().unwrap();
    for (line, _) in Names::read("exit-codes").lines() {
        let mut command = programs::command(line);
        let output = command.env("XDG_RUNTIME_DIR", state.path()).output();
        if let Some(code) = output.unwrap().status.code() {
            names.add(line, &code.to_string());
        }
    }
    golden::check("exit-codes", &names);
}
