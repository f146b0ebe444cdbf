// SPDX-License-Identifier: Apache-2.0
//! The authorization policies that apply to a workload, as the proxies have them, with their rules as text. Pure.

use serde_json::{Value, json};

use super::dumps::GatewayConfig;
use super::topology::{Node, Topology};
use crate::json::{items, text};

/// The policies that ztunnel enforces on connections to a workload.
pub(super) fn l4(node: &Node, topology: &Topology) -> Vec<Value> {
    let applying = topology.policies.iter().filter_map(|(name, policy)| {
        let scope = match policy["scope"].as_str()? {
            _ if !node.in_mesh => return None,
            "Global" => "mesh",
            "Namespace" if policy["namespace"] == *node.namespace => "namespace",
            _ if node.selected_by.contains(name) => "selector",
            _ => return None,
        };
        let rules = items(policy, "rules").into_iter();
        let rules = rules.map(|rule| rule_text(rule, l4_conditions));
        Some(json_of(name, "L4", policy, scope, rules.collect()))
    });
    applying.collect()
}

/// The policies that a waypoint or gateway enforces on all its traffic, and on those of its services, given as
/// NAMESPACE/HOSTNAME, that `is_wanted`.
pub(super) fn l7(
    gateway: &str,
    config: &GatewayConfig,
    is_wanted: impl Fn(&str) -> bool,
) -> Vec<Value> {
    let services = config.services.iter().filter(|(name, _)| is_wanted(name));
    let services = services.map(|(name, service)| {
        let short = name.split_once(".svc.").map(|_| name.split('.').next());
        let scope = format!("service {}", short.flatten().unwrap_or(name));
        (scope, service)
    });
    let mut found = Vec::new();
    let own = (format!("gateway {gateway}"), &config.settings);
    for (scope, resource) in [own].into_iter().chain(services) {
        for policy in items(resource, "policies") {
            let mut rules = Vec::new();
            for rule in items(policy, "rules") {
                // The control plane omits a rule that cannot match.
                let index = rule["index"].as_u64().unwrap_or_default() as usize;
                rules.resize(index.max(rules.len()), "never matches".to_owned());
                rules.push(rule_text(&rule["allOf"], l7_conditions));
            }
            let name = text(&policy["policy"]);
            found.push(json_of(&name, "L7", policy, &scope, rules));
        }
    }
    found
}

fn json_of(name: &str, layer: &str, policy: &Value, scope: &str, rules: Vec<String>) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("", name));
    json!({
        "namespace": namespace,
        "name": name,
        "layer": layer,
        "action": text(&policy["action"]).to_uppercase(),
        "dryRun": policy["dryRun"] == true,
        "scope": scope,
        "rules": rules,
    })
}

/// A rule matches if all its clauses do, a clause if any of its entries does, and an entry if all its conditions do.
fn rule_text(clauses: &Value, conditions: fn(&Value) -> Vec<String>) -> String {
    let all = |parts: Vec<String>| match parts.is_empty() {
        true => "anything".to_owned(),
        false => parts.join(" and "),
    };
    let clauses = list(clauses).iter().map(|clause| {
        let entries = list(clause).iter().map(|entry| all(conditions(entry)));
        match &entries.collect::<Vec<_>>()[..] {
            [] => "never matches".to_owned(),
            [only] => only.clone(),
            several => format!("({})", several.join(" or ")),
        }
    });
    all(clauses.collect())
}

fn l4_conditions(entry: &Value) -> Vec<String> {
    let fields = entry.as_object().into_iter().flatten();
    let conditions = fields.map(|(field, values)| format!("{field} {}", values_text(values)));
    conditions.collect()
}

fn l7_conditions(entry: &Value) -> Vec<String> {
    let conditions = list(entry).iter().map(|condition| {
        let mut words = text(&condition["attribute"])
            .to_lowercase()
            .replace('_', " ");
        for key in items(condition, "key") {
            words += &format!("[{}]", text(key));
        }
        if condition["negated"] == true {
            words += " not";
        }
        let fields = condition.as_object().into_iter().flatten();
        for (_, values) in fields.filter(|(field, values)| *field != "key" && values.is_array()) {
            words += &format!(" {}", values_text(values));
        }
        words
    });
    conditions.collect()
}

fn values_text(values: &Value) -> String {
    let values = list(values).iter().map(|value| {
        let only = value.as_object().filter(|fields| fields.len() == 1);
        match only.and_then(|fields| fields.iter().next()) {
            Some((kind, value)) if kind == "Exact" => text(value),
            Some((kind, value)) if kind == "Prefix" => format!("{}*", text(value)),
            Some((kind, value)) if kind == "Suffix" => format!("*{}", text(value)),
            Some((kind, _)) if kind == "Presence" => "*".to_owned(),
            _ => text(value),
        }
    });
    format!("[{}]", values.collect::<Vec<_>>().join(", "))
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(rule_text(&rule, l4_conditions), expected);
        }
        let negated = json!([[[{"attribute": "METHOD", "negated": true, "patterns": ["GET"]}]]]);
        assert_eq!(rule_text(&negated, l7_conditions), "method not [GET]");
    }
}
