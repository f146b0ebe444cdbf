// SPDX-License-Identifier: Apache-2.0
//! The values that a user gives, in files and in the syntax of Helm's `--set`.

use std::str::Chars;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Error, documents};

const DEFAULTS: &str = include_str!("../../../deploy/chart/values.yaml");
const MAX_LIST_INDEX: usize = 1023;
const MAX_DEPTH: usize = 30;

/// A map, without the chart's defaults. A later value replaces an earlier one, and maps are merged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Values(Value);

/// How the right side of an assignment is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Typing {
    /// Integers, booleans and `null` are recognized.
    Inferred,
    Text,
}

impl Default for Values {
    fn default() -> Self {
        Self(json!({}))
    }
}

impl Values {
    /// Adds a values file.
    ///
    /// # Errors
    /// It is not YAML, or not a map.
    pub fn add_yaml(&mut self, yaml: &str) -> Result<(), Error> {
        for document in documents(yaml)? {
            if !document.is_object() {
                return Err(Error::Syntax("expected a map of values".to_owned()));
            }
            merge(&mut self.0, document);
        }
        Ok(())
    }

    /// Adds assignments such as `a.b=1,c[0].d=x,e={y,z}`. A backslash escapes the next character.
    ///
    /// `a.b=null` removes that key, so that its default applies. In a file, `null` removes the default, as in Helm.
    ///
    /// # Errors
    /// The syntax is wrong.
    pub fn set(&mut self, assignments: &str, typing: Typing) -> Result<(), Error> {
        let mut rest = assignments.chars();
        while !rest.as_str().is_empty() {
            let path = read_path(&mut rest)?;
            match (read_value(&mut rest, typing)?, &path[..]) {
                (Value::Null, [parents @ .., Step::Key(key)]) => {
                    let parent = parents
                        .iter()
                        .try_fold(&mut self.0, |value, step| step.find(value));
                    if let Some(Value::Object(fields)) = parent {
                        fields.remove(key);
                    }
                }
                (new, _) => {
                    *path
                        .iter()
                        .fold(&mut self.0, |value, step| step.find_or_create(value)) = new
                }
            }
        }
        Ok(())
    }

    /// The value at a JSON pointer, unless it is missing or `null`.
    pub fn get(&self, pointer: &str) -> Option<&Value> {
        self.0.pointer(pointer).filter(|value| !value.is_null())
    }

    /// The key of a list entry that is `null`, as an index beyond the end leaves one.
    pub fn first_gap(&self) -> Option<String> {
        first_gap(&self.0).map(|key| key.trim_start_matches('.').to_owned())
    }

    pub(crate) fn with_defaults(&self) -> Result<Value, Error> {
        let mut defaults = Self::default();
        defaults.add_yaml(DEFAULTS)?;
        overlay(&mut defaults.0, &self.0);
        Ok(defaults.0)
    }
}

fn first_gap(value: &Value) -> Option<String> {
    match value {
        Value::Object(fields) => fields
            .iter()
            .find_map(|(key, value)| Some(format!(".{key}{}", first_gap(value)?))),
        Value::Array(items) => items.iter().enumerate().find_map(|(index, item)| {
            let below = if item.is_null() {
                String::new()
            } else {
                first_gap(item)?
            };
            Some(format!("[{index}]{below}"))
        }),
        _ => None,
    }
}

fn merge(old: &mut Value, new: Value) {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => {
            for (key, value) in new {
                merge(old.entry(key).or_insert(Value::Null), value);
            }
        }
        (old, new) => *old = new,
    }
}

/// Like [`merge`], but a `null` removes a key that `old` has.
fn overlay(old: &mut Value, new: &Value) {
    let (Some(old), Some(new)) = (old.as_object_mut(), new.as_object()) else {
        return old.clone_from(new);
    };
    for (key, value) in new {
        if value.is_null() && old.get(key).is_some_and(|old| !old.is_null()) {
            old.remove(key);
        } else {
            overlay(old.entry(key).or_insert(Value::Null), value);
        }
    }
}

/// One part of the left side of an assignment.
enum Step {
    Key(String),
    Index(usize),
}

impl Step {
    fn find<'v>(&self, parent: &'v mut Value) -> Option<&'v mut Value> {
        match self {
            Self::Key(key) => parent.get_mut(key),
            Self::Index(index) => parent.get_mut(index),
        }
    }

    /// Replaces a parent of another type.
    fn find_or_create<'v>(&self, parent: &'v mut Value) -> &'v mut Value {
        match self {
            Self::Key(key) => {
                if !parent.is_object() {
                    *parent = json!({});
                }
                &mut parent[key]
            }
            Self::Index(index) => {
                let mut items = parent
                    .as_array_mut()
                    .map(std::mem::take)
                    .unwrap_or_default();
                items.resize(items.len().max(index + 1), Value::Null);
                *parent = items.into();
                &mut parent[index]
            }
        }
    }
}

/// Reads up to and including `=`.
fn read_path(rest: &mut Chars<'_>) -> Result<Vec<Step>, Error> {
    let mut path = Vec::new();
    let mut separator = Some('.');
    for _ in 0..MAX_DEPTH {
        match separator {
            Some('=') => return Ok(path),
            Some('.') => {
                let key;
                (key, separator) = read_until(rest, ".[=,");
                path.push(Step::Key(key));
            }
            Some('[') => {
                let index = read_until(rest, "]")
                    .0
                    .parse::<usize>()
                    .ok()
                    .filter(|index| *index <= MAX_LIST_INDEX);
                let index = index.ok_or_else(|| {
                    Error::Syntax(format!("an index must be from 0 to {MAX_LIST_INDEX}"))
                })?;
                path.push(Step::Index(index));
                separator = rest.next();
            }
            _ => {
                return Err(Error::Syntax(
                    "expected KEY=VALUE; write a comma in a value as \\,".to_owned(),
                ));
            }
        }
    }
    Err(Error::Syntax(format!(
        "a key must have fewer than {MAX_DEPTH} parts"
    )))
}

fn read_value(rest: &mut Chars<'_>, typing: Typing) -> Result<Value, Error> {
    let Some(list) = rest.as_str().strip_prefix('{') else {
        return Ok(scalar(read_until(rest, ",").0, typing));
    };

    *rest = list.chars();
    let mut items = Vec::new();
    loop {
        let (item, end) = read_until(rest, ",}");
        items.push(scalar(item, typing));
        match end {
            Some(',') => {}
            Some(_) if matches!(rest.next(), None | Some(',')) => return Ok(items.into()),
            _ => return Err(Error::Syntax("a list must end with }".to_owned())),
        }
    }
}

fn scalar(text: String, typing: Typing) -> Value {
    match &*text.to_ascii_lowercase() {
        _ if typing == Typing::Text => text.into(),
        "true" => true.into(),
        "false" => false.into(),
        "null" => Value::Null,
        digits if digits.len() > 1 && digits.starts_with('0') => text.into(),
        other => other.parse::<i64>().map_or(text.into(), Value::from),
    }
}

/// The text before the first of `ends`, and which one that is.
fn read_until(rest: &mut Chars<'_>, ends: &str) -> (String, Option<char>) {
    let mut text = String::new();
    loop {
        match rest.next() {
            Some('\\') => text.extend(rest.next()),
            Some(c) if !ends.contains(c) => text.push(c),
            end => return (text, end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(assignments: &str) -> Result<Values, Error> {
        let mut values = Values::default();
        values.set(assignments, Typing::Inferred).map(|()| values)
    }

    #[test]
    fn assignments_have_the_types_that_helm_gives_them() {
        let values = set(r"a.b=1,a.c\.d=x\,y=z,e[1].f=TRUE,g={0,007,1.5},h=").unwrap();
        assert_eq!(
            values.0,
            json!({"a": {"b": 1, "c.d": "x,y=z"}, "e": [null, {"f": true}], "g": [0, "007", "1.5"], "h": ""})
        );
    }

    #[test]
    fn malformed_assignments_are_refused() {
        for text in [
            "a",
            "a=1,b",
            "a[x]=1",
            "a[1024]=1",
            "a[0]b=1",
            "a={b",
            "a={b}c",
            &("a.".repeat(30) + "a=1"),
        ] {
            assert!(set(text).is_err(), "{text}");
        }
    }

    #[test]
    fn assigning_null_restores_the_default() {
        for (assignments, expected) in [
            ("a.b=1,a.c=2,a.b=null", json!({"a": {"c": 2}})),
            ("a=1,a=null,a=null", json!({})),
            ("a.b[0].c=null", json!({})),
            ("a[0].b=1,a[0].c=2,a[0].b=null", json!({"a": [{"c": 2}]})),
        ] {
            assert_eq!(set(assignments).unwrap().0, expected, "{assignments}");
        }
    }

    #[test]
    fn null_in_a_file_removes_the_default_each_time() {
        let mut values = set("ztunnel.requests.cpu=1").unwrap();
        for _ in 0..2 {
            values.add_yaml("ztunnel: {requests: {cpu: null}}").unwrap();
            assert_eq!(
                values.with_defaults().unwrap()["ztunnel"]["requests"],
                json!({"memory": "512Mi"})
            );
        }
    }
}
