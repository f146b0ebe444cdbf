// SPDX-License-Identifier: Apache-2.0
//! The nodes that a DaemonSet runs on: node selector, required node affinity and tolerations.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{NodeAffinity, NodeSelectorRequirement, Taint, Toleration};
use serde::Deserialize;

use crate::kubernetes::LabelSelectorRequirement;
use crate::labels::Requirement;

type Labels = BTreeMap<String, String>;

/// These taints follow a node's conditions. The DaemonSet controller adds tolerations for them, or they end by themselves.
const CONDITION_TAINT_PREFIX: &str = "node.kubernetes.io/";

/// The fields of a pod spec that choose nodes.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Placement {
    node_selector: Option<Labels>,
    affinity: Affinity,
    tolerations: Vec<Toleration>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Affinity {
    node_affinity: NodeAffinity,
}

/// The fields of a Node that a [`Placement`] depends on.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Node {
    metadata: NodeMetadata,
    spec: NodeSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeMetadata {
    name: String,
    labels: Labels,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    taints: Vec<Taint>,
}

impl Node {
    /// `metadata.name`.
    pub fn name(&self) -> &str {
        &self.metadata.name
    }
}

impl Placement {
    /// Whether a DaemonSet starts a new pod on the node.
    pub fn admits(&self, node: &Node) -> bool {
        let is_tolerated = |taint: &Taint| {
            taint.effect == "PreferNoSchedule"
                || taint.key.starts_with(CONDITION_TAINT_PREFIX)
                || self
                    .tolerations
                    .iter()
                    .any(|toleration| tolerates(toleration, taint))
        };
        self.selects(node) && node.spec.taints.iter().all(is_tolerated)
    }

    /// Whether the node selector and the required node affinity match. An unknown operator counts as a match.
    pub fn selects(&self, node: &Node) -> bool {
        let labels = &node.metadata.labels;
        let mut required_labels = self.node_selector.iter().flatten();
        if !required_labels.all(|(key, value)| labels.get(key) == Some(value)) {
            return false;
        }

        let Some(affinity) = &self
            .affinity
            .node_affinity
            .required_during_scheduling_ignored_during_execution
        else {
            return true;
        };
        let fields = Labels::from([("metadata.name".to_owned(), node.name().to_owned())]);
        affinity.node_selector_terms.iter().any(|term| {
            let on_labels = term.match_expressions.as_deref().unwrap_or_default();
            let on_fields = term.match_fields.as_deref().unwrap_or_default();
            let is_empty = on_labels.is_empty() && on_fields.is_empty();
            !is_empty
                && on_labels
                    .iter()
                    .all(|requirement| is_met(requirement, labels))
                && on_fields
                    .iter()
                    .all(|requirement| is_met(requirement, &fields))
        })
    }
}

fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let covers = |given: Option<&str>, actual: &str| {
        given.is_none_or(|given| given.is_empty() || given == actual)
    };
    let has_value = toleration.value.as_deref().unwrap_or_default()
        == taint.value.as_deref().unwrap_or_default();
    covers(toleration.key.as_deref(), &taint.key)
        && covers(toleration.effect.as_deref(), &taint.effect)
        && (toleration.operator.as_deref() == Some("Exists") || has_value)
}

/// A node selector has the operators of a label selector, and `Gt` and `Lt`.
fn is_met(requirement: &NodeSelectorRequirement, labels: &Labels) -> bool {
    let number = |text: Option<&String>| text?.parse::<i64>().ok();
    let numbers = number(labels.get(&requirement.key))
        .zip(number(requirement.values.iter().flatten().next()));
    match requirement.operator.as_str() {
        "Gt" => numbers.is_some_and(|(actual, bound)| actual > bound),
        "Lt" => numbers.is_some_and(|(actual, bound)| actual < bound),
        operator => {
            let expression = LabelSelectorRequirement {
                key: requirement.key.clone(),
                operator: operator.to_owned(),
                values: requirement.values.clone(),
            };
            Requirement::from_expression(&expression)
                .map_or(true, |requirement| requirement.matches(labels))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn admits(pod: &Value, node: &Value) -> bool {
        Placement::deserialize(pod)
            .unwrap()
            .admits(&Node::deserialize(node).unwrap())
    }

    /// Asserts whether this pod spec selects node `a` with these labels.
    fn check(pod: Value, labels: Value, expected: bool) {
        let node = json!({"metadata": {"name": "a", "labels": labels}});
        assert_eq!(admits(&pod, &node), expected, "{pod} {node}");
    }

    #[test]
    fn a_taint_needs_a_toleration() {
        let taints = json!([
            {"key": "gpu", "value": "a", "effect": "NoSchedule"},
            {"key": "spot", "effect": "PreferNoSchedule"},
            {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"},
        ]);
        for (toleration, expected) in [
            (json!({"operator": "Exists"}), true),
            (json!({"key": "gpu", "value": "a"}), true),
            (json!({"key": "gpu"}), false),
            (json!({"key": "other", "operator": "Exists"}), false),
            (json!({"operator": "Exists", "effect": "NoExecute"}), false),
        ] {
            let pod = json!({"tolerations": [toleration]});
            assert_eq!(
                admits(&pod, &json!({"spec": {"taints": taints}})),
                expected,
                "{pod}"
            );
        }
    }

    #[test]
    fn node_selection_matches_the_scheduler() {
        let linux = json!({"nodeSelector": {"kubernetes.io/os": "linux"}});
        check(
            linux.clone(),
            json!({"kubernetes.io/os": "linux", "x": "y"}),
            true,
        );
        check(linux.clone(), json!({"kubernetes.io/os": "windows"}), false);
        check(linux, json!({}), false);
        check(json!({}), json!({}), true);
        let affinity = |terms: Value| {
            let required = json!({"nodeSelectorTerms": terms});
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}})
        };
        let affinity_with = |operator: &str, values: Value| {
            let requirement = json!({"key": "k", "operator": operator, "values": values});
            affinity(json!([{"matchExpressions": [requirement]}]))
        };
        for (operator, values, with_label, without_label) in [
            ("In", json!(["5", "6"]), true, false),
            ("In", json!(["6"]), false, false),
            ("NotIn", json!(["5"]), false, true),
            ("Exists", json!(null), true, false),
            ("DoesNotExist", json!(null), false, true),
            ("Gt", json!(["4"]), true, false),
            ("Gt", json!(["5"]), false, false),
            ("Lt", json!(["6"]), true, false),
            ("Near", json!(["5"]), true, true),
        ] {
            check(
                affinity_with(operator, values.clone()),
                json!({"k": "5"}),
                with_label,
            );
            check(affinity_with(operator, values), json!({}), without_label);
        }
        // Terms are ORed; the requirements within a term are ANDed.
        let name = |name: &str| json!({"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]});
        check(affinity(json!([name("b"), name("a")])), json!({}), true);
        check(affinity(json!([name("b")])), json!({}), false);
        check(affinity(json!([{}])), json!({}), false);
        let mut both = name("a");
        both["matchExpressions"] = json!([{"key": "k", "operator": "Exists"}]);
        check(affinity(json!([both])), json!({}), false);
    }
}
