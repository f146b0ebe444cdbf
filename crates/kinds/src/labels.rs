// SPDX-License-Identifier: Apache-2.0
//! Label selectors: validation by Kubernetes' rules, and matching.
//!
//! Only a valid selector can be matched. The caller decides what an invalid one means, and reports it.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::Deserialize;

use crate::kubernetes::{LabelSelector, LabelSelectorRequirement};
use crate::parse::check_subdomain;

/// A validated label selector. The default has no requirement, and so selects everything.
///
/// It deserializes from a `LabelSelector`, with [`Validation::Structure`]. An unknown field is an error, because a misspelt
/// one would select everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "StrictSelector")]
pub struct Selector(Vec<Requirement>);

/// A condition on one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    key: String,
    operator: Operator,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Operator {
    In(Vec<String>),
    NotIn(Vec<String>),
    Exists,
    DoesNotExist,
}

/// How much of a selector is checked. Each level includes the one before it.
///
/// The API server validates only the selectors of its own kinds. Others are in use with a value such as `team-*`, which
/// equals no label and leaves the rest of the selector meaningful.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Validation {
    /// The operators are known. Missing values are an empty list, and `Exists` and `DoesNotExist` ignore theirs.
    Operators,
    /// `In` and `NotIn` have values, and the other operators have none.
    Structure,
    /// Keys and values have the syntax of labels.
    Full,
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
    /// The requirement for this key has values that its operator does not take, or lacks them.
    #[error(
        "the requirement for {0:?} must have values with In and NotIn, and none with Exists and DoesNotExist"
    )]
    Values(String),
}

impl Selector {
    /// Checks keys, values and operators as the API server does for its own kinds.
    ///
    /// # Errors
    /// The first invalid requirement.
    pub fn parse(selector: &LabelSelector) -> Result<Self, SelectorError> {
        Self::parse_with(selector, Validation::Full)
    }

    /// Parses a selector with the given checks.
    ///
    /// # Errors
    /// The first requirement that fails them.
    pub fn parse_with(
        selector: &LabelSelector,
        validation: Validation,
    ) -> Result<Self, SelectorError> {
        let labels = selector.match_labels.iter().flatten();
        let mut requirements: Vec<_> = labels
            .map(|(key, value)| Requirement::equals(key, value))
            .collect();

        for expression in selector.match_expressions.iter().flatten() {
            let requirement = Requirement::read(expression)?;
            let has_values = expression.values.iter().flatten().next().is_some();
            if validation >= Validation::Structure && has_values != requirement.takes_values() {
                return Err(SelectorError::Values(requirement.key));
            }
            requirements.push(requirement);
        }

        if validation == Validation::Full {
            let requirements = requirements.into_iter();
            return requirements.map(Requirement::check_syntax).collect();
        }
        Ok(Self(requirements))
    }

    /// Whether the labels meet every requirement.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.0.iter().all(|requirement| requirement.matches(labels))
    }

    /// The keys that a selected object has, each with its possible values if those are limited.
    pub fn required_labels(&self) -> impl Iterator<Item = (&str, Option<&[String]>)> {
        self.0
            .iter()
            .filter_map(|Requirement { key, operator }| match operator {
                Operator::In(values) => Some((key.as_str(), Some(values.as_slice()))),
                Operator::Exists => Some((key.as_str(), None)),
                Operator::NotIn(_) | Operator::DoesNotExist => None,
            })
    }
}

impl From<Selector> for network_policy::Selector {
    fn from(selector: Selector) -> Self {
        let convert = |Requirement { key, operator }| network_policy::Requirement {
            key,
            is_negated: matches!(operator, Operator::NotIn(_) | Operator::DoesNotExist),
            values: match operator {
                Operator::In(values) | Operator::NotIn(values) => values,
                Operator::Exists | Operator::DoesNotExist => Vec::new(),
            },
        };
        Self(selector.0.into_iter().map(convert).collect())
    }
}

impl FromIterator<Requirement> for Selector {
    fn from_iter<T: IntoIterator<Item = Requirement>>(requirements: T) -> Self {
        Self(requirements.into_iter().collect())
    }
}

/// Parses the syntax of `kubectl --selector`, for example `a=b,c in (d,e),!f`.
impl FromStr for Selector {
    type Err = SelectorError;

    fn from_str(text: &str) -> Result<Self, SelectorError> {
        if text.trim().is_empty() {
            return Ok(Self::default());
        }

        let mut in_list = false;
        let terms = text.split(|c| {
            in_list = c == '(' || in_list && c != ')';
            c == ',' && !in_list
        });
        terms
            .map(|term| Requirement::from_term(term.trim()).check_syntax())
            .collect()
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StrictSelector {
    match_labels: Option<BTreeMap<String, String>>,
    match_expressions: Option<Vec<LabelSelectorRequirement>>,
}

impl TryFrom<StrictSelector> for Selector {
    type Error = SelectorError;

    fn try_from(selector: StrictSelector) -> Result<Self, SelectorError> {
        let selector = LabelSelector {
            match_labels: selector.match_labels,
            match_expressions: selector.match_expressions,
        };
        Self::parse_with(&selector, Validation::Structure)
    }
}

impl Requirement {
    /// The label must have this value.
    pub fn equals(key: &str, value: &str) -> Self {
        Self::new(key, Operator::In(vec![value.to_owned()]))
    }

    /// The label must be absent, or have another value.
    pub fn differs(key: &str, value: &str) -> Self {
        Self::new(key, Operator::NotIn(vec![value.to_owned()]))
    }

    /// Reads an entry of `matchExpressions`. Unlike [`Selector::parse`], it accepts an empty list of values and any text
    /// as key or value, as Linkerd does.
    ///
    /// # Errors
    /// If the expression has no defined meaning.
    pub fn from_expression(expression: &LabelSelectorRequirement) -> Result<Self, SelectorError> {
        let requirement = Self::read(expression)?;
        let is_defined = match expression.values.as_deref() {
            None => !requirement.takes_values(),
            Some([]) => true,
            Some(_) => requirement.takes_values(),
        };
        if !is_defined {
            return Err(SelectorError::Values(requirement.key));
        }
        Ok(requirement)
    }

    /// Whether the labels meet the requirement. An absent label is in no list.
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        let value = labels.get(&self.key);
        match &self.operator {
            Operator::In(values) => value.is_some_and(|value| values.contains(value)),
            Operator::NotIn(values) => value.is_none_or(|value| !values.contains(value)),
            Operator::Exists => value.is_some(),
            Operator::DoesNotExist => value.is_none(),
        }
    }

    fn new(key: &str, operator: Operator) -> Self {
        let key = key.to_owned();
        Self { key, operator }
    }

    fn read(expression: &LabelSelectorRequirement) -> Result<Self, SelectorError> {
        let values = || expression.values.clone().unwrap_or_default();
        let operator = match expression.operator.as_str() {
            "In" => Operator::In(values()),
            "NotIn" => Operator::NotIn(values()),
            "Exists" => Operator::Exists,
            "DoesNotExist" => Operator::DoesNotExist,
            unknown => return Err(SelectorError::Operator(unknown.to_owned())),
        };
        Ok(Self::new(&expression.key, operator))
    }

    fn takes_values(&self) -> bool {
        matches!(self.operator, Operator::In(_) | Operator::NotIn(_))
    }

    /// Text that has none of the known forms becomes a key, which validation then refuses.
    fn from_term(term: &str) -> Self {
        if let Some((head, list)) = term.strip_suffix(')').and_then(|term| term.split_once('('))
            && let Some((key, operator)) = head.split_once(char::is_whitespace)
        {
            let values = list.split(',').map(|value| value.trim().to_owned());
            match operator.trim() {
                "in" => return Self::new(key, Operator::In(values.collect())),
                "notin" => return Self::new(key, Operator::NotIn(values.collect())),
                _ => {}
            }
        }

        if let Some((key, value)) = term.split_once("!=") {
            Self::differs(key.trim(), value.trim())
        } else if let Some((key, value)) = term.split_once("==").or(term.split_once('=')) {
            Self::equals(key.trim(), value.trim())
        } else if let Some(key) = term.strip_prefix('!') {
            Self::new(key.trim(), Operator::DoesNotExist)
        } else {
            Self::new(term, Operator::Exists)
        }
    }

    fn check_syntax(self) -> Result<Self, SelectorError> {
        let is_valid_key = match self.key.split_once('/') {
            Some((prefix, name)) => check_subdomain(prefix).is_ok() && is_label_name(name),
            None => is_label_name(&self.key),
        };
        if !is_valid_key {
            return Err(SelectorError::Key(self.key));
        }

        if let Operator::In(values) | Operator::NotIn(values) = &self.operator {
            let is_invalid = |value: &&String| !value.is_empty() && !is_label_name(value);
            if let Some(value) = values.iter().find(is_invalid) {
                return Err(SelectorError::Value(value.clone()));
            }
        }
        Ok(self)
    }
}

fn is_label_name(text: &str) -> bool {
    let is_letter = |c: char| c.is_ascii_alphanumeric();
    text.len() <= 63
        && text.starts_with(is_letter)
        && text.ends_with(is_letter)
        && text.chars().all(|c| is_letter(c) || "-_.".contains(c))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn matches(text: &str) -> bool {
        let labels = BTreeMap::from([
            ("a".into(), "b".into()),
            ("example.com/c".into(), String::new()),
        ]);
        text.parse::<Selector>().unwrap().matches(&labels)
    }

    #[test]
    fn selector_text_matches_as_in_kubectl() {
        let selecting = ["", "a", "a=b", "a == b", "a!=c", "x!=y", "a in (c, b),!x"];
        for text in selecting.into_iter().chain(["x notin (y),example.com/c="]) {
            assert!(matches(text), "{text}");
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
            assert!(!matches(text), "{text}");
        }
    }

    #[test]
    fn malformed_selector_text_is_an_error() {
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
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_object_means_the_same_as_its_text() {
        let object = json!({"matchLabels": {"a": "b"}, "matchExpressions": [
            {"key": "c", "operator": "In", "values": ["1", "2"]},
            {"key": "d", "operator": "NotIn", "values": ["3"]},
            {"key": "e", "operator": "Exists", "values": []},
            {"key": "f", "operator": "DoesNotExist"},
        ]});
        let text = "a=b,c in (1,2),d!=3,e,!f".parse::<Selector>();
        assert_eq!(from_value::<Selector>(object).unwrap(), text.unwrap());
    }

    #[test]
    fn an_invalid_expression_is_an_error_that_names_its_cause() {
        let wrong_count = SelectorError::Values("a".into());
        for (key, operator, values, expected) in [
            (
                "a",
                "Is",
                json!(["b"]),
                SelectorError::Operator("Is".into()),
            ),
            ("a", "NotIn", json!([]), wrong_count.clone()),
            ("a", "In", json!(null), wrong_count.clone()),
            ("a", "DoesNotExist", json!(["b"]), wrong_count),
            ("", "DoesNotExist", json!([]), SelectorError::Key("".into())),
            ("a", "NotIn", json!(["*"]), SelectorError::Value("*".into())),
        ] {
            let expression = json!({"key": key, "operator": operator, "values": values});
            let selector = from_value(json!({"matchExpressions": [expression]})).unwrap();
            assert_eq!(Selector::parse(&selector), Err(expected));
        }
    }

    #[test]
    fn a_deserialized_selector_may_list_a_value_that_no_label_can_have() {
        let expression = json!({"key": "team", "operator": "In", "values": ["a", "team-*"]});
        let selector: Selector = from_value(json!({"matchExpressions": [expression]})).unwrap();

        let team = |name: &str| BTreeMap::from([("team".to_owned(), name.to_owned())]);
        assert!(selector.matches(&team("a")));
        assert!(!selector.matches(&team("team-b")));
    }

    #[test]
    fn a_misspelt_field_does_not_select_everything() {
        let error = from_value::<Selector>(json!({"matchLabel": {"a": "b"}})).unwrap_err();
        assert!(error.to_string().contains("`matchLabel`"), "{error}");
    }
}
