// SPDX-License-Identifier: Apache-2.0
//! The text of a file in, objects and what is wrong with the rest out. Pure.
//!
//! Each document, and each item of a list, stands for itself: one that is broken takes no other with it.

mod complete;
mod defects;
mod names;
mod repair;

use serde::de::IgnoredAny;

use crate::decode::DecodeError;
use crate::kinds::{Defect, Loss, known};
use crate::object::{Kind, Object, ObjectKey, with_type};
use crate::packed::Packed;
use crate::problem::Severity;
use crate::tree::{self, Documents, Node, Step, SyntaxError, Value};

use complete::read_typed;
pub(crate) use names::check_label;
pub use names::check_subdomain;
use names::key_of;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Yaml,
    Json,
}

/// What one document, or one item of a list, turned out to be. Lines count from the document's first one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Item {
    Object { line: Option<u32>, object: Object },
    Finding(Finding),
}

/// Something to report.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    pub(crate) line: Option<u32>,
    /// The object that could not be read, if that much is known.
    pub(crate) object: Option<ObjectKey>,
    pub(crate) field: Option<String>,
    pub(crate) reason: String,
    pub(crate) exposure: Exposure,
}

/// What the mesh would fail to enforce without the text that a finding is about.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Exposure {
    /// No security resource is lost.
    None,
    /// A security resource is lost. This placeholder has its metadata and status, and [`Loss::Spec`].
    Policy(Packed),
    /// The text may hold any security resource, of any namespace.
    Unknown,
}

impl Exposure {
    fn of(node: &Node<'_>, kind: Kind, fault: &Fault) -> Self {
        if !kind.is_security() {
            return Self::None;
        }
        let rest = only(node, &repair::SECTIONS);
        let read = key_of(node, kind).ok().map(|key| read(&rest, &key));
        let Some(Ok((mut placeholder, _))) = read else {
            return Self::Unknown;
        };
        if let Some(defects) = placeholder.defects_mut() {
            defects.push(Defect {
                field: fault.field.clone().unwrap_or_else(|| "spec".to_owned()),
                reason: fault.reason.clone(),
                loss: Loss::Spec,
            });
        }
        Self::Policy(Packed::new(&placeholder))
    }
}

/// A part of a file that is parsed on its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Document<'t> {
    /// How many lines of the file come before it.
    pub(crate) lines_before: u32,
    pub(crate) text: &'t str,
}

/// Cuts a YAML file at its document markers. That is exact: a marker at the first column is nothing else, wherever
/// it stands. Thus a syntax error ends with its document. The marker's line belongs to the document that it begins.
pub(crate) fn documents(text: &str, format: Format) -> Vec<Document<'_>> {
    if format == Format::Json {
        return json_values(text);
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

/// Cuts a stream of JSON values. All that follows the last valid value is one more document.
fn json_values(mut rest: &str) -> Vec<Document<'_>> {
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

/// Reads one document as if it were a whole file.
pub(crate) fn parse(text: &str, format: Format) -> Vec<Item> {
    let mut alias_budget = tree::MAX_COPIED_BYTES;
    parse_within(text, format, &mut alias_budget)
}

/// Reads one document, and subtracts what its anchors and aliases copy from the file's budget.
pub(crate) fn parse_within(text: &str, format: Format, alias_budget: &mut usize) -> Vec<Item> {
    let mut reader = Reader {
        text,
        format,
        items: Vec::new(),
        searches_left: MAX_SEARCHES,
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
                reader.read(node, &mut Vec::new(), Inherited::default());
            }
        }
        Err(SyntaxError { line, reason }) => reader.items.push(Item::Finding(Finding {
            severity: Severity::Error,
            line,
            object: None,
            field: None,
            reason,
            exposure: Exposure::Unknown,
        })),
    }
    reader.items
}

/// Reads the JSON of one object of a known kind, as a source would.
///
/// # Errors
/// The field that cannot be read, and why.
pub fn read_object(kind: Kind, json: &str) -> Result<Object, String> {
    object(kind, json).map_err(|finding| match finding.field {
        Some(field) => format!("{field}: {}", finding.reason),
        None => finding.reason,
    })
}

/// Reads the JSON of one object whose kind is known, as an API server hands it out; its own `apiVersion` and `kind`
/// don't count.
pub(crate) fn object(kind: Kind, json: &str) -> Result<Object, Box<Finding>> {
    let node = json_tree(json)?;
    typed(kind, &node)
}

/// As [`object`], of the metadata alone.
pub(crate) fn metadata(kind: Kind, json: &str) -> Result<Object, Box<Finding>> {
    typed(kind, &only(&json_tree(json)?, &["metadata"]))
}

/// A mapping with these of its keys.
fn only<'i>(node: &Node<'i>, keys: &[&'static str]) -> Node<'i> {
    let entry = |key: &&'static str| Some(((*key).into(), node.field(key)?.clone()));
    Node {
        line: node.line,
        value: Value::Mapping(keys.iter().filter_map(entry).collect()),
    }
}

/// Returns the object, and its defects if its kind does not carry them.
fn read(node: &Node<'_>, key: &ObjectKey) -> Result<(Object, Vec<Defect>), DecodeError> {
    let (mut object, mut defects) = with_type!(key.kind, T => read_typed::<T>(node, key))?;
    if let Some(carried) = object.defects_mut() {
        *carried = std::mem::take(&mut defects);
    }
    Ok((object, defects))
}

/// Which object the JSON of one is about.
pub(crate) fn key(kind: Kind, json: &str) -> Result<ObjectKey, Box<Finding>> {
    let node = json_tree(json)?;
    key_of(&node, kind).map_err(|fault| finding(None, fault))
}

fn json_tree(json: &str) -> Result<Node<'_>, Box<Finding>> {
    tree::from_json(json).map_err(|error| {
        let fault = Fault {
            line: 0,
            path: Vec::new(),
            field: None,
            reason: error.reason,
        };
        finding(None, fault)
    })
}

fn typed(kind: Kind, node: &Node<'_>) -> Result<Object, Box<Finding>> {
    let key = key_of(node, kind).map_err(|fault| finding(None, fault))?;
    // The API server validates the other kinds itself, so their unknown keys are fields of a later version.
    read(node, &key).map(|(object, _)| object).map_err(|error| {
        let fault = error.into();
        let exposure = Exposure::of(node, kind, &fault);
        let mut finding = finding(Some(key), fault);
        finding.exposure = exposure;
        finding
    })
}

fn finding(object: Option<ObjectKey>, fault: Fault) -> Box<Finding> {
    Box::new(Finding {
        severity: Severity::Error,
        line: None,
        object,
        field: fault.field,
        reason: fault.reason,
        exposure: Exposure::None,
    })
}

/// What the items of a typed list leave out.
#[derive(Clone, Copy, Default)]
struct Inherited<'a> {
    api_version: Option<&'a str>,
    kind: Option<&'a str>,
}

struct Reader<'t> {
    text: &'t str,
    format: Format,
    items: Vec<Item>,
    /// How many more lines may be searched for in JSON, since each search reads the whole text.
    searches_left: usize,
    /// Set if the document's aliases exceeded their budget, which refuses each of its objects.
    over_budget: Option<SyntaxError>,
}

const MAX_SEARCHES: usize = 20;

/// An error without the name of the object it is about.
struct Fault {
    line: u32,
    path: Vec<Step>,
    field: Option<String>,
    reason: String,
}

impl Fault {
    fn new(node: &Node<'_>, fields: &[&str], reason: impl Into<String>) -> Self {
        Self {
            line: node.line,
            path: fields
                .iter()
                .map(|field| Step::Field((*field).to_owned()))
                .collect(),
            field: Some(fields.join(".")).filter(|field| !field.is_empty()),
            reason: reason.into(),
        }
    }
}

impl From<DecodeError> for Fault {
    fn from(error: DecodeError) -> Self {
        Self {
            line: error.line,
            path: error.path(),
            field: error.field(),
            reason: error.reason,
        }
    }
}

impl Reader<'_> {
    /// Reads a node that should be an object or a list of them. `path` leads to it from the document's root.
    fn read(&mut self, node: &Node<'_>, path: &mut Vec<Step>, inherited: Inherited<'_>) {
        let (api_version, kind_name) = match type_of(node, inherited) {
            Ok(found) => found,
            Err(fault) => return self.fault(path, None, fault, Exposure::Unknown),
        };
        if let Some(items) = list_items(node, kind_name) {
            return self.read_list(
                items,
                path,
                Inherited {
                    api_version: Some(api_version).filter(|_| kind_name != "List"),
                    kind: kind_name
                        .strip_suffix("List")
                        .filter(|kind| !kind.is_empty()),
                },
            );
        }
        match known::find(api_version, kind_name) {
            known::Found::Read(kind) => self.read_known(node, path, kind),
            known::Found::NotRead => {}
            known::Found::UnknownVersion(kind) => {
                let reason = format!(
                    "version {api_version} of {kind_name} is not understood; understood are {}",
                    kind.versions().join(", ")
                );
                let reason = match api_version.rsplit_once('/').unwrap_or_default().0 {
                    group if group == kind.group() => reason,
                    _ => format!("{reason} of group {}", kind.group()),
                };
                self.refuse(node, path, kind, Fault::new(node, &["apiVersion"], reason));
            }
            known::Found::UnknownSecurityKind => {
                let reason = format!("{kind_name} is not a kind of {api_version}");
                let fault = Fault::new(node, &["kind"], reason);
                self.fault(path, None, fault, Exposure::Unknown);
            }
            known::Found::UnknownKind => {
                let line = self.line(node, path);
                self.items.push(Item::Finding(Finding {
                    severity: Severity::Info,
                    line,
                    object: None,
                    field: None,
                    reason: format!("ignored: kind {kind_name} of {api_version} is not known"),
                    exposure: Exposure::None,
                }));
            }
        }
    }

    fn read_known(&mut self, node: &Node<'_>, path: &[Step], kind: Kind) {
        let read = match &self.over_budget {
            Some(error) => Err(Fault {
                line: error.line.unwrap_or(0),
                ..Fault::new(node, &[], &error.reason)
            }),
            None => key_of(node, kind).and_then(|key| Ok(read(node, &key)?)),
        };
        let (object, defects) = match read {
            Ok(read) => read,
            Err(fault) => return self.refuse(node, path, kind, fault),
        };
        let line = self.line(node, path);
        self.items.extend(defects.into_iter().map(|defect| {
            Item::Finding(Finding {
                severity: Severity::Warning,
                line,
                object: Some(object.key()),
                field: Some(defect.field),
                reason: defect.reason,
                exposure: Exposure::None,
            })
        }));
        self.items.push(Item::Object { line, object });
    }

    fn refuse(&mut self, node: &Node<'_>, path: &[Step], kind: Kind, fault: Fault) {
        let exposure = Exposure::of(node, kind, &fault);
        self.fault(path, key_of(node, kind).ok(), fault, exposure);
    }

    fn read_list(&mut self, items: &[Node<'_>], path: &mut Vec<Step>, inherited: Inherited<'_>) {
        path.push(Step::Field("items".to_owned()));
        for (index, item) in items.iter().enumerate() {
            path.push(Step::Index(index));
            self.read(item, path, inherited);
            path.pop();
        }
        path.pop();
    }

    fn fault(
        &mut self,
        path: &[Step],
        object: Option<ObjectKey>,
        fault: Fault,
        exposure: Exposure,
    ) {
        let line = match self.format {
            Format::Yaml => Some(fault.line).filter(|line| *line > 0),
            Format::Json if self.searches_left == 0 => None,
            Format::Json => {
                self.searches_left -= 1;
                let full: Vec<Step> = path.iter().chain(&fault.path).cloned().collect();
                // The field itself may be missing; then the object's line has to do.
                tree::json_line(self.text, &full).or_else(|| tree::json_line(self.text, path))
            }
        };
        self.items.push(Item::Finding(Finding {
            severity: Severity::Error,
            line,
            object,
            field: fault.field,
            reason: fault.reason,
            exposure,
        }));
    }

    /// JSON's lines cost a search, and an object that is all right needs its own only when it is defined twice.
    fn line(&self, node: &Node<'_>, path: &[Step]) -> Option<u32> {
        match self.format {
            Format::Yaml => Some(node.line),
            Format::Json if path.is_empty() => Some(1),
            Format::Json => None,
        }
    }
}

fn type_of<'n>(node: &'n Node<'_>, inherited: Inherited<'n>) -> Result<(&'n str, &'n str), Fault> {
    if !matches!(node.value, Value::Mapping(_)) {
        return Err(Fault::new(
            node,
            &[],
            "expected an object with apiVersion, kind and metadata",
        ));
    }
    let text =
        |field: &'static str, inherited: Option<&'n str>| match (node.field(field), inherited) {
            (Some(value), _) => value
                .text()
                .ok_or_else(|| Fault::new(value, &[field], "expected a text")),
            (None, Some(inherited)) => Ok(inherited),
            (None, None) => Err(Fault::new(node, &[field], "is required")),
        };
    Ok((
        text("apiVersion", inherited.api_version)?,
        text("kind", inherited.kind)?,
    ))
}

/// The items if this is a list: `List`, or a known kind's name with `List` behind.
pub(crate) fn list_items<'n, 'i>(node: &'n Node<'i>, kind: &str) -> Option<&'n [Node<'i>]> {
    let item_kind = kind.strip_suffix("List")?;
    if !item_kind.is_empty() && !known::is_name(item_kind) {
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
