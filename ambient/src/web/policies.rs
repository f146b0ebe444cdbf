// SPDX-License-Identifier: Apache-2.0
//! The authorization policies that ztunnel applies to a workload, with their rules as text. Pure.

use admin_api::mesh::{Conditions, MatchValue, PolicyScope};

use super::topology::{Node, Topology};
use crate::gateway_config::policies::rule_text;
pub(super) use crate::gateway_config::policies::{AppliedPolicy, l7};
use crate::json::text;

/// The policies that ztunnel enforces on connections to a workload.
pub(super) fn l4(node: &Node, topology: &Topology) -> Vec<AppliedPolicy> {
    let applying = topology.policies.iter().filter_map(|(name, policy)| {
        let scope = match policy.scope {
            _ if !node.in_mesh => return None,
            PolicyScope::Global => "mesh",
            PolicyScope::Namespace if policy.namespace == node.namespace => "namespace",
            _ if node.selected_by.contains(name) => "selector",
            _ => return None,
        };
        Some(AppliedPolicy {
            namespace: policy.namespace.clone(),
            name: policy.name.clone(),
            layer: "L4",
            action: policy.action.to_string().to_uppercase(),
            dry_run: policy.dry_run,
            scope: scope.to_owned(),
            rules: policy
                .rules
                .iter()
                .map(|rule| rule_text(rule, l4_conditions))
                .collect(),
        })
    });
    applying.collect()
}

fn l4_conditions(entry: &Conditions) -> Vec<String> {
    let value_text = |value: &MatchValue| match value {
        MatchValue::Exact(exact) => exact.to_string(),
        MatchValue::Prefix(prefix) => format!("{prefix}*"),
        MatchValue::Suffix(suffix) => format!("*{suffix}"),
        MatchValue::Presence(_) => "*".to_owned(),
        MatchValue::Other(other) => text(other),
    };
    let conditions = entry.iter().map(|(attribute, values)| {
        format!(
            "{attribute} [{}]",
            Vec::from_iter(values.iter().map(value_text)).join(", ")
        )
    });
    conditions.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::typed;

    #[test]
    fn an_empty_rule_matches_anything_and_an_empty_clause_nothing() {
        let (a, b) = (
            json!({"namespaces": [{"Suffix": "a"}]}),
            json!({"principals": [{"Presence": []}]}),
        );
        for (rule, expected) in [
            (json!([]), "anything"),
            (json!([[]]), "never matches"),
            (json!([[a, b]]), "(namespaces [*a] or principals [*])"),
        ] {
            assert_eq!(rule_text(&typed::<Vec<_>>(rule), l4_conditions), expected);
        }
    }
}
