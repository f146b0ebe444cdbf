// SPDX-License-Identifier: Apache-2.0
//! The label selectors of Linkerd's policy resources.

use std::collections::BTreeMap;

use kinds::LabelSelector;
use kinds::labels::{Requirement, Selector};

use crate::problem::Problems;

/// The labels of an object.
pub(crate) type Labels = BTreeMap<String, String>;

/// Reports invalid expressions and omits them. The result then selects everything that may have been meant, so the caller
/// may use it only to deny.
pub(crate) fn parse(selector: &LabelSelector, at: &str, problems: &mut Problems) -> Selector {
    let labels = selector.match_labels.iter().flatten();
    let labels = labels.map(|(key, value)| Requirement::equals(key, value));

    let expressions = selector.match_expressions.iter().flatten().enumerate();
    let expressions = expressions.filter_map(|(index, expression)| {
        let field = format!("{at}.matchExpressions[{index}]");
        Requirement::from_expression(expression)
            .map_err(|error| problems.add(field, error.to_string()))
            .ok()
    });

    labels.chain(expressions).collect()
}
