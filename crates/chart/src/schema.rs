// SPDX-License-Identifier: Apache-2.0
//! Validates values against `values.schema.json`. A keyword of JSON Schema that is not implemented here fails the tests.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use regex::bytes::RegexBuilder;
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::Error;

static ROOT: LazyLock<Schema> = LazyLock::new(|| {
    serde_json::from_str(include_str!("../../../deploy/chart/values.schema.json"))
        .expect("broken invariant: the chart's schema has only supported keywords")
});

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Schema {
    #[serde(rename = "$schema")]
    _dialect: String,
    /// Beside a `pattern`, it is the same rule in words.
    description: Option<String>,
    #[serde(rename = "$ref")]
    reference: Option<String>,
    definitions: BTreeMap<String, Self>,
    /// A name, or a list of names.
    #[serde(rename = "type")]
    types: Option<Value>,
    #[serde(rename = "enum")]
    choices: Vec<Value>,
    #[serde(rename = "const")]
    constant: Option<Value>,
    any_of: Vec<Self>,
    not: Option<Box<Self>>,
    pattern: Option<String>,
    minimum: Option<f64>,
    maximum: Option<f64>,
    items: Option<Box<Self>>,
    min_items: usize,
    properties: BTreeMap<String, Self>,
    additional_properties: Option<Additional>,
    property_names: Option<Box<Self>>,
    required: Vec<String>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Additional {
    Allowed(bool),
    Matching(Box<Schema>),
}

pub(crate) fn validate(values: &Value) -> Result<(), Error> {
    let problems = ROOT.problems(values, "");
    if problems.is_empty() {
        Ok(())
    } else {
        Err(Error::InvalidValues(problems))
    }
}

fn resolve(reference: &str) -> &'static Schema {
    let segments = Vec::from_iter(reference.split('/').skip(1));
    segments
        .as_chunks()
        .0
        .iter()
        .fold(&ROOT, |schema, [group, name]| match *group {
            "definitions" => &schema.definitions[*name],
            _ => &schema.properties[*name],
        })
}

impl Schema {
    fn problems(&self, value: &Value, path: &str) -> Vec<String> {
        if let Some(reference) = &self.reference {
            return resolve(reference).problems(value, path);
        }
        if let Some(problem) = self
            .type_problem(value)
            .or_else(|| self.value_problem(value))
        {
            return vec![format!("{path}: {problem}")];
        }
        if let Some(last) = self.any_of.last()
            && !self.any_of.iter().any(|schema| schema.accepts(value))
        {
            return last.problems(value, path);
        }

        match (value, &self.items) {
            (Value::Object(fields), _) => self.field_problems(fields, path),
            (Value::Array(items), Some(schema)) => {
                let items = items.iter().enumerate();
                items
                    .flat_map(|(index, item)| schema.problems(item, &format!("{path}[{index}]")))
                    .collect()
            }
            _ => Vec::new(),
        }
    }

    fn accepts(&self, value: &Value) -> bool {
        self.problems(value, "").is_empty()
    }

    fn type_problem(&self, value: &Value) -> Option<String> {
        let expected = match self.types.as_ref()? {
            Value::Array(names) => Vec::from_iter(names.iter().filter_map(Value::as_str)),
            name => Vec::from_iter(name.as_str()),
        };
        let actual = match value {
            Value::Null => "null",
            Value::Bool(_) => "boolean",
            Value::Number(number) if number.is_f64() || expected.contains(&"number") => "number",
            Value::Number(_) => "integer",
            Value::String(_) => "string",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let needs_quotes = expected == ["string"] && (value.is_number() || value.is_boolean());
        let hint = if needs_quotes {
            "; quote it, or use --set-string"
        } else {
            ""
        };
        (!expected.contains(&actual))
            .then(|| format!("expected {}, not {actual}{hint}", expected.join(" or ")))
    }

    fn value_problem(&self, value: &Value) -> Option<String> {
        let choices = Vec::from_iter(
            self.choices
                .iter()
                .chain(&self.constant)
                .map(Value::to_string),
        );
        if !choices.is_empty() && !choices.contains(&value.to_string()) {
            return Some(format!(
                "{value} is not supported; expected {}",
                choices.join(" or ")
            ));
        }
        if self
            .not
            .as_ref()
            .is_some_and(|schema| schema.accepts(value))
        {
            return Some(format!("{value} is reserved"));
        }

        match value {
            Value::String(text) => {
                let pattern = self.pattern.as_ref()?;
                let regex = RegexBuilder::new(pattern).unicode(false).build();
                let matches = regex.is_ok_and(|regex| regex.is_match(text.as_bytes()));
                (!matches).then(|| match &self.description {
                    Some(description) => format!("expected {description}, not {value}"),
                    None => format!("{value} does not match {pattern}"),
                })
            }
            Value::Number(number) => match (number.as_f64()?, self.minimum, self.maximum) {
                (number, Some(minimum), _) if number < minimum => {
                    Some(format!("must be at least {minimum}"))
                }
                (number, _, Some(maximum)) if number > maximum => {
                    Some(format!("must be at most {maximum}"))
                }
                _ => None,
            },
            Value::Array(items) if items.len() < self.min_items => {
                Some(format!("needs at least {} items", self.min_items))
            }
            _ => None,
        }
    }

    fn field_problems(&self, fields: &Map<String, Value>, path: &str) -> Vec<String> {
        let path_of = |key: &str| {
            if path.is_empty() {
                key.to_owned()
            } else {
                format!("{path}.{key}")
            }
        };
        let missing = self
            .required
            .iter()
            .filter(|key| !fields.contains_key(*key));
        let mut problems =
            Vec::from_iter(missing.map(|key| format!("{}: needs a value", path_of(key))));

        for (key, value) in fields {
            if let Some(names) = &self.property_names {
                problems.extend(names.problems(&key.as_str().into(), path));
            }
            match (self.properties.get(key), &self.additional_properties) {
                (Some(schema), _) => problems.extend(schema.problems(value, &path_of(key))),
                (None, Some(Additional::Matching(schema))) => {
                    problems.extend(schema.problems(value, &path_of(key)))
                }
                (None, Some(Additional::Allowed(false))) => {
                    let hint = self
                        .suggestion(key)
                        .map(|known| format!("; did you mean {known}?"))
                        .unwrap_or_default();
                    problems.push(format!(
                        "{}: the chart has no such value{hint}",
                        path_of(key)
                    ));
                }
                (None, _) => {}
            }
        }
        problems
    }

    fn suggestion(&self, unknown: &str) -> Option<&str> {
        // Istio's charts have one more level.
        if unknown == "resources" && self.properties.contains_key("requests") {
            return Some("requests or limits");
        }
        let mut keys = self.properties.keys().map(String::as_str);
        keys.find(|known| strsim::normalized_damerau_levenshtein(known, unknown) > 0.7)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Typing, Values};

    #[test]
    fn all_problems_are_reported_with_their_paths() {
        let mut values = Values::default();
        values
            .set(
                "cni.healthPort=0,image.tag=1,istiod.replica=3,logLevel=warning,ztunnel.podLabels.app=a,ztunnel.resources.a=1",
                Typing::Inferred,
            )
            .unwrap();
        let error = super::validate(&values.with_defaults().unwrap()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "cni.healthPort: must be at least 1
image.tag: expected string, not integer; quote it, or use --set-string
istiod.replica: the chart has no such value; did you mean replicas?
logLevel: expected off, error, warn, info, debug or trace, or a list such as info,xds=debug, not \"warning\"
ztunnel.podLabels: \"app\" is reserved
ztunnel.resources: the chart has no such value; did you mean requests or limits?"
        );
    }
}
