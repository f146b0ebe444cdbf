// SPDX-License-Identifier: Apache-2.0
//! Golden files: reads, compares and records them. Each line is `SUBJECT: NAME NAME ...`; `#` starts a comment line.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::handle::eventually;
use serde_json::Value;

use crate::compatibility::manual;

/// Only guards against a hang.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// JSON keys whose values are enumerations.
const ENUMERATED_KEYS: [&str; 12] = [
    "action",
    "change",
    "direction",
    "flag",
    "kind",
    "level",
    "protocol",
    "scope",
    "state",
    "status",
    "to",
    "transport",
];

/// Names, grouped by what they belong to.
#[derive(Debug, Default)]
pub(crate) struct Names(BTreeMap<String, BTreeSet<String>>);

impl Names {
    pub(crate) fn read(file: &str) -> Self {
        let mut names = Self::default();
        let text = std::fs::read_to_string(path(file)).unwrap();
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            let (subject, list) = line.split_once(": ").expect("SUBJECT: NAME ...");
            list.split(' ').for_each(|name| names.add(subject, name));
        }
        names
    }

    pub(crate) fn add(&mut self, subject: &str, name: &str) {
        let names = self.0.entry(subject.to_owned()).or_default();
        names.insert(escape(name));
    }

    /// Adds the keys of every object in a document, and the types of their values, under `ORIGIN .path.to[].object`.
    pub(crate) fn add_json(&mut self, origin: &str, document: &Value) {
        self.add_keys(origin, "", document);
    }

    fn add_keys(&mut self, origin: &str, path: &str, value: &Value) {
        match value {
            Value::Array(items) => {
                for item in items {
                    self.add_keys(origin, &format!("{path}[]"), item);
                }
            }
            Value::Object(fields) => {
                let subject = format!("{origin} {path}");
                for (key, value) in fields {
                    // Other keys are data: names of objects, UIDs, ports.
                    let key = if is_identifier(key) { key } else { "*" };
                    if !is_pinnable(key) {
                        continue;
                    }

                    self.add(subject.trim_end(), key);
                    if let Some(kind) = json_type(value) {
                        self.add(subject.trim_end(), &format!("{key}:{kind}"));
                    }

                    let variant = value
                        .as_str()
                        .filter(|text| is_variant(text) && is_pinnable(text));
                    if let Some(variant) = variant.filter(|_| ENUMERATED_KEYS.contains(&key)) {
                        self.add(subject.trim_end(), &format!("{key}={variant}"));
                    }
                    self.add_keys(origin, &format!("{path}.{key}"), value);
                }
            }
            _ => {}
        }
    }

    pub(crate) fn lines(&self) -> impl Iterator<Item = (&String, &BTreeSet<String>)> {
        self.0.iter()
    }

    pub(crate) fn extend<'a>(&mut self, subject: &str, names: impl Iterator<Item = &'a String>) {
        names.for_each(|name| self.add(subject, name));
    }

    /// The names that `other` lacks.
    fn without(&self, other: &Self) -> Self {
        let mut rest = Self::default();
        let none = BTreeSet::new();
        for (subject, names) in self.lines() {
            let known = other.0.get(subject).unwrap_or(&none);
            rest.extend(subject, names.difference(known));
        }
        rest
    }

    fn require_all(&self, file: &str) -> Result<()> {
        let missing = Self::read(file).without(self);
        ensure!(
            missing.0.is_empty(),
            "released names in {file}.txt no longer exist:\n{missing}"
        );
        Ok(())
    }

    /// Adds these names to the file, which keeps its names and comments.
    fn record(&self, file: &str) {
        let mut all = Self::read(file);
        for (subject, names) in self.lines() {
            all.extend(subject, names.iter());
        }

        let old = std::fs::read_to_string(path(file)).unwrap();
        let lines = old.split_inclusive('\n');
        let comments: String = lines.filter(|line| line.starts_with('#')).collect();
        std::fs::write(path(file), format!("{comments}{all}")).unwrap();
    }
}

impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (subject, names) in &self.0 {
            write!(f, "{subject}:")?;
            names.iter().try_for_each(|name| write!(f, " {name}"))?;
            writeln!(f)?;
        }
        Ok(())
    }
}

/// Requires that `current` has every name in the file.
pub(crate) fn check(file: &str, current: &Names) {
    if released_checkout().is_some() {
        current.record(file);
    }
    current.require_all(file).unwrap();
}

/// Calls `observe` until it has seen every name in the file. A log line or a counter may lag behind its request.
pub(crate) fn check_eventually(file: &str, observe: impl Fn(&mut Names) -> Result<()>) {
    let mut current = Names::default();
    eventually("the released names appear", TIMEOUT, || {
        observe(&mut current)?;
        if released_checkout().is_some() {
            observe(&mut current)?;
            current.record(file);
        }
        current.require_all(file)
    })
    .unwrap();
}

/// The source tree to inspect: this one, or the released one while recording.
pub(crate) fn checkout() -> PathBuf {
    released_checkout().unwrap_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
}

fn released_checkout() -> Option<PathBuf> {
    let variable = std::env::vars_os().find(|(name, _)| name == "BLESS");
    variable.map(|(_, directory)| directory.into())
}

/// While a release is recorded, whether its manual shows a JSON key or an enumerated value. Otherwise any name counts.
pub(crate) fn is_pinnable(name: &str) -> bool {
    static SHOWN: LazyLock<Option<BTreeSet<String>>> =
        LazyLock::new(|| released_checkout().as_deref().map(manual::code_words));

    SHOWN
        .as_ref()
        .is_none_or(|shown| manual::words(name).all(|word| shown.contains(word)))
}

fn path(file: &str) -> String {
    let package = env!("CARGO_MANIFEST_DIR");
    format!("{package}/tests/compatibility/golden/{file}.txt")
}

/// `None` for null, and for objects and arrays, whose type shows in the subjects of their members.
fn json_type(value: &Value) -> Option<&'static str> {
    match value {
        Value::Bool(_) => Some("bool"),
        Value::Number(_) => Some("number"),
        Value::String(_) => Some("string"),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Escapes a name for a golden file.
fn escape(name: &str) -> String {
    name.replace(' ', "%20")
}

pub(crate) fn is_identifier(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn is_variant(text: &str) -> bool {
    is_identifier(&text.replace('-', "_"))
}
