// SPDX-License-Identifier: Apache-2.0
//! Parses YAML and JSON into one document tree with line numbers.
//!
//! The common tree gives later stages one way to read values and to locate errors. Scalars and merge keys behave as in
//! kubectl, with one exception: `yes`, `on` and `1_000` stay strings here, and become a boolean or a number only in a
//! field of that type (`typed_scalar`). Nesting depth and alias expansion are limited.
//!
//! `serde-saphyr` is not used here, because errors must name the line of each field, also in JSON.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

use granit_parser::{Event, Options, Parser, ScalarStyle, Tag};

mod decode;
mod embedded;
mod json;

pub(crate) use decode::{DecodeError, IgnoredField, decode, decode_with_ignored, field_path};
pub use embedded::check_yaml;
pub(crate) use embedded::embedded_yaml;
pub(crate) use json::{from_json, json_line};

/// Nesting limit. No real manifest is deeper.
pub(crate) const MAX_DEPTH: usize = 64;

/// Limit on the bytes that the anchors and aliases of one file may expand to.
pub const MAX_COPIED_BYTES: usize = 32 << 20;
/// The fixed cost of a node towards that limit, in addition to its text.
const NODE_BYTES: usize = 32;

/// Tags that give a scalar its type even if it is quoted.
const SCALAR_TAGS: [&str; 3] = ["bool", "int", "float"];

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Node<'i> {
    /// Counted from 1; 0 when unknown, as in JSON, where lines are looked up on demand.
    pub(crate) line: u32,
    pub(crate) value: Value<'i>,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value<'i> {
    Null,
    Bool(bool),
    Integer(i64),
    Unsigned(u64),
    Float(f64),
    Text(Cow<'i, str>),
    /// An unquoted scalar such as `yes`: text, except in a field of the type that [`typed_scalar`] gives it.
    Ambiguous(Cow<'i, str>),
    Sequence(Vec<Node<'i>>),
    Mapping(Entries<'i>),
}

type Entries<'i> = Vec<(Cow<'i, str>, Node<'i>)>;

impl<'i> Node<'i> {
    pub(crate) fn field(&self, name: &str) -> Option<&Self> {
        match &self.value {
            Value::Mapping(entries) => entries
                .iter()
                .find(|(key, _)| key == name)
                .map(|(_, node)| node),
            _ => None,
        }
    }

    pub(crate) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) | Value::Ambiguous(text) => Some(text),
            _ => None,
        }
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.value, Value::Null)
    }

    /// The cost of a copy towards [`MAX_COPIED_BYTES`].
    fn size(&self) -> usize {
        let content = match &self.value {
            Value::Text(text) | Value::Ambiguous(text) => text.len(),
            Value::Sequence(items) => items.iter().map(Self::size).sum(),
            Value::Mapping(entries) => {
                let sizes = entries.iter().map(|(key, node)| key.len() + node.size());
                sizes.sum()
            }
            _ => 0,
        };
        NODE_BYTES + content
    }
}

/// One segment of a field path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Field(String),
    Index(usize),
}

/// A YAML or JSON syntax error.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct SyntaxError {
    pub(crate) line: Option<u32>,
    pub(crate) reason: String,
}

impl SyntaxError {
    fn new(line: u32, reason: impl Into<String>) -> Self {
        Self {
            line: Some(line),
            reason: reason.into(),
        }
    }

    fn too_deep(line: u32) -> Self {
        Self::new(line, format!("nested more than {MAX_DEPTH} levels deep"))
    }
}

/// The documents of a text.
#[derive(Debug, Default)]
pub(crate) struct Documents<'i> {
    pub(crate) nodes: Vec<Node<'i>>,
    /// Set if anchors and aliases exceeded their budget. Later aliases then read as `[false]`, and the nodes serve only
    /// to name the rejected objects.
    pub(crate) over_budget: Option<SyntaxError>,
}

/// Parses YAML. The text may hold several documents that end with `...`. The expansion of anchors and aliases is
/// subtracted from `budget`.
pub(crate) fn from_yaml<'i>(
    text: &'i str,
    budget: &mut usize,
) -> Result<Documents<'i>, SyntaxError> {
    let mut options = Options::default();
    options.flow_nesting_limit = MAX_DEPTH;
    options.block_nesting_limit = MAX_DEPTH;
    options.set_emit_comments(false);
    let mut builder = TreeBuilder {
        documents: Documents::default(),
        open: Vec::new(),
        anchors: HashMap::new(),
        budget,
    };
    for event in Parser::new_from_str_with_options(text, options) {
        let (event, span) = event.map_err(|error| SyntaxError {
            line: line(error.marker().line()),
            reason: format!(
                "not valid YAML: {}{}",
                error.info(),
                odd_space_near(text, error.marker().line()).unwrap_or_default()
            ),
        })?;
        builder
            .event(event, line(span.start.line()).unwrap_or(0))
            .map_err(|error| builder.documents.over_budget.take().unwrap_or(error))?;
    }
    Ok(builder.documents)
}

/// Names a space that YAML reads as text, which copying from a web page can add. The parser may fail one line after it.
fn odd_space_near(text: &str, line: usize) -> Option<String> {
    let mut near = text
        .lines()
        .skip(line.saturating_sub(2))
        .take(2)
        .flat_map(str::chars);
    let space = near.find(|c| c.is_whitespace() && !c.is_ascii())?;
    Some(format!(
        "; this line or the one before has U+{:04X}, a non-breaking or other special space",
        u32::from(space)
    ))
}

fn line(line: usize) -> Option<u32> {
    u32::try_from(line).ok().filter(|line| *line > 0)
}

/// Builds the tree from parser events, with an explicit stack instead of recursion.
struct TreeBuilder<'i, 'b> {
    documents: Documents<'i>,
    open: Vec<OpenCollection<'i>>,
    anchors: HashMap<usize, Node<'i>>,
    budget: &'b mut usize,
}

/// A collection whose end has not been seen yet.
struct OpenCollection<'i> {
    line: u32,
    anchor: usize,
    content: Content<'i>,
}

enum Content<'i> {
    Sequence(Vec<Node<'i>>),
    Mapping {
        entries: Entries<'i>,
        /// Each with the number of entries that precede it.
        merges: Vec<(usize, Node<'i>)>,
        key: Option<Key<'i>>,
    },
}

enum Key<'i> {
    Field(Cow<'i, str>),
    /// `<<`: the value's entries are merged in.
    Merge,
}

impl<'i> TreeBuilder<'i, '_> {
    fn event(&mut self, event: Event<'i>, line: u32) -> Result<(), SyntaxError> {
        match event {
            Event::DocumentStart { .. } => {
                self.anchors.clear();
                Ok(())
            }
            Event::Scalar {
                value,
                style,
                anchor_id,
                tag,
                ..
            } => self.scalar(value, style, anchor_id, tag.as_deref(), line),
            Event::SequenceStart { anchor_id, .. } => {
                self.start(line, anchor_id, Content::Sequence(Vec::new()))
            }
            Event::MappingStart { anchor_id, .. } => self.start(
                line,
                anchor_id,
                Content::Mapping {
                    entries: Vec::new(),
                    merges: Vec::new(),
                    key: None,
                },
            ),
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => self.end(),
            Event::Alias { anchor_id, .. } => self.alias(anchor_id, line),
            _ => Ok(()),
        }
    }

    fn start(&mut self, line: u32, anchor: usize, content: Content<'i>) -> Result<(), SyntaxError> {
        if self.open.len() == MAX_DEPTH {
            return Err(SyntaxError::too_deep(line));
        }
        self.open.push(OpenCollection {
            line,
            anchor,
            content,
        });
        Ok(())
    }

    fn end(&mut self) -> Result<(), SyntaxError> {
        let Some(open) = self.open.pop() else {
            return Ok(());
        };
        let (line, anchor) = (open.line, open.anchor);
        let value = match open.content {
            Content::Sequence(items) => Value::Sequence(items),
            Content::Mapping {
                entries, merges, ..
            } => {
                reject_duplicates(&entries)?;
                Value::Mapping(merged(entries, merges)?)
            }
        };
        self.attach(Node { line, value }, anchor)
    }

    fn alias(&mut self, anchor: usize, line: u32) -> Result<(), SyntaxError> {
        let copy = self.charge(line, |builder| {
            builder.anchors.get(&anchor).map_or(0, Node::size)
        });
        if !copy {
            // No name, label, list item or merge accepts this value.
            let value = Value::Bool(false);
            let value = Value::Sequence(vec![Node { line, value }]);
            return self.attach(Node { line, value }, 0);
        }
        let Some(node) = self.anchors.get(&anchor).cloned() else {
            return Err(SyntaxError::new(line, "recursive alias"));
        };
        if self.open.len() + depth(&node) > MAX_DEPTH {
            return Err(SyntaxError::too_deep(line));
        }
        self.attach(node, 0)
    }

    /// Subtracts the size of a copy from the budget. Returns whether the copy may be made.
    fn charge(&mut self, line: u32, size: impl FnOnce(&Self) -> usize) -> bool {
        if self.documents.over_budget.is_some() {
            return false;
        }
        let remaining = self.budget.checked_sub(size(self));
        *self.budget = remaining.unwrap_or(0);
        if remaining.is_none() {
            let limit = MAX_COPIED_BYTES >> 20;
            let reason = format!("the file's anchors and aliases expand to more than {limit} MiB");
            self.documents.over_budget = Some(SyntaxError::new(line, reason));
        }
        remaining.is_some()
    }

    fn scalar(
        &mut self,
        text: Cow<'i, str>,
        style: ScalarStyle,
        anchor: usize,
        tag: Option<&Tag>,
        line: u32,
    ) -> Result<(), SyntaxError> {
        // A mapping key is always a string; only a plain << is special.
        if let Some(open) = self.open.last_mut()
            && let Content::Mapping {
                key: key @ None, ..
            } = &mut open.content
        {
            let merge = text == "<<" && matches!(style, ScalarStyle::Plain { .. });
            let anchored = (anchor != 0).then(|| Value::Text(text.clone()));
            *key = Some(if merge { Key::Merge } else { Key::Field(text) });
            if let Some(value) = anchored {
                self.store_anchor(&Node { line, value }, anchor);
            }
            return Ok(());
        }
        let value = match tag {
            Some(tag) if tag.is_custom() => {
                let reason = format!("unknown tag {}", tag.original());
                return Err(SyntaxError::new(line, reason));
            }
            Some(tag) if tag.is_yaml_core_schema_tag("str") => Value::Text(text),
            Some(tag)
                if SCALAR_TAGS
                    .iter()
                    .any(|name| tag.is_yaml_core_schema_tag(name)) =>
            {
                typed_scalar(&text).unwrap_or_else(|| resolve(text))
            }
            _ if matches!(style, ScalarStyle::Plain { .. }) => resolve(text),
            _ => Value::Text(text),
        };
        self.attach(Node { line, value }, anchor)
    }

    fn store_anchor(&mut self, node: &Node<'i>, anchor: usize) {
        if anchor != 0 && self.charge(node.line, |_| node.size()) {
            self.anchors.insert(anchor, node.clone());
        }
    }

    /// Adds a finished node to the innermost open collection, or else as a document.
    fn attach(&mut self, node: Node<'i>, anchor: usize) -> Result<(), SyntaxError> {
        self.store_anchor(&node, anchor);
        match self.open.last_mut().map(|open| &mut open.content) {
            None => self.documents.nodes.push(node),
            Some(Content::Sequence(items)) => items.push(node),
            Some(Content::Mapping {
                entries,
                merges,
                key,
            }) => match key.take() {
                Some(Key::Field(name)) => entries.push((name, node)),
                Some(Key::Merge) => merges.push((entries.len(), node)),
                None => return Err(SyntaxError::new(node.line, "a key must be a scalar")),
            },
        }
        Ok(())
    }
}

fn depth(node: &Node<'_>) -> usize {
    let deepest_child = match &node.value {
        Value::Sequence(items) => items.iter().map(depth).max(),
        Value::Mapping(entries) => entries.iter().map(|(_, node)| depth(node)).max(),
        _ => return 0,
    };
    1 + deepest_child.unwrap_or(0)
}

fn reject_duplicates(entries: &[(Cow<'_, str>, Node<'_>)]) -> Result<(), SyntaxError> {
    let mut seen = HashSet::with_capacity(entries.len());
    match entries.iter().find(|(key, _)| !seen.insert(key.as_ref())) {
        None => Ok(()),
        Some((key, node)) => Err(SyntaxError::new(
            node.line,
            format!("key {key:?} is given twice"),
        )),
    }
}

/// Applies merge keys as kubectl does: later entries win, and a `<<` overrides the entries before it.
fn merged<'i>(
    mut own: Entries<'i>,
    merges: Vec<(usize, Node<'i>)>,
) -> Result<Entries<'i>, SyntaxError> {
    if merges.is_empty() {
        return Ok(own);
    }
    let (mut entries, mut keys) = (Vec::new(), HashSet::new());
    for (position, merge) in merges.into_iter().rev() {
        entries.extend(
            own.drain(position..)
                .filter(|(key, _)| keys.insert(key.clone())),
        );
        merge_into(&mut entries, &mut keys, merge)?;
    }
    entries.extend(own.into_iter().filter(|(key, _)| keys.insert(key.clone())));
    Ok(entries)
}

fn merge_into<'i>(
    entries: &mut Entries<'i>,
    keys: &mut HashSet<Cow<'i, str>>,
    from: Node<'i>,
) -> Result<(), SyntaxError> {
    match from.value {
        Value::Mapping(new) => {
            entries.extend(new.into_iter().filter(|(key, _)| keys.insert(key.clone())));
            Ok(())
        }
        Value::Sequence(mappings) => mappings
            .into_iter()
            .try_for_each(|mapping| merge_into(entries, keys, mapping)),
        _ => Err(SyntaxError::new(
            from.line,
            "<< takes a mapping or a list of mappings",
        )),
    }
}

/// Resolves the type of a plain scalar.
fn resolve(text: Cow<'_, str>) -> Value<'_> {
    match text.as_ref() {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        other if typed_scalar(other).is_some() => Value::Ambiguous(text),
        other => number(other).unwrap_or(Value::Text(text)),
    }
}

/// The YAML 1.1 boolean or integer value of a scalar that is a string in YAML 1.2.
pub(crate) fn typed_scalar(text: &str) -> Option<Value<'static>> {
    match text {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some(Value::Bool(true)),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Some(Value::Bool(false)),
        _ if !text.starts_with(|first| matches!(first, '0'..='9' | '+' | '-')) => None,
        _ if number(text).is_some() => None,
        _ => integer(&text.replace('_', "").to_ascii_lowercase()).map(Value::Integer),
    }
}

/// An integer with an optional sign, in the base that its prefix names. A leading zero means octal.
fn integer(text: &str) -> Option<i64> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let (radix, digits) = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8)]
        .into_iter()
        .find_map(|(prefix, radix)| Some((radix, unsigned.strip_prefix(prefix)?)))
        .unwrap_or((10, unsigned));
    let magnitude = i64::try_from(u64::from_str_radix(digits, radix).ok()?).ok()?;
    let sign = if text.starts_with('-') { -1 } else { 1 };
    Some(sign * magnitude)
}

fn number(text: &str) -> Option<Value<'static>> {
    if let Some(hex) = text.strip_prefix("0x") {
        return u64::from_str_radix(hex, 16).ok().map(Value::Unsigned);
    }
    if let Some(octal) = text.strip_prefix("0o") {
        return u64::from_str_radix(octal, 8).ok().map(Value::Unsigned);
    }
    // Rust also parses `inf`, `nan` and the like, which are strings here.
    if !text.bytes().any(|byte| byte.is_ascii_digit())
        || !text
            .bytes()
            .all(|byte| matches!(byte, b'0'..=b'9' | b'+' | b'-' | b'.' | b'e' | b'E'))
    {
        return None;
    }
    integer(text)
        .map_or_else(|| text.parse(), Ok)
        .map(Value::Integer)
        .or_else(|_| text.parse().map(Value::Unsigned))
        .or_else(|_| text.parse().map(Value::Float))
        .ok()
}

#[cfg(test)]
mod tests;
