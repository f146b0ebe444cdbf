// SPDX-License-Identifier: Apache-2.0
//! A `spec` that is always readable, so that an object with a wrong one can be given a condition.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::resource::unknown_fields;

/// A `spec` and what is wrong with its fields.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Checked<T> {
    /// The default, if a field has the wrong type.
    pub value: T,
    pub errors: Vec<String>,
}

impl<'de, T: DeserializeOwned + Serialize + Default> Deserialize<'de> for Checked<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let raw = Value::deserialize(deserializer)?;
        Ok(match T::deserialize(&raw) {
            Ok(value) => {
                let unknown = unknown_fields(&json!({"spec": raw}), &json!({"spec": value}));
                let errors = unknown.iter().map(|path| format!("{path}: unknown field"));
                Self {
                    value,
                    errors: errors.collect(),
                }
            }
            Err(error) => Self {
                value: T::default(),
                errors: vec![format!("spec: {error}")],
            },
        })
    }
}
