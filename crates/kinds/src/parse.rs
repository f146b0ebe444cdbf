// SPDX-License-Identifier: Apache-2.0
//! Parses manifest text into typed objects and findings. No I/O.
//!
//! Each document and each list item is parsed independently, so an invalid one does not affect the others.

mod consent;
mod defects;
mod encoding;
mod header;
pub(crate) mod known;
mod names;
mod normalize;
pub(crate) mod null_fields;
mod placeholder;
mod readable;
mod repair;
mod restrictions;
pub(crate) mod spelling;

use std::path::Path;

use serde::de::{DeserializeOwned, IgnoredAny};

use crate::defect::Defect;
use crate::diagnostic::{Diagnostic, Severity};
use crate::object::{Kind, Object, ObjectKey, with_type};
use crate::secret::{Secret, USED_KEYS};
use crate::tree::{self, DecodeError, Documents, Node, Step, SyntaxError, Value, decode};

pub use crate::tree::MAX_COPIED_BYTES;
pub use crate::tree::check_yaml;
pub use encoding::{decode_text, detect_format, format_by_extension};
pub use header::{may_protect_routes, placeholder_from_header};
use known::KindSupport;
use names::key_of;
pub use names::{check_label, check_subdomain};
use normalize::read_typed;
pub use null_fields::SCOPE_KEYS;
pub use placeholder::SecurityImpact;

/// Larger manifest files are rejected.
pub const MAX_FILE_BYTES: u64 = 64 << 20;
/// Directories nested deeper are not read.
pub const MAX_DIRECTORY_DEPTH: usize = 16;

/// The syntax of a manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    Yaml,
    Json,
}

/// The result of parsing one document or list item. Lines are relative to the document.
#[derive(Clone, Debug, PartialEq)]
pub enum ParsedItem {
    Object { line: Option<u32>, object: Object },
    Finding(Finding),
}

/// An error, warning or note from parsing.
#[derive(Clone, Debug, PartialEq)]
pub struct Finding {
    pub severity: Severity,
    pub line: Option<u32>,
    /// The affected object, if it can be identified.
    pub object: Option<ObjectKey>,
    pub field: Option<String>,
    pub reason: String,
    pub impact: SecurityImpact,
}

impl Finding {
    /// A finding without an object, a field or a security impact.
    fn new(severity: Severity, line: Option<u32>, reason: String) -> Self {
        Self {
            severity,
            line,
            object: None,
            field: None,
            reason,
            impact: SecurityImpact::None,
        }
    }

    /// The finding as a problem at this line of a file.
    pub fn to_diagnostic(&self, file: impl AsRef<Path>, line: Option<u32>) -> Diagnostic {
        Diagnostic {
            line,
            object: self.object.clone(),
            field: self.field.clone(),
            ..Diagnostic::new(self.severity, file.as_ref(), self.reason.clone())
        }
    }
}

impl From<DecodeError> for Finding {
    fn from(error: DecodeError) -> Self {
        Self {
            field: error.field(),
            ..Self::new(Severity::Error, None, error.reason)
        }
    }
}

/// A part of a file that is parsed on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Document<'t> {
    /// How many lines of the file come before it.
    pub lines_before: u32,
    pub text: &'t str,
}

/// Splits a file into documents, so that a syntax error affects only one. For YAML this is exact, because a marker in
/// the first column is always a document marker. A `---` line belongs to the document that it begins.
pub fn split_documents(text: &str, format: Format) -> Vec<Document<'_>> {
    if format == Format::Json {
        return split_json_values(text);
    }
    let mut documents = Vec::new();
    let mut begin = |start: usize, end: usize, lines_before: u32| {
        documents.push(Document {
            lines_before,
            text: &text[start..end],
        });
    };
    let (mut start, mut lines_before, mut position) = (0, 0, 0);
    // Comments and directives before a marker belong to the document that it begins.
    let mut only_prologue = true;
    for (number, line) in (0_u32..).zip(text.split_inclusive('\n')) {
        let end = position + line.len();
        if is_marker(line, "---") {
            if !only_prologue {
                begin(start, position, lines_before);
                (start, lines_before) = (position, number);
            }
            only_prologue = false;
        } else if is_marker(line, "...") {
            begin(start, end, lines_before);
            (start, lines_before, only_prologue) = (end, number + 1, true);
        } else {
            only_prologue &= is_prologue(line);
        }
        position = end;
    }
    if !only_prologue || text[start..].lines().any(|line| line.starts_with('%')) {
        begin(start, text.len(), lines_before);
    }
    documents
}

/// Splits a stream of JSON values. Any text after the last valid value is one more document.
fn split_json_values(mut rest: &str) -> Vec<Document<'_>> {
    let (mut documents, mut lines_before) = (Vec::new(), 0_u32);
    loop {
        let mut values = serde_json::Deserializer::from_str(rest).into_iter::<IgnoredAny>();
        let next = match values.next() {
            Some(Ok(_)) => rest[values.byte_offset()..].trim_start_matches([' ', '\t', '\r', '\n']),
            _ => "",
        };
        let text = &rest[..rest.len() - next.len()];
        documents.push(Document { lines_before, text });
        if next.is_empty() {
            return documents;
        }
        let lines = u32::try_from(text.matches('\n').count()).unwrap_or(u32::MAX);
        (rest, lines_before) = (next, lines_before.saturating_add(lines));
    }
}

fn is_marker(line: &str, marker: &str) -> bool {
    line.strip_prefix(marker)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '\t', '\r', '\n']))
}

fn is_prologue(line: &str) -> bool {
    let line = line.trim_start_matches('\u{feff}').trim();
    line.is_empty() || line.starts_with(['#', '%'])
}

/// Parses one document with the alias budget of a whole file.
pub fn parse(text: &str, format: Format) -> Vec<ParsedItem> {
    let mut alias_budget = MAX_COPIED_BYTES;
    parse_with_budget(text, format, &mut alias_budget)
}

/// Parses one document, and subtracts the expansion of its anchors and aliases from the file's budget.
pub fn parse_with_budget(text: &str, format: Format, alias_budget: &mut usize) -> Vec<ParsedItem> {
    let mut reader = DocumentReader {
        text,
        format,
        items: Vec::new(),
        lookups_left: MAX_LINE_LOOKUPS,
        over_budget: None,
    };
    let documents = match format {
        Format::Yaml => tree::from_yaml(text, alias_budget),
        Format::Json if text.trim().is_empty() => Ok(Documents::default()),
        Format::Json => tree::from_json(text).map(|node| Documents {
            nodes: vec![node],
            over_budget: None,
        }),
    };
    match documents {
        Ok(Documents { nodes, over_budget }) => {
            reader.over_budget = over_budget;
            for node in nodes.iter().filter(|node| !node.is_null()) {
                reader.read(node, &mut Vec::new(), ListDefaults::default());
            }
        }
        Err(SyntaxError { line, reason }) => reader.items.push(ParsedItem::Finding(Finding {
            impact: SecurityImpact::Unknown,
            ..Finding::new(Severity::Error, line, reason)
        })),
    }
    reader.items
}

/// Parses the JSON of one object of a known kind, as a source would.
///
/// # Errors
/// The invalid field and the cause.
pub fn read_object(kind: Kind, json: &str) -> Result<Object, String> {
    object(kind, json).map_err(|finding| match finding.field {
        Some(field) => format!("{field}: {}", finding.reason),
        None => finding.reason,
    })
}

/// Parses the JSON of one object from the API server as `kind`, ignoring its own `apiVersion` and `kind` fields.
pub fn object(kind: Kind, json: &str) -> Result<Object, Box<Finding>> {
    decode_object(kind, &json_tree(json)?)
}

/// Like [`object`], but parses only the metadata.
pub fn metadata(kind: Kind, json: &str) -> Result<Object, Box<Finding>> {
    decode_object(kind, &select_keys(&json_tree(json)?, &["metadata"]))
}

/// Parses JSON that is part of an object of `kind` as `P`, and checks that it also fits the kind's own type.
///
/// # Errors
/// The line, the field and the reason.
pub fn partial_object<P: DeserializeOwned>(
    kind: Kind,
    json: &str,
) -> Result<P, (Option<u32>, Option<String>, String)> {
    let node = tree::from_json(json).map_err(|error| (error.line, None, error.reason))?;
    let check_type = || with_type!(kind, T => decode::<T>(&node).map(drop));
    let part = decode(&node).and_then(|part| check_type().map(|()| part));
    part.map_err(|error| {
        let line = tree::json_line(json, &error.path);
        (line, error.field(), error.reason)
    })
}

/// A copy of the mapping with only these keys.
fn select_keys<'i>(node: &Node<'i>, keys: &[&'static str]) -> Node<'i> {
    let entry = |key: &&'static str| Some(((*key).into(), node.field(key)?.clone()));
    Node {
        line: node.line,
        value: Value::Mapping(keys.iter().filter_map(entry).collect()),
    }
}

/// Returns the object, and its defects if its kind does not store them.
fn read(node: &Node<'_>, key: &ObjectKey) -> Result<(Object, Vec<Defect>), DecodeError> {
    let (mut object, mut defects) = with_type!(key.kind, T => read_typed::<T>(node, key))?;
    if let Some(stored) = object.defects_mut() {
        *stored = std::mem::take(&mut defects);
    }
    Ok((object, defects))
}

/// Extracts the key from the JSON of one object.
pub fn key(kind: Kind, json: &str) -> Result<ObjectKey, Box<Finding>> {
    key_of(&json_tree(json)?, kind).map_err(|error| Box::new(error.into()))
}

fn json_tree(json: &str) -> Result<Node<'_>, Box<Finding>> {
    tree::from_json(json).map_err(|error| Finding::new(Severity::Error, None, error.reason).into())
}

fn decode_object(kind: Kind, node: &Node<'_>) -> Result<Object, Box<Finding>> {
    let node = &*spelling::canonical(kind, node);
    let key = key_of(node, kind).map_err(Finding::from)?;
    // The API server validates the other kinds itself, so their unknown keys are fields of a later version.
    read(node, &key).map(|(object, _)| object).map_err(|error| {
        Box::new(Finding {
            object: Some(key),
            impact: SecurityImpact::assess(node, kind, &error),
            ..error.into()
        })
    })
}

/// The API version and kind that the items of a typed list may omit.
#[derive(Clone, Copy, Default)]
struct ListDefaults<'a> {
    api_version: Option<&'a str>,
    kind: Option<&'a str>,
}

struct DocumentReader<'t> {
    text: &'t str,
    format: Format,
    items: Vec<ParsedItem>,
    /// How many more line lookups are allowed in JSON. Each one parses the whole text.
    lookups_left: usize,
    /// Set if the document's aliases exceeded their budget. All its objects are then rejected.
    over_budget: Option<SyntaxError>,
}

const MAX_LINE_LOOKUPS: usize = 20;

impl DocumentReader<'_> {
    /// Reads an object or a list of objects. `path` is the node's position in the document.
    fn read(&mut self, node: &Node<'_>, path: &mut Vec<Step>, defaults: ListDefaults<'_>) {
        let (api_version, kind_name) = match type_of(node, defaults) {
            Ok(found) => found,
            Err(failure) => return self.report_error(path, None, failure, SecurityImpact::Unknown),
        };
        if let Some(items) = list_items(node, kind_name) {
            let defaults = ListDefaults {
                api_version: (kind_name != "List").then_some(api_version),
                kind: kind_name
                    .strip_suffix("List")
                    .filter(|kind| !kind.is_empty()),
            };
            return self.read_list(items, path, defaults);
        }
        match known::classify(api_version, kind_name) {
            KindSupport::Supported(kind) => self.read_supported(node, path, kind),
            KindSupport::Ignored if kind_name == "Secret" => {
                let first = self.items.len();
                self.read_supported(node, path, Kind::Secret);
                if !has_used_key(node) {
                    // Only its existence matters, to a listener that refers to it.
                    let mut own = self.items.split_off(first);
                    own.retain(|item| matches!(item, ParsedItem::Object { .. }));
                    self.items.append(&mut own);
                }
            }
            KindSupport::Ignored => {}
            KindSupport::UnknownVersion(kind) if kind.name() != kind_name => {
                let reason = format!(
                    "{kind_name} is not known; the nearest kind is {}",
                    kind.name()
                );
                self.reject(node, path, kind, DecodeError::at(node, &["kind"], reason));
            }
            KindSupport::UnknownVersion(kind) => {
                let reason = format!(
                    "version {api_version} of {kind_name} is not supported; supported versions are {}",
                    kind.versions().join(", ")
                );
                let reason = match api_version.rsplit_once('/').unwrap_or_default().0 {
                    group if group == kind.group() => reason,
                    _ => format!("{reason} of group {}", kind.group()),
                };
                let failure = DecodeError::at(node, &["apiVersion"], reason);
                self.reject(node, path, kind, failure);
            }
            KindSupport::UnknownSecurityKind => {
                let reason = format!("{kind_name} is not a kind of {api_version}");
                let failure = DecodeError::at(node, &["kind"], reason);
                self.report_error(path, None, failure, SecurityImpact::Unknown);
            }
            KindSupport::UnknownKind => {
                let reason = format!("ignored: kind {kind_name} of {api_version} is not known");
                let finding = Finding::new(Severity::Info, self.line(node, path), reason);
                self.items.push(ParsedItem::Finding(finding));
            }
        }
    }

    fn read_supported(&mut self, node: &Node<'_>, path: &[Step], kind: Kind) {
        let node = &*spelling::canonical(kind, node);
        let read = match &self.over_budget {
            Some(error) => Err(DecodeError {
                line: error.line.unwrap_or(0),
                ..DecodeError::at(node, &[], &error.reason)
            }),
            None => key_of(node, kind).and_then(|key| read(node, &key)),
        };
        let (object, defects) = match read {
            Ok(read) => read,
            Err(failure) => return self.reject(node, path, kind, failure),
        };
        // Without a misspelt `from`, its rule would allow every peer. kubectl refuses such an object too.
        if kind == Kind::NetworkPolicy
            && let Some(defect) = defects.iter().find(|defect| {
                !defect.field.starts_with("metadata") && !defect.field.starts_with("status")
            })
        {
            let reason = format!("{} {}", defect.field, defect.reason);
            return self.reject(node, path, kind, DecodeError::at(node, &["spec"], reason));
        }
        let line = self.line(node, path);
        self.items.extend(defects.into_iter().map(|defect| {
            ParsedItem::Finding(Finding {
                object: Some(object.key()),
                field: Some(defect.field),
                ..Finding::new(Severity::Warning, line, defect.reason)
            })
        }));
        self.items.push(ParsedItem::Object { line, object });
    }

    fn reject(&mut self, node: &Node<'_>, path: &[Step], kind: Kind, failure: DecodeError) {
        let impact = SecurityImpact::assess(node, kind, &failure);
        self.report_error(path, key_of(node, kind).ok(), failure, impact);
    }

    fn read_list(&mut self, items: &[Node<'_>], path: &mut Vec<Step>, defaults: ListDefaults<'_>) {
        path.push(Step::Field("items".to_owned()));
        for (index, item) in items
            .iter()
            .enumerate()
            .filter(|(_, item)| !matches!(item.value, Value::Null))
        {
            path.push(Step::Index(index));
            self.read(item, path, defaults);
            path.pop();
        }
        path.pop();
    }

    fn report_error(
        &mut self,
        path: &[Step],
        object: Option<ObjectKey>,
        failure: DecodeError,
        impact: SecurityImpact,
    ) {
        let line = match self.format {
            Format::Yaml => Some(failure.line).filter(|line| *line > 0),
            Format::Json if self.lookups_left == 0 => None,
            Format::Json => {
                self.lookups_left -= 1;
                let full: Vec<Step> = path.iter().chain(&failure.path).cloned().collect();
                // If the field itself is missing, use the object's line.
                tree::json_line(self.text, &full).or_else(|| tree::json_line(self.text, path))
            }
        };
        self.items.push(ParsedItem::Finding(Finding {
            line,
            object,
            impact,
            ..failure.into()
        }));
    }

    /// The line of an object. For JSON list items the costly lookup is skipped: a valid object needs its line only when
    /// it is a duplicate.
    fn line(&self, node: &Node<'_>, path: &[Step]) -> Option<u32> {
        match self.format {
            Format::Yaml => Some(node.line),
            Format::Json if path.is_empty() => Some(1),
            Format::Json => None,
        }
    }
}

/// Whether a Secret holds a value that a gateway or a plugin could use, or names remote clusters.
fn has_used_key(secret: &Node<'_>) -> bool {
    let labels = secret
        .field("metadata")
        .and_then(|node| node.field("labels"));
    if labels.is_some_and(|labels| labels.field(Secret::REMOTE_LABEL).is_some()) {
        return true;
    }
    let sections = ["data", "stringData"].into_iter();
    let mut sections = sections.filter_map(|name| secret.field(name));
    sections.any(|values| USED_KEYS.iter().any(|key| values.field(key).is_some()))
}

fn type_of<'n>(
    node: &'n Node<'_>,
    defaults: ListDefaults<'n>,
) -> Result<(&'n str, &'n str), DecodeError> {
    if !matches!(node.value, Value::Mapping(_)) {
        let reason = "expected an object with apiVersion, kind and metadata";
        return Err(DecodeError::at(node, &[], reason));
    }
    let text = |field, default: Option<&'n str>| match node.field(field) {
        Some(value) => value
            .text()
            .ok_or_else(|| DecodeError::at(value, &[field], "expected a string")),
        None => default.ok_or_else(|| DecodeError::at(node, &[field], "is required")),
    };
    let api_version = text("apiVersion", defaults.api_version)?;
    Ok((api_version, text("kind", defaults.kind)?))
}

/// The items, if the kind is `List` or a known kind with the suffix `List`.
pub(crate) fn list_items<'n, 'i>(node: &'n Node<'i>, kind: &str) -> Option<&'n [Node<'i>]> {
    let item_kind = kind.strip_suffix("List")?;
    if !item_kind.is_empty() && !known::is_kind_name(item_kind) {
        return None;
    }
    match &node.field("items")?.value {
        Value::Sequence(items) => Some(items),
        Value::Null => Some(&[]),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
