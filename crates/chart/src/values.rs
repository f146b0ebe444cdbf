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
    /// # Errors
    /// The syntax is wrong.
    pub fn set(&mut self, assignments: &str, typing: Typing) -> Result<(), Error> {
        self.set_over(assignments, typing, &Self::default())
    }

    /// Like [`Self::set`], but an index changes a copy of the list in `earlier`, unless these values have that list.
    ///
    /// # Errors
    /// The syntax is wrong.
    pub fn set_over(
        &mut self,
        assignments: &str,
        typing: Typing,
        earlier: &Self,
    ) -> Result<(), Error> {
        let mut rest = assignments.chars();
        while !rest.as_str().is_empty() {
            let slot = read_key(&mut self.0, &earlier.0, &mut rest)?;
            *slot = read_value(&mut rest, typing)?;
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

    /// These values on top of those of an earlier run. A `null` forgets the earlier value, so that the default applies.
    #[must_use]
    pub fn over(&self, mut earlier: Self) -> Self {
        overlay(&mut earlier.0, &self.0);
        earlier
    }

    pub(crate) fn with_defaults(&self) -> Result<Value, Error> {
        let mut defaults = Self::default();
        defaults.add_yaml(DEFAULTS)?;
        Ok(self.over(defaults).0)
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

/// Reads up to and including `=`, and creates the maps and lists on the way.
fn read_key<'v>(
    mut slot: &'v mut Value,
    mut earlier: &Value,
    rest: &mut Chars<'_>,
) -> Result<&'v mut Value, Error> {
    let mut separator = Some('.');
    for _ in 0..MAX_DEPTH {
        match separator {
            Some('=') => return Ok(slot),
            Some('.') => {
                let key;
                (key, separator) = read_until(rest, ".[=,");
                if !slot.is_object() {
                    *slot = json!({});
                }
                earlier = &earlier[&key];
                slot = &mut slot[key];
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
                let mut items = slot
                    .as_array()
                    .or(earlier.as_array())
                    .cloned()
                    .unwrap_or_default();
                earlier = &Value::Null;
                items.resize(items.len().max(index + 1), Value::Null);
                *slot = items.into();
                slot = &mut slot[index];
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
    fn null_forgets_an_earlier_value() {
        let values = set("logLevel=null,istiod.replicas=3")
            .unwrap()
            .over(set("logLevel=debug,istiod.env.A=b").unwrap());
        assert_eq!(
            values.0,
            json!({"istiod": {"replicas": 3, "env": {"A": "b"}}})
        );
    }
}
