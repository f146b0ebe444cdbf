// SPDX-License-Identifier: Apache-2.0
//! Kubernetes label selectors, as objects and as text.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::fields::is_default;

/// A label selector. An empty one matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LabelSelector {
    /// Labels that must have these values.
    #[serde(skip_serializing_if = "is_default")]
    pub match_labels: BTreeMap<String, String>,
    /// Requirements that must all hold.
    #[serde(skip_serializing_if = "is_default")]
    pub match_expressions: Vec<Requirement>,
}

/// An entry of `matchExpressions`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Requirement {
    /// The label's key.
    pub key: String,
    /// `In`, `NotIn`, `Exists` or `DoesNotExist`.
    pub operator: String,
    /// The values for `In` and `NotIn`.
    #[serde(skip_serializing_if = "is_default")]
    pub values: Vec<String>,
}

/// Why a selector is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectorError {
    /// A key has the wrong syntax.
    #[error("{0:?} is not a valid label key")]
    Key(String),
    /// A value has the wrong syntax.
    #[error("{0:?} is not a valid label value")]
    Value(String),
    /// An operator is unknown.
    #[error("{0:?} is not a valid label selector operator: use In, NotIn, Exists or DoesNotExist")]
    Operator(String),
    /// A requirement has values that its operator does not take, or lacks them.
    #[error(
        "the requirement for {0:?} must have values with In and NotIn, and none with Exists and DoesNotExist"
    )]
    Values(String),
}

impl LabelSelector {
    /// Checks keys, values and operators as the API server does for its own kinds.
    pub fn validate(&self) -> Result<(), SelectorError> {
        for (key, value) in &self.match_labels {
            validate_label(key, std::slice::from_ref(value))?;
        }
        for Requirement {
            key,
            operator,
            values,
        } in &self.match_expressions
        {
            validate_label(key, values)?;
            let takes_values = match operator.as_str() {
                "In" | "NotIn" => true,
                "Exists" | "DoesNotExist" => false,
                _ => return Err(SelectorError::Operator(operator.clone())),
            };
            if takes_values == values.is_empty() {
                return Err(SelectorError::Values(key.clone()));
            }
        }
        Ok(())
    }

    /// Whether the labels meet every requirement. An unknown operator matches nothing.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.match_labels
            .iter()
            .all(|(key, value)| labels.get(key) == Some(value))
            && self.match_expressions.iter().all(
                |Requirement {
                     key,
                     operator,
                     values,
                 }| {
                    let value = labels.get(key);
                    match operator.as_str() {
                        "In" => value.is_some_and(|value| values.contains(value)),
                        "NotIn" => value.is_none_or(|value| !values.contains(value)),
                        "Exists" => value.is_some(),
                        "DoesNotExist" => value.is_none(),
                        _ => false,
                    }
                },
            )
    }
}

/// Parses the syntax of `kubectl --selector`, for example `a=b,c in (d,e),!f`.
impl FromStr for LabelSelector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        let mut selector = Self::default();
        if !text.trim().is_empty() {
            let mut in_list = false;
            let terms = text.split(|c| {
                in_list = c == '(' || in_list && c != ')';
                c == ',' && !in_list
            });
            selector.match_expressions = terms.map(|term| parse_requirement(term.trim())).collect();
        }
        selector.validate().map(|()| selector)
    }
}

/// Text that has none of the known forms becomes a key, which validation then refuses.
fn parse_requirement(term: &str) -> Requirement {
    let list = term
        .strip_suffix(')')
        .and_then(|term| term.split_once('('))
        .and_then(
            |(head, values)| match head.trim_end().split_once(char::is_whitespace)? {
                (key, operator) if operator.trim() == "in" => {
                    Some((key, "In", values.split(',').collect()))
                }
                (key, operator) if operator.trim() == "notin" => {
                    Some((key, "NotIn", values.split(',').collect()))
                }
                _ => None,
            },
        );
    let comparison = [("!=", "NotIn"), ("==", "In"), ("=", "In")]
        .into_iter()
        .find_map(|(sign, operator)| {
            term.split_once(sign)
                .map(|(key, value)| (key, operator, vec![value]))
        });
    let (key, operator, values) =
        list.or(comparison)
            .unwrap_or_else(|| match term.strip_prefix('!') {
                Some(key) => (key, "DoesNotExist", Vec::new()),
                None => (term, "Exists", Vec::new()),
            });
    let values = values
        .into_iter()
        .map(|value| value.trim().into())
        .collect();
    Requirement {
        key: key.trim().into(),
        operator: operator.into(),
        values,
    }
}

fn validate_label(key: &str, values: &[String]) -> Result<(), SelectorError> {
    let valid_key = match key.split_once('/') {
        Some((prefix, name)) => is_subdomain(prefix) && is_label_name(name),
        None => is_label_name(key),
    };
    if !valid_key {
        return Err(SelectorError::Key(key.into()));
    }
    match values
        .iter()
        .find(|value| !value.is_empty() && !is_label_name(value))
    {
        Some(value) => Err(SelectorError::Value(value.clone())),
        None => Ok(()),
    }
}

fn is_label_name(text: &str) -> bool {
    text.len() <= 63 && is_word(text, |c| c.is_ascii_alphanumeric(), "-_.")
}

/// Whether the text is a DNS subdomain (RFC 1123), as the names of most objects must be.
pub fn is_subdomain(text: &str) -> bool {
    text.len() <= 253
        && text
            .split('.')
            .all(|label| is_word(label, |c| c.is_ascii_lowercase() || c.is_ascii_digit(), "-"))
}

fn is_word(text: &str, is_letter: fn(char) -> bool, inner: &str) -> bool {
    text.starts_with(is_letter)
        && text.ends_with(is_letter)
        && text.chars().all(|c| is_letter(c) || inner.contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selector_text_matches_as_in_kubectl() {
        let labels = BTreeMap::from([
            ("a".into(), "b".into()),
            ("example.com/c".into(), String::new()),
        ]);
        for text in [
            "",
            "a",
            "a=b",
            "a == b",
            "a!=c",
            "x!=y",
            "a in (c, b),!x",
            "x notin (y),example.com/c=",
        ] {
            assert!(
                text.parse::<LabelSelector>().unwrap().matches(&labels),
                "{text}"
            );
        }
        for text in [
            "x",
            "!a",
            "a=c",
            "a!=b",
            "a notin (c,b)",
            "x in (y)",
            "a=b,x",
        ] {
            assert!(
                !text.parse::<LabelSelector>().unwrap().matches(&labels),
                "{text}"
            );
        }
        for text in [
            "a=b,",
            "a b",
            "a in (b",
            "a within (b)",
            "=b",
            "a=b=c",
            "A.com/x",
            "a/b/c",
            "a=-b",
        ] {
            assert!(text.parse::<LabelSelector>().is_err(), "{text}");
        }
    }
}
