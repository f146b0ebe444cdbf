// SPDX-License-Identifier: Apache-2.0
//! Parses one manifest file, and falls back to its previous objects where it is invalid.

use std::cell::LazyCell;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;

use xxhash_rust::xxh64::xxh64;

use super::FileContents;
use kinds::diagnostic::{Diagnostic, Severity};
use kinds::parse::{self, Finding, Format, MAX_COPIED_BYTES, ParsedItem, SecurityImpact};
use kinds::{Kind, Object, ObjectKey, PackedObject};

/// Problems beyond these are counted, not listed.
pub(super) const MAX_PROBLEMS_PER_FILE: usize = 100;

/// The kinds that can require TLS, client certificates or external authorization for the routes of other objects.
const PROTECTING_KINDS: [Kind; 6] = [
    Kind::BackendTLSPolicy,
    Kind::DestinationRule,
    Kind::Gateway,
    Kind::HTTPRoute,
    Kind::IstioGateway,
    Kind::ListenerSet,
];

const KEEPS_OBJECTS: &str = "keeping the file's previous objects";
const NO_VALID_VERSION: &str = "the file has no previous valid version";
const REFUSED: &str = "the file keeps its previous objects until it is fixed: \
                       its mistaken document may require TLS or authorization for the others";

/// The parsed state of one file. There are many files and most hold one object, so it uses exactly sized, sorted
/// slices.
#[derive(Clone, Debug, Default)]
pub(super) struct ManifestFile {
    objects: Box<[(Arc<ObjectKey>, Definition)]>,
    pub(super) problems: Vec<Diagnostic>,
    /// Parse cache, keyed by the hash of a document's text, so that changing one pod in a file of thousands parses only
    /// that pod.
    parsed: Box<[(u64, ParsedDocument)]>,
    /// Whether a part of unknown scope is invalid, and the file has no previous valid version to fall back on.
    pub(super) incomplete: bool,
    /// Whether a part of unknown scope is invalid.
    pub(super) unknown_scope: bool,
    /// Whether the whole file keeps its previous objects, because an invalid part may protect the others.
    pub(super) is_refused: bool,
    /// The objects that are not applied as written: the invalid ones, and the valid ones of a refused file.
    waiting: Box<[Arc<ObjectKey>]>,
    /// Hashes of the words that follow `kind` or `name` in documents that cannot be read.
    mentions: BTreeSet<u64>,
    /// If any part was rejected, a hash of the contents. It identifies the file after a move.
    pub(super) invalid_contents: Option<u64>,
}

/// The cached parse result of one document.
#[derive(Clone, Debug)]
struct ParsedDocument {
    items: Arc<[PackedItem]>,
    /// How much of the file's alias budget the document used.
    copied_bytes: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Definition {
    pub(super) line: Option<u32>,
    pub(super) object: PackedObject,
    /// Whether the object is a placeholder for a security resource with no valid version.
    pub(super) is_placeholder: bool,
    /// Whether this is an earlier version, which the file's text does not define.
    is_retained: bool,
}

impl Definition {
    fn valid(line: Option<u32>, object: PackedObject) -> Self {
        Self {
            line,
            object,
            is_placeholder: false,
            is_retained: false,
        }
    }

    /// Whether this is the object as the file's text has it.
    pub(super) fn is_current(&self) -> bool {
        !self.is_placeholder && !self.is_retained
    }

    fn retained(&self) -> Self {
        Self {
            line: None,
            is_retained: true,
            ..self.clone()
        }
    }
}

/// A [`ParsedItem`] in compact form.
#[derive(Debug)]
enum PackedItem {
    Object {
        line: Option<u32>,
        key: Arc<ObjectKey>,
        object: PackedObject,
    },
    Finding(Box<Finding>),
}

impl From<ParsedItem> for PackedItem {
    fn from(item: ParsedItem) -> Self {
        match item {
            ParsedItem::Object { line, object } => Self::Object {
                line,
                key: Arc::new(object.key()),
                object: PackedObject::new(&object),
            },
            ParsedItem::Finding(finding) => Self::Finding(Box::new(finding)),
        }
    }
}

impl ManifestFile {
    /// Rebuilds a file from the objects in its snapshot.
    pub(super) fn restored(objects: Vec<PackedObject>) -> Self {
        let definitions = objects.into_iter().map(|object| {
            let key = Arc::new(object.unpack().key());
            (key, Definition::valid(None, object))
        });
        let mut objects: Box<[_]> = definitions.collect();
        objects.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        Self {
            objects,
            ..Self::default()
        }
    }

    /// The objects to restore if the file is broken after a restart.
    pub(super) fn last_valid(&self) -> impl Iterator<Item = (Kind, &PackedObject)> {
        let valid = self
            .definitions()
            .filter(|(_, definition)| !definition.is_placeholder);
        let valid = valid.filter(|_| !self.incomplete);
        valid.map(|(key, definition)| (key.kind, &definition.object))
    }

    pub(super) fn read(path: &Path, contents: FileContents, old: &Self) -> Self {
        let mut parser = FileParser {
            old,
            objects: HashMap::new(),
            parsed: HashMap::new(),
            alias_budget: MAX_COPIED_BYTES,
            placeholders: Vec::new(),
            unknown_scope: false,
            is_refused: false,
            waiting: Vec::new(),
            mentions: BTreeSet::new(),
            path,
            problems: Vec::new(),
            omitted_problems: 0,
        };
        let hash = xxh64(
            contents
                .as_deref()
                .unwrap_or_else(|reason| reason.as_bytes()),
            0,
        );
        let retained = match contents.and_then(parse::decode_text) {
            Ok(text) => parser.add_documents(&text, parse::detect_format(path, &text)),
            Err(reason) => {
                parser.report(Diagnostic::new(Severity::Error, path, reason));
                parser.parsed.extend(old.parsed.iter().cloned());
                parser.unknown_scope = true;
                Retained::All
            }
        };
        if matches!(retained, Retained::All) {
            parser.add_effect(match old.last_valid().next() {
                Some(_) => KEEPS_OBJECTS,
                None => NO_VALID_VERSION,
            });
        }
        let has_errors = !matches!(&retained, Retained::Only(keys) if keys.is_empty());
        let retained: Vec<(&Arc<ObjectKey>, &Definition)> = match &retained {
            Retained::All => old.definitions().collect(),
            Retained::Only(keys) => {
                let previous = keys.iter().filter_map(|key| old.entry(key));
                previous.collect()
            }
        };
        for (key, definition) in retained {
            parser
                .objects
                .entry(Arc::clone(key))
                .or_insert_with(|| definition.retained());
        }
        for (key, placeholder) in std::mem::take(&mut parser.placeholders) {
            let existing = parser.objects.get(&key);
            if existing.is_none_or(|existing| existing.is_placeholder) {
                parser.objects.insert(Arc::new(key), placeholder);
            }
        }
        Self {
            invalid_contents: has_errors.then_some(hash),
            ..parser.finish()
        }
    }

    /// This invalid file with the last valid objects of a removed one, which it may replace. A file with other contents
    /// may be unrelated, so it gets only the security resources, and they do not count as its valid version. A refused
    /// file gets all objects, because its own are not applied.
    pub(super) fn inheriting(&self, removed: &Self, is_lost: impl Fn(&ObjectKey) -> bool) -> Self {
        let is_moved = self.invalid_contents == removed.invalid_contents;
        let mut objects: BTreeMap<_, _> = self.objects.iter().cloned().collect();
        for (key, definition) in removed.definitions() {
            let may_be_here = self.mentions.is_empty()
                || self.mentions(key.kind.name())
                || self.mentions(&key.name);
            if is_lost(key)
                && (is_moved || self.is_refused || key.kind.restricts_access() && may_be_here)
            {
                objects.insert(Arc::clone(key), definition.retained());
            }
        }

        let mut problems = self.problems.clone();
        let has_valid_version = is_moved && removed.last_valid().next().is_some();
        if has_valid_version {
            for problem in &mut problems {
                problem.reason = problem.reason.replace(NO_VALID_VERSION, KEEPS_OBJECTS);
            }
        }
        Self {
            objects: objects.into_iter().collect(),
            problems,
            parsed: self.parsed.clone(),
            waiting: self.waiting.clone(),
            mentions: self.mentions.clone(),
            incomplete: self.incomplete && !has_valid_version,
            ..*self
        }
    }

    /// This invalid file with the last valid versions of the objects that have moved here. `None` if none has.
    pub(super) fn adopting(&self, dropped: &HashMap<Arc<ObjectKey>, Definition>) -> Option<Self> {
        self.invalid_contents?;
        let moved = dropped
            .iter()
            .filter(|(key, old)| {
                self.names(key) && (!old.is_placeholder || self.definition(key).is_none())
            })
            .map(|(key, old)| (Arc::clone(key), old.retained()));
        let moved = Vec::from_iter(moved);
        if moved.is_empty() {
            return None;
        }

        let objects = BTreeMap::from_iter(self.objects.iter().cloned().chain(moved));
        Some(Self {
            objects: objects.into_iter().collect(),
            ..self.clone()
        })
    }

    pub(super) fn without(&self, key: &ObjectKey) -> Self {
        let others = self.objects.iter().filter(|(other, _)| **other != *key);
        Self {
            objects: others.cloned().collect(),
            ..self.clone()
        }
    }

    /// Whether a part of the text that is not applied seems to define the object.
    fn names(&self, key: &ObjectKey) -> bool {
        let may_be_its_kind = || {
            self.mentions(key.kind.name()) || !Kind::listed().any(|kind| self.mentions(kind.name()))
        };
        self.waiting.iter().any(|waiting| **waiting == *key)
            || self.mentions(&key.name) && may_be_its_kind()
    }

    fn mentions(&self, word: &str) -> bool {
        self.mentions.contains(&xxh64(word.as_bytes(), 0))
    }

    /// Whether the object is kept only because the file is invalid.
    pub(super) fn only_retains(&self, key: &ObjectKey) -> bool {
        self.definition(key)
            .is_some_and(|definition| definition.is_retained)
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
            .binary_search_by(|(candidate, _)| (**candidate).cmp(key));
        let (key, definition) = &self.objects[found.ok()?];
        Some((key, definition))
    }

    fn parsed(&self, hash: u64) -> Option<&ParsedDocument> {
        let found = self
            .parsed
            .binary_search_by_key(&hash, |(candidate, _)| *candidate);
        Some(&self.parsed[found.ok()?].1)
    }
}

/// The state of parsing one file.
struct FileParser<'a> {
    old: &'a ManifestFile,
    objects: HashMap<Arc<ObjectKey>, Definition>,
    parsed: HashMap<u64, ParsedDocument>,
    alias_budget: usize,
    placeholders: Vec<(ObjectKey, Definition)>,
    unknown_scope: bool,
    is_refused: bool,
    waiting: Vec<Arc<ObjectKey>>,
    mentions: BTreeSet<u64>,
    path: &'a Path,
    problems: Vec<Diagnostic>,
    omitted_problems: usize,
}

impl FileParser<'_> {
    /// Adds all documents of the text, and returns which previous objects must be retained.
    fn add_documents(&mut self, text: &str, format: Format) -> Retained {
        let mut retained = Vec::new();
        let mut unattributed = false;
        for document in parse::split_documents(text, format) {
            let items = self.parse(document.text, format);
            let whole_document = (items.len() == 1).then_some(document.text);
            let may_protect = LazyCell::new(|| parse::may_protect_routes(document.text));
            let mut is_open = false;
            let mut is_unreadable = false;
            for item in items.iter() {
                match item {
                    PackedItem::Object { line, key, object } => {
                        let line = line.map(|line| line + document.lines_before);
                        self.define(key, Definition::valid(line, object.clone()));
                        is_open |= key.kind == Kind::DestinationRule
                            && *may_protect
                            && self.reports_missing_host(key, object, line);
                    }
                    PackedItem::Finding(finding) => {
                        let line = finding.line.map(|line| line + document.lines_before);
                        self.report(finding.to_diagnostic(self.path, line));
                        if finding.severity == Severity::Error {
                            is_unreadable |= finding.object.is_none();
                            retained.extend(finding.object.clone());
                            is_open |= self.may_leave_routes_open(finding);
                        }
                        self.record_impact(finding, whole_document);
                    }
                }
            }
            self.is_refused |= is_open && *may_protect;
            if is_unreadable {
                unattributed = true;
                self.mentions.extend(mentions(document.text));
            }
        }

        if self.is_refused {
            self.drop_changes();
        }
        self.waiting.extend(retained.iter().cloned().map(Arc::new));
        if unattributed || self.is_refused {
            Retained::All
        } else {
            Retained::Only(retained)
        }
    }

    /// False if a placeholder closes the invalid object's hosts. A previous version may lack what this one adds.
    fn may_leave_routes_open(&self, finding: &Finding) -> bool {
        let Some(key) = &finding.object else {
            return true;
        };
        let has_placeholder = matches!(finding.impact, SecurityImpact::Policy(_))
            && self
                .old
                .definition(key)
                .is_none_or(|previous| previous.is_placeholder);
        PROTECTING_KINDS.contains(&key.kind) && !has_placeholder
    }

    /// A DestinationRule without a host can close none.
    fn reports_missing_host(
        &mut self,
        key: &ObjectKey,
        object: &PackedObject,
        line: Option<u32>,
    ) -> bool {
        let is_missing =
            matches!(object.unpack(), Object::DestinationRule(rule) if rule.spec.host.is_empty());
        if is_missing {
            self.report(Diagnostic {
                line,
                object: Some(key.clone()),
                field: Some("spec.host".to_owned()),
                ..Diagnostic::new(Severity::Error, self.path, "is missing".to_owned())
            });
        }
        is_missing
    }

    /// Drops all changes together: a route must not stay while its policy or its Service is renamed. New policies apply,
    /// unless they are part of a change to the previous ones.
    fn drop_changes(&mut self) {
        let mut old_policies = self
            .old
            .definitions()
            .filter(|(key, old)| key.kind.restricts_access() && !old.is_placeholder);
        let only_adds_policies = old_policies.all(|(key, old)| {
            self.objects
                .get(key)
                .is_some_and(|new| new.object.fingerprint() == old.object.fingerprint())
        });

        let dropped = self
            .objects
            .extract_if(|key, _| !(only_adds_policies && key.kind.restricts_access()));
        self.waiting = dropped.map(|(key, _)| key).collect();
        if !self.waiting.is_empty() {
            self.report(Diagnostic::new(
                Severity::Warning,
                self.path,
                REFUSED.to_owned(),
            ));
        }
    }

    /// `document` is the text of the finding's document, if the finding is its only item.
    fn record_impact(&mut self, finding: &Finding, document: Option<&str>) {
        let placeholder = match &finding.impact {
            SecurityImpact::None => None,
            SecurityImpact::Policy(object) => Some((object.unpack().key(), object.clone())),
            // The document may hold more than its header says.
            SecurityImpact::Unknown => {
                self.unknown_scope = true;
                document.and_then(parse::placeholder_from_header)
            }
        };
        if let Some((key, object)) = placeholder {
            let placeholder = Definition {
                line: None,
                object,
                is_placeholder: true,
                is_retained: false,
            };
            self.placeholders.push((key, placeholder));
        }
    }

    /// Parses a document, or returns the cached result.
    fn parse(&mut self, text: &str, format: Format) -> Arc<[PackedItem]> {
        let hash = xxh64(text.as_bytes(), 0);
        let cached = self.parsed.get(&hash).or_else(|| self.old.parsed(hash));
        let cached = cached.filter(|cached| cached.copied_bytes <= self.alias_budget);
        let parsed = cached.cloned().unwrap_or_else(|| {
            let mut remaining = self.alias_budget;
            let items = parse::parse_with_budget(text, format, &mut remaining);
            ParsedDocument {
                items: items.into_iter().map(PackedItem::from).collect(),
                copied_bytes: self.alias_budget - remaining,
            }
        });
        self.alias_budget -= parsed.copied_bytes;
        // Once the budget is spent, the result depends on the file's other documents.
        if self.alias_budget > 0 {
            self.parsed.insert(hash, parsed.clone());
        }
        parsed.items
    }

    /// Adds a definition, or reports a duplicate within the file.
    fn define(&mut self, key: &Arc<ObjectKey>, definition: Definition) {
        match self.objects.entry(Arc::clone(key)) {
            Entry::Vacant(entry) => {
                entry.insert(definition);
            }
            Entry::Occupied(first) => {
                let winner = (self.path, first.get().line);
                self.report(duplicate_problem(key, winner, (self.path, definition.line)));
            }
        }
    }

    fn report(&mut self, problem: Diagnostic) {
        if self.problems.len() < MAX_PROBLEMS_PER_FILE {
            self.problems.push(problem);
        } else {
            self.omitted_problems += 1;
        }
    }

    /// Appends the consequence to each error that names no object.
    fn add_effect(&mut self, effect: &str) {
        for problem in &mut self.problems {
            if problem.severity == Severity::Error && problem.object.is_none() {
                problem.reason = format!("{}; {effect}", problem.reason);
            }
        }
    }

    fn finish(mut self) -> ManifestFile {
        if self.omitted_problems > 0 {
            let reason = format!("{} more problems are not listed", self.omitted_problems);
            self.problems
                .push(Diagnostic::new(Severity::Error, self.path, reason));
        }
        let mut objects: Box<[_]> = self.objects.into_iter().collect();
        objects.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let mut parsed: Box<[_]> = self.parsed.into_iter().collect();
        parsed.sort_unstable_by_key(|(hash, _)| *hash);
        ManifestFile {
            objects,
            problems: self.problems,
            parsed,
            incomplete: self.unknown_scope && self.old.last_valid().next().is_none(),
            unknown_scope: self.unknown_scope,
            is_refused: self.is_refused,
            waiting: self.waiting.into(),
            mentions: self.mentions,
            invalid_contents: None,
        }
    }
}

fn mentions(text: &str) -> impl Iterator<Item = u64> {
    let words = text
        .split(|c: char| !c.is_alphanumeric() && c != '-' && c != '.')
        .filter(|word| !word.is_empty());
    let pairs = words.clone().zip(words.skip(1));
    pairs
        .filter(|(key, _)| key.eq_ignore_ascii_case("kind") || key.eq_ignore_ascii_case("name"))
        .map(|(_, value)| xxh64(value.as_bytes(), 0))
}

/// The objects that keep their last valid definition unless the file provides a new one.
enum Retained {
    /// Those whose definition is invalid.
    Only(Vec<ObjectKey>),
    /// All of them, because the invalid part cannot be attributed to an object.
    All,
}

/// A file, and a line in it if that is known.
type Location<'a> = (&'a Path, Option<u32>);

/// The problem of an object's second definition.
pub(super) fn duplicate_problem(
    key: &ObjectKey,
    winner: Location<'_>,
    (file, line): Location<'_>,
) -> Diagnostic {
    let winner = match winner {
        (file, Some(line)) => format!("{}:{line}", file.display()),
        (file, None) => file.display().to_string(),
    };
    let reason = format!("is already defined in {winner}, which takes precedence");
    Diagnostic {
        line,
        object: Some(key.clone()),
        ..Diagnostic::new(Severity::Error, file, reason)
    }
}
