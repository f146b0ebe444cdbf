// SPDX-License-Identifier: Apache-2.0
//! One file of manifests: its contents and what it said before in, what it says now out.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::path::Path;
use std::sync::Arc;

use xxhash_rust::xxh64::xxh64;

use super::Contents;
use crate::encoding;
use crate::object::{Kind, ObjectKey};
use crate::packed::Packed;
use crate::parse::{self, Exposure, Finding, Format, Item};
use crate::problem::{Problem, Severity};
use crate::tree::MAX_COPIED_BYTES;

/// Problems beyond these are counted, not listed.
pub(super) const MAX_PROBLEMS_PER_FILE: usize = 100;

/// Most files hold one object, and there are many of them: what a file says is kept in sorted slices of exact size.
#[derive(Debug, Default)]
pub(super) struct File {
    objects: Box<[(Arc<ObjectKey>, Definition)]>,
    pub(super) problems: Vec<Problem>,
    /// What each document's text was found to say, so that one changed pod in a file of thousands costs one pod.
    parsed: Box<[(u64, Parsed)]>,
    /// Whether a part of unknown scope is broken, and the file has no valid earlier form to stand in for it.
    pub(super) incomplete: bool,
    /// Whether anything was refused.
    pub(super) broken: bool,
}

/// One document.
#[derive(Clone, Debug)]
struct Parsed {
    pieces: Arc<[Piece]>,
    /// What its anchors and aliases took from the file's budget.
    copied_bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Definition {
    pub(super) line: Option<u32>,
    pub(super) object: Packed,
    /// Whether the object stands in for a security resource that has no valid form.
    is_placeholder: bool,
}

/// What is kept of an [`Item`].
#[derive(Debug)]
enum Piece {
    Object {
        line: Option<u32>,
        key: Arc<ObjectKey>,
        object: Packed,
    },
    Finding(Box<Finding>),
}

impl From<Item> for Piece {
    fn from(item: Item) -> Self {
        match item {
            Item::Object { line, object } => Self::Object {
                line,
                key: Arc::new(object.key()),
                object: Packed::new(&object),
            },
            Item::Finding(finding) => Self::Finding(Box::new(finding)),
        }
    }
}

impl File {
    /// A file that defined these objects before a restart.
    pub(super) fn restored(objects: Vec<Packed>) -> Self {
        let definitions = objects.into_iter().map(|object| {
            let key = Arc::new(object.unpack().key());
            let definition = Definition {
                line: None,
                object,
                is_placeholder: false,
            };
            (key, definition)
        });
        let mut objects: Box<[_]> = definitions.collect();
        objects.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        Self {
            objects,
            ..Self::default()
        }
    }

    /// The objects to restore if the file is broken after a restart.
    pub(super) fn last_valid(&self) -> impl Iterator<Item = (Kind, &Packed)> {
        let valid = self.definitions().filter(|(_, one)| !one.is_placeholder);
        let valid = valid.filter(|_| !self.incomplete);
        valid.map(|(key, definition)| (key.kind, &definition.object))
    }

    pub(super) fn read(path: &Path, contents: Contents, old: &Self) -> Self {
        let mut reading = Reading {
            old,
            objects: HashMap::new(),
            parsed: HashMap::new(),
            alias_budget: MAX_COPIED_BYTES,
            placeholders: Vec::new(),
            unknown_scope: false,
            report: Report {
                path,
                problems: Vec::new(),
                left_out: 0,
            },
        };
        let kept = match contents.and_then(encoding::text) {
            Ok(text) => reading.take(&text, encoding::format(path, &text)),
            Err(reason) => {
                reading
                    .report
                    .add(Severity::Error, None, None, None, reason);
                reading.parsed.extend(old.parsed.iter().cloned());
                reading.unknown_scope = true;
                Kept::All
            }
        };
        if matches!(kept, Kept::All) {
            reading.report.add_effect(match old.last_valid().next() {
                Some(_) => "the file's earlier objects stay in force",
                None => "the file has no earlier valid form",
            });
        }
        let broken = !matches!(&kept, Kept::These(keys) if keys.is_empty());
        let kept: Vec<(&Arc<ObjectKey>, &Definition)> = match &kept {
            Kept::All => old.definitions().collect(),
            Kept::These(keys) => {
                let known = keys.iter().filter_map(|key| old.entry(key));
                known.collect()
            }
        };
        for (key, definition) in kept {
            reading
                .objects
                .entry(Arc::clone(key))
                .or_insert_with(|| definition.clone());
        }
        for (key, placeholder) in std::mem::take(&mut reading.placeholders) {
            let present = reading.objects.get(&key);
            if present.is_none_or(|present| present.is_placeholder) {
                reading.objects.insert(Arc::new(key), placeholder);
            }
        }
        Self {
            broken,
            ..reading.finish()
        }
    }

    pub(super) fn definitions(&self) -> impl Iterator<Item = (&Arc<ObjectKey>, &Definition)> {
        self.objects
            .iter()
            .map(|(key, definition)| (key, definition))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &Arc<ObjectKey>> {
        self.objects.iter().map(|(key, _)| key)
    }

    pub(super) fn definition(&self, key: &ObjectKey) -> Option<&Definition> {
        self.entry(key).map(|(_, definition)| definition)
    }

    fn entry(&self, key: &ObjectKey) -> Option<(&Arc<ObjectKey>, &Definition)> {
        let found = self
            .objects
            .binary_search_by(|(known, _)| (**known).cmp(key));
        let (key, definition) = &self.objects[found.ok()?];
        Some((key, definition))
    }

    fn parsed(&self, hash: u64) -> Option<&Parsed> {
        let found = self.parsed.binary_search_by_key(&hash, |(known, _)| *known);
        Some(&self.parsed[found.ok()?].1)
    }
}

/// A file while it is being read.
struct Reading<'a> {
    old: &'a File,
    objects: HashMap<Arc<ObjectKey>, Definition>,
    parsed: HashMap<u64, Parsed>,
    alias_budget: usize,
    placeholders: Vec<(ObjectKey, Definition)>,
    unknown_scope: bool,
    report: Report<'a>,
}

impl Reading<'_> {
    /// Takes what the documents say; gives back what must not be taken back.
    fn take(&mut self, text: &str, format: Format) -> Kept {
        let mut kept = Vec::new();
        let mut unclear = false;
        for document in parse::documents(text, format) {
            for piece in self.parse(document.text, format).iter() {
                match piece {
                    Piece::Object { line, key, object } => {
                        let line = line.map(|line| line + document.lines_before);
                        let object = object.clone();
                        self.define(
                            key,
                            Definition {
                                line,
                                object,
                                is_placeholder: false,
                            },
                        );
                    }
                    Piece::Finding(finding) => {
                        self.report.finding(finding, document.lines_before);
                        if finding.severity == Severity::Error {
                            unclear |= finding.object.is_none();
                            kept.extend(finding.object.clone());
                        }
                        self.note_exposure(finding);
                    }
                }
            }
        }
        if unclear {
            Kept::All
        } else {
            Kept::These(kept)
        }
    }

    fn note_exposure(&mut self, finding: &Finding) {
        self.unknown_scope |= finding.exposure == Exposure::Unknown;
        if let (Some(key), Exposure::Policy(object)) = (&finding.object, &finding.exposure) {
            let placeholder = Definition {
                line: None,
                object: object.clone(),
                is_placeholder: true,
            };
            self.placeholders.push((key.clone(), placeholder));
        }
    }

    /// Parses a document, unless its text was parsed before.
    fn parse(&mut self, text: &str, format: Format) -> Arc<[Piece]> {
        let hash = xxh64(text.as_bytes(), 0);
        let known = self.parsed.get(&hash).or_else(|| self.old.parsed(hash));
        let known = known.filter(|known| known.copied_bytes <= self.alias_budget);
        let parsed = known.cloned().unwrap_or_else(|| {
            let mut left = self.alias_budget;
            let items = parse::parse_within(text, format, &mut left);
            Parsed {
                pieces: items.into_iter().map(Piece::from).collect(),
                copied_bytes: self.alias_budget - left,
            }
        });
        self.alias_budget -= parsed.copied_bytes;
        // Once the budget is spent, the result depends on the file's other documents.
        if self.alias_budget > 0 {
            self.parsed.insert(hash, parsed.clone());
        }
        parsed.pieces
    }

    /// Adds a definition unless the file has one of that object already.
    fn define(&mut self, key: &Arc<ObjectKey>, definition: Definition) {
        match self.objects.entry(Arc::clone(key)) {
            Entry::Vacant(entry) => {
                entry.insert(definition);
            }
            Entry::Occupied(first) => {
                let first = place(self.report.path, first.get().line);
                let reason = format!("is already defined in {first}, which stays in force");
                let object = Some(ObjectKey::clone(key));
                self.report
                    .add(Severity::Error, definition.line, object, None, reason);
            }
        }
    }

    fn finish(self) -> File {
        let mut objects: Box<[_]> = self.objects.into_iter().collect();
        objects.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let mut parsed: Box<[_]> = self.parsed.into_iter().collect();
        parsed.sort_unstable_by_key(|(hash, _)| *hash);
        File {
            objects,
            problems: self.report.finish(),
            parsed,
            incomplete: self.unknown_scope && self.old.last_valid().next().is_none(),
            broken: false,
        }
    }
}

/// Which objects keep their last good definition unless the file gives a new one.
enum Kept {
    /// Those whose definition is broken.
    These(Vec<ObjectKey>),
    /// Nobody knows which objects the broken part speaks of.
    All,
}

/// Collects a file's problems, up to a bound.
struct Report<'p> {
    path: &'p Path,
    problems: Vec<Problem>,
    left_out: usize,
}

impl Report<'_> {
    fn add(
        &mut self,
        severity: Severity,
        line: Option<u32>,
        object: Option<ObjectKey>,
        field: Option<String>,
        reason: String,
    ) {
        if self.problems.len() < MAX_PROBLEMS_PER_FILE {
            let file = self.path.to_owned();
            self.problems.push(Problem {
                severity,
                file,
                line,
                object,
                field,
                reason,
            });
        } else {
            self.left_out += 1;
        }
    }

    /// Adds the effect to each error that names no object.
    fn add_effect(&mut self, effect: &str) {
        for problem in &mut self.problems {
            if problem.severity == Severity::Error && problem.object.is_none() {
                problem.reason = format!("{}; {effect}", problem.reason);
            }
        }
    }

    fn finding(&mut self, finding: &Finding, lines_before: u32) {
        let line = finding.line.map(|line| line + lines_before);
        let Finding {
            object,
            field,
            reason,
            ..
        } = finding.clone();
        self.add(finding.severity, line, object, field, reason);
    }

    fn finish(mut self) -> Vec<Problem> {
        if self.left_out > 0 {
            self.problems.push(Problem {
                severity: Severity::Error,
                file: self.path.to_owned(),
                line: None,
                object: None,
                field: None,
                reason: format!("{} more problems are not listed", self.left_out),
            });
        }
        self.problems
    }
}

pub(super) fn place(path: &Path, line: Option<u32>) -> String {
    match line {
        Some(line) => format!("{}:{line}", path.display()),
        None => path.display().to_string(),
    }
}
