// SPDX-License-Identifier: Apache-2.0
//! Label selectors.

use std::collections::BTreeMap;

use kinds::LabelSelector;

use crate::problem::Problems;

/// The labels of an object.
pub(crate) type Labels = BTreeMap<String, String>;

/// A validated label selector. The default selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Selector(Vec<Requirement>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Requirement {
    key: String,
    /// `None` for any value.
    values: Option<Vec<String>>,
    negated: bool,
}

impl Selector {
    /// Reports and omits invalid expressions, so the result may select more than was meant.
    pub(crate) fn parse(selector: &LabelSelector, at: &str, problems: &mut Problems) -> Self {
        let labels = selector.match_labels.iter().flatten();
        let labels = labels.map(|(key, value)| Requirement {
            key: key.clone(),
            values: Some(vec![value.clone()]),
            negated: false,
        });
        let mut requirements: Vec<_> = labels.collect();
        for (index, expression) in selector.match_expressions.iter().flatten().enumerate() {
            let operator = expression.operator.as_str();
            let values = match (operator, expression.values.as_deref()) {
                ("In" | "NotIn", Some(values)) => Some(values.to_vec()),
                ("Exists" | "DoesNotExist", None | Some([])) => None,
                _ => {
                    let reason =
                        "must be In or NotIn with values, or Exists or DoesNotExist without";
                    problems.add(format!("{at}.matchExpressions[{index}]"), reason);
                    continue;
                }
            };
            requirements.push(Requirement {
                key: expression.key.clone(),
                values,
                negated: matches!(operator, "NotIn" | "DoesNotExist"),
            });
        }
        Self(requirements)
    }

    pub(crate) fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|requirement| {
            let values = requirement.values.as_ref();
            let value = labels.get(&requirement.key);
            value.is_some_and(|value| values.is_none_or(|values| values.contains(value)))
                != requirement.negated
        })
    }
}
