// SPDX-License-Identifier: Apache-2.0
//! Reads JSON into types, with errors that name the field.

use std::ops::Deref;

use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use serde_path_to_error::{Path, Segment};

/// Prints as `workloads[3].name: invalid type: ...`.
pub(crate) type FieldError = serde_path_to_error::Error<serde_json::Error>;

/// As in Kubernetes, a `null` that the type has no place for counts as absent.
pub(crate) fn parse<T: DeserializeOwned>(json: &Value) -> Result<T, FieldError> {
    serde_path_to_error::deserialize(json).or_else(|_| {
        let mut json = json.clone();
        remove_nulls(&mut json);
        serde_path_to_error::deserialize(&json)
    })
}

/// Skips the fields of a wrong type. This is for manifests, whose validation reports such fields.
pub(crate) fn parse_leniently<T: DeserializeOwned + Default>(json: &Value) -> T {
    let mut json = json.clone();
    loop {
        match serde_path_to_error::deserialize(&json) {
            Ok(value) => return value,
            Err(error) if remove(&mut json, error.path()).is_some() => {}
            Err(_) => return T::default(),
        }
    }
}

fn remove_nulls(json: &mut Value) {
    match json {
        Value::Array(list) => list.iter_mut().for_each(remove_nulls),
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        _ => {}
    }
}

fn remove(mut json: &mut Value, path: &Path) -> Option<Value> {
    let mut segments = path.iter();
    let last = segments.next_back()?;
    for segment in segments {
        json = match segment {
            Segment::Seq { index } => json.get_mut(index)?,
            Segment::Map { key } => json.get_mut(key)?,
            _ => return None,
        };
    }

    match (json, last) {
        (Value::Array(list), Segment::Seq { index }) if *index < list.len() => {
            Some(list.remove(*index))
        }
        (Value::Object(fields), Segment::Map { key }) => fields.remove(key),
        _ => None,
    }
}

/// A value with the JSON that it was read from. It serializes as that JSON, so keys that `T` does not know are kept.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Verbatim<T> {
    pub(crate) value: T,
    pub(crate) json: Value,
}

impl<T> Deref for Verbatim<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<'de, T: DeserializeOwned> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let json = Value::deserialize(deserializer)?;
        let value = parse(&json).map_err(D::Error::custom)?;
        Ok(Self { value, json })
    }
}

impl<T> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.json.serialize(serializer)
    }
}

/// Adds the keys of the object `more` to `object`.
pub(crate) fn extended(mut object: Value, more: Value) -> Value {
    if let (Value::Object(object), Value::Object(more)) = (&mut object, more) {
        object.extend(more);
    }
    object
}

/// A value of any type as text for a person.
pub(crate) fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

#[cfg(test)]
#[track_caller]
pub(crate) fn typed<T: DeserializeOwned>(json: impl std::borrow::Borrow<Value>) -> T {
    parse(json.borrow()).unwrap()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kubernetes::Pod;

    #[test]
    fn a_null_counts_as_absent() {
        let pod: Pod = typed(json!({"metadata": {"name": "a", "labels": null}, "spec": null}));
        assert_eq!(pod.metadata.name, "a");
    }

    #[test]
    fn lenient_parsing_skips_only_the_fields_of_a_wrong_type() {
        let container = json!({"name": "app", "image": [], "args": ["--port", 80]});
        let pod: Pod =
            parse_leniently(&json!({"metadata": 7, "spec": {"containers": [container]}}));

        let container = &pod.spec.containers[0];
        assert_eq!((&*container.name, &*container.image), ("app", ""));
        assert_eq!(container.args, ["--port"]);
    }

    #[test]
    fn a_verbatim_value_keeps_unknown_keys() {
        let json = json!({"metadata": {"name": "a", "labels": null}, "new": [1]});
        assert_eq!(json!(typed::<Verbatim<Pod>>(&json)), json);
    }
}
