// SPDX-License-Identifier: Apache-2.0
//! A serde deserializer for the document tree. Errors have a line and a field path.
//!
//! As in Kubernetes, a field whose value is `null` counts as absent.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt;

use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;

use super::{Node, Step, Value, typed_scalar};

/// Failure to decode a tree into a typed object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct DecodeError {
    /// 0 when unknown.
    pub(crate) line: u32,
    /// The field path from the root.
    pub(crate) path: Vec<Step>,
    pub(crate) reason: String,
}

impl DecodeError {
    pub(crate) fn new(reason: String) -> Self {
        Self {
            line: 0,
            path: Vec::new(),
            reason,
        }
    }

    /// An error about `node`, which is at the path `fields`.
    pub(crate) fn at(node: &Node<'_>, fields: &[&str], reason: impl Into<String>) -> Self {
        let path = fields.iter().map(|field| Step::Field((*field).to_owned()));
        Self {
            line: node.line,
            path: path.collect(),
            reason: reason.into(),
        }
    }

    fn add_parent(&mut self, position: Position<'_>, line: u32) {
        if self.line == 0 {
            self.line = line;
        }
        self.path.insert(0, position.into());
    }

    /// The field path, as in `spec.rules[0].from`; None if the error concerns the whole object.
    pub(crate) fn field(&self) -> Option<String> {
        Some(field_path(&self.path)).filter(|field| !field.is_empty())
    }
}

/// Formats a field path, as in `spec.rules[0].from`.
pub(crate) fn field_path(steps: &[Step]) -> String {
    let mut field = String::new();
    for step in steps {
        match step {
            Step::Index(index) => field.push_str(&format!("[{index}]")),
            // Keys such as label names contain dots.
            Step::Field(name) if name.contains('.') => field.push_str(&format!("[{name:?}]")),
            Step::Field(name) if field.is_empty() => field.push_str(name),
            Step::Field(name) => field.push_str(&format!(".{name}")),
        }
    }
    field
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

impl std::error::Error for DecodeError {}

impl de::Error for DecodeError {
    fn custom<T: fmt::Display>(reason: T) -> Self {
        Self::new(reason.to_string())
    }

    fn invalid_type(found: de::Unexpected<'_>, expected: &dyn de::Expected) -> Self {
        let expected = describe_expected(expected);
        Self::new(format!("expected {expected}, found {found}"))
    }

    fn invalid_value(found: de::Unexpected<'_>, expected: &dyn de::Expected) -> Self {
        Self::invalid_type(found, expected)
    }
}

/// Replaces Rust's integer type names with user-facing descriptions.
fn describe_expected(expected: &dyn de::Expected) -> String {
    match expected.to_string().as_str() {
        "i8" | "i16" | "i32" | "i64" => "an integer".to_owned(),
        "u8" | "u16" | "u32" | "u64" => "a non-negative integer".to_owned(),
        other => other.to_owned(),
    }
}

/// Decodes a tree into a typed object.
pub(crate) fn decode<T: DeserializeOwned>(node: &Node<'_>) -> Result<T, DecodeError> {
    decode_with_ignored(node).map(|(decoded, _)| decoded)
}

/// A value for which the type has no field.
#[derive(Debug)]
pub(crate) struct IgnoredField {
    pub(crate) path: Vec<Step>,
    pub(crate) value: serde_json::Value,
}

/// Like [`decode`], but also returns the fields that the type ignored.
pub(crate) fn decode_with_ignored<T: DeserializeOwned>(
    node: &Node<'_>,
) -> Result<(T, Vec<IgnoredField>), DecodeError> {
    let ignored = RefCell::default();
    let deserializer = NodeDeserializer {
        node,
        ignored: &ignored,
    };
    let decoded = T::deserialize(deserializer).map_err(|mut error| {
        if error.line == 0 {
            error.line = node.line;
        }
        error
    })?;
    Ok((decoded, ignored.into_inner()))
}

#[derive(Clone, Copy)]
struct NodeDeserializer<'a, 'i> {
    node: &'a Node<'i>,
    ignored: &'a RefCell<Vec<IgnoredField>>,
}

/// The generic methods are compiled for each of several hundred types, so they leave all that they can to the others.
impl<'a, 'i> NodeDeserializer<'a, 'i> {
    /// Decodes a child node.
    fn child<'de, T: DeserializeSeed<'de>>(
        self,
        seed: T,
        position: Position<'_>,
    ) -> Result<T::Value, DecodeError> {
        let ignored_before = self.ignored_count();
        let mut decoded = seed.deserialize(self);
        self.locate_ignored(ignored_before, position);
        if let Err(error) = &mut decoded {
            error.add_parent(position, self.node.line);
        }
        decoded
    }

    fn ignored_count(self) -> usize {
        self.ignored.borrow().len()
    }

    fn locate_ignored(self, first: usize, position: Position<'_>) {
        for ignored in &mut self.ignored.borrow_mut()[first..] {
            ignored.path.insert(0, position.into());
        }
    }

    fn items(self, items: &'a [Node<'i>]) -> Items<'a, 'i> {
        Items {
            items: items.iter().enumerate(),
            ignored: self.ignored,
        }
    }

    fn entries(self, entries: &'a [(Cow<'i, str>, Node<'i>)]) -> Entries<'a, 'i> {
        Entries {
            entries: entries.iter(),
            value: None,
            ignored: self.ignored,
        }
    }

    /// The fields of a struct. `[]` is a common spelling of `{}`.
    fn fields(self) -> Option<Entries<'a, 'i>> {
        match &self.node.value {
            Value::Mapping(entries) => Some(self.entries(entries)),
            Value::Sequence(items) if items.is_empty() => Some(self.entries(&[])),
            _ => None,
        }
    }

    fn wrong_type(self, expected: &dyn de::Expected) -> DecodeError {
        let found = match &self.node.value {
            Value::Null => de::Unexpected::Unit,
            Value::Bool(value) => de::Unexpected::Bool(*value),
            Value::Integer(value) => de::Unexpected::Signed(*value),
            Value::Unsigned(value) => de::Unexpected::Unsigned(*value),
            Value::Float(value) => de::Unexpected::Float(*value),
            Value::Text(text) | Value::Ambiguous(text) => de::Unexpected::Str(text),
            Value::Sequence(_) => de::Unexpected::Seq,
            Value::Mapping(_) => de::Unexpected::Map,
        };
        de::Error::invalid_type(found, expected)
    }
}

/// Where a node is in its parent. Unlike a [`Step`], it needs no allocation.
#[derive(Clone, Copy)]
enum Position<'a> {
    Field(&'a str),
    Index(usize),
}

impl From<Position<'_>> for Step {
    fn from(position: Position<'_>) -> Self {
        match position {
            Position::Field(name) => Self::Field(name.to_owned()),
            Position::Index(index) => Self::Index(index),
        }
    }
}

/// Like kubectl, fields of these types also accept YAML 1.1 spellings and integers written as `80.0`.
macro_rules! typed_scalars {
    ($($method:ident)+) => {
        $(
            fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
                let value = match &self.node.value {
                    Value::Ambiguous(text) => typed_scalar(text),
                    Value::Float(number) => number.to_string().parse().ok().map(Value::Integer),
                    _ => None,
                };
                match value {
                    Some(Value::Bool(value)) => visitor.visit_bool(value),
                    Some(Value::Integer(value)) => visitor.visit_i64(value),
                    _ => self.deserialize_any(visitor),
                }
            }
        )+
    };
}

impl<'de> de::Deserializer<'de> for NodeDeserializer<'_, '_> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match &self.node.value {
            Value::Null => visitor.visit_unit(),
            Value::Bool(value) => visitor.visit_bool(*value),
            Value::Integer(value) => visitor.visit_i64(*value),
            Value::Unsigned(value) => visitor.visit_u64(*value),
            Value::Float(value) => visitor.visit_f64(*value),
            Value::Text(text) | Value::Ambiguous(text) => visitor.visit_str(text),
            Value::Sequence(items) => visitor.visit_seq(self.items(items)),
            Value::Mapping(entries) => visitor.visit_map(self.entries(entries)),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match self.fields() {
            Some(fields) => visitor.visit_map(fields),
            None => Err(self.wrong_type(&visitor)),
        }
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match &self.node.value {
            Value::Sequence(items) => visitor.visit_seq(self.items(items)),
            _ => Err(self.wrong_type(&visitor)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        match self.node.value {
            Value::Null => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        match self.node.text() {
            Some(text) => visitor.visit_enum(text.into_deserializer()),
            None => Err(DecodeError::new("expected a string".to_owned())),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        let value = de::Deserialize::deserialize(self)?;
        let path = Vec::new();
        self.ignored.borrow_mut().push(IgnoredField { path, value });
        visitor.visit_unit()
    }

    typed_scalars! {
        deserialize_bool deserialize_i32 deserialize_i64 deserialize_u16 deserialize_u32 deserialize_u64
    }

    forward_to_deserialize_any! {
        i8 i16 i128 u8 u128 f32 f64 char str string bytes byte_buf
        unit unit_struct tuple tuple_struct map identifier
    }
}

struct Items<'a, 'i> {
    items: std::iter::Enumerate<std::slice::Iter<'a, Node<'i>>>,
    ignored: &'a RefCell<Vec<IgnoredField>>,
}

impl<'de> de::SeqAccess<'de> for Items<'_, '_> {
    type Error = DecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, DecodeError> {
        let Some((index, node)) = self.items.next() else {
            return Ok(None);
        };
        let ignored = self.ignored;
        let item = NodeDeserializer { node, ignored };
        item.child(seed, Position::Index(index)).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.items.len())
    }
}

struct Entries<'a, 'i> {
    entries: std::slice::Iter<'a, (Cow<'i, str>, Node<'i>)>,
    value: Option<(&'a str, &'a Node<'i>)>,
    ignored: &'a RefCell<Vec<IgnoredField>>,
}

impl<'a, 'i> Entries<'a, 'i> {
    /// Moves to the next entry that is not null.
    fn advance(&mut self) -> Option<(&'a str, &'a Node<'i>)> {
        let (key, node) = self.entries.find(|(_, node)| !node.is_null())?;
        self.value = Some((key, node));
        self.value
    }
}

impl<'de> de::MapAccess<'de> for Entries<'_, '_> {
    type Error = DecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, DecodeError> {
        let Some((key, node)) = self.advance() else {
            return Ok(None);
        };
        match seed.deserialize(KeyDeserializer { key }) {
            Ok(decoded) => Ok(Some(decoded)),
            Err(mut error) => {
                error.add_parent(Position::Field(key), node.line);
                Err(error)
            }
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(
        &mut self,
        seed: V,
    ) -> Result<V::Value, DecodeError> {
        let (key, node) = self
            .value
            .take()
            .expect("broken invariant: a value is requested after its key");
        let ignored = self.ignored;
        NodeDeserializer { node, ignored }.child(seed, Position::Field(key))
    }
}

/// Keys are strings in the tree, so integer keys are parsed here.
struct KeyDeserializer<'a> {
    key: &'a str,
}

macro_rules! integer_keys {
    ($($method:ident => $visit:ident,)+) => {
        $(
            fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
                match self.key.parse() {
                    Ok(number) => visitor.$visit(number),
                    Err(_) => Err(DecodeError::new(format!("expected a number as key, found {:?}", self.key))),
                }
            }
        )+
    };
}

impl<'de> de::Deserializer<'de> for KeyDeserializer<'_> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_str(self.key)
    }

    integer_keys! {
        deserialize_i8 => visit_i8,
        deserialize_i16 => visit_i16,
        deserialize_i32 => visit_i32,
        deserialize_i64 => visit_i64,
        deserialize_u8 => visit_u8,
        deserialize_u16 => visit_u16,
        deserialize_u32 => visit_u32,
        deserialize_u64 => visit_u64,
    }

    forward_to_deserialize_any! {
        bool i128 u128 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct
        seq tuple tuple_struct map struct enum identifier ignored_any
    }
}
