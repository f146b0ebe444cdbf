// SPDX-License-Identifier: Apache-2.0
//! The authorization policies of waypoints and gateways, with their rules as text. Pure.

use admin_api::istiod::resources::{Condition, PolicyMatch};
use serde::Serialize;
use serde_json::Value;

use super::GatewayConfig;
use crate::json::text;

/// A policy as text.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct AppliedPolicy {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) layer: &'static str,
    pub(crate) action: String,
    pub(crate) dry_run: bool,
    /// Why it applies.
    pub(crate) scope: String,
    pub(crate) rules: Vec<String>,
}

/// The policies that a waypoint or gateway enforces on all its traffic, and on those of its services, given as
/// NAMESPACE/HOSTNAME, that `is_wanted`.
pub(crate) fn l7(
    gateway: &str,
    config: &GatewayConfig,
    is_wanted: impl Fn(&str) -> bool,
) -> Vec<AppliedPolicy> {
    let services = config.services.iter().filter(|(name, _)| is_wanted(name));
    let services = services.map(|(name, service)| {
        let short = name.split_once(".svc.").map(|_| name.split('.').next());
        let scope = format!("service {}", short.flatten().unwrap_or(name));
        (scope, &service.policies)
    });
    let mut found = Vec::new();
    let own = (format!("gateway {gateway}"), &config.settings.policies);
    for (scope, policies) in [own].into_iter().chain(services) {
        for policy in policies {
            let mut rules = Vec::new();
            for rule in &policy.rules {
                // The control plane omits a rule that cannot match.
                let index = rule.index as usize;
                rules.resize(index.max(rules.len()), "never matches".to_owned());
                rules.push(rule_text(&rule.all_of, l7_conditions));
            }

            let (namespace, name) = policy
                .policy
                .split_once('/')
                .unwrap_or(("", &policy.policy));
            found.push(AppliedPolicy {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                layer: "L7",
                action: policy.action.to_uppercase(),
                dry_run: policy.dry_run,
                scope: scope.clone(),
                rules,
            });
        }
    }
    found
}

/// A rule matches if all its clauses do, a clause if any of its entries does, and an entry if all its conditions do.
pub(crate) fn rule_text<E>(clauses: &[Vec<E>], conditions: fn(&E) -> Vec<String>) -> String {
    let all = |parts: Vec<String>| match parts.is_empty() {
        true => "anything".to_owned(),
        false => parts.join(" and "),
    };
    let clauses = clauses.iter().map(|clause| {
        let entries = clause.iter().map(|entry| all(conditions(entry)));
        match &entries.collect::<Vec<_>>()[..] {
            [] => "never matches".to_owned(),
            [only] => only.clone(),
            several => format!("({})", several.join(" or ")),
        }
    });
    all(clauses.collect())
}

fn l7_conditions(entry: &PolicyMatch) -> Vec<String> {
    entry.iter().map(l7_condition).collect()
}

fn l7_condition(condition: &Condition) -> String {
    let mut words = condition.attribute.to_lowercase().replace('_', " ");
    for key in &condition.key {
        words += &format!("[{key}]");
    }
    if condition.negated {
        words += " not";
    }
    for values in condition.values.values().filter_map(Value::as_array) {
        words += &format!(" [{}]", Vec::from_iter(values.iter().map(text)).join(", "));
    }
    words
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::typed;

    #[test]
    fn a_negated_condition_says_so() {
        let negated = json!([[[{"attribute": "METHOD", "negated": true, "patterns": ["GET"]}]]]);
        assert_eq!(
            rule_text(&typed::<Vec<_>>(negated), l7_conditions),
            "method not [GET]"
        );
    }
}
