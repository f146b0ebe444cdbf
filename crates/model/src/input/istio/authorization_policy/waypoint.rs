// SPDX-License-Identifier: Apache-2.0
//! Translates an AuthorizationPolicy for waypoints.
//!
//! A waypoint sees requests, so it supports nearly every field. Invalid values fail closed, as for ztunnel: an ALLOW
//! rule with one is dropped, and any other rule matches on its remaining conditions.

mod entry;
mod values;

use proto::waypoint as wire;

use self::entry::ClauseEntry;
use crate::object::{Problem, annotation, namespace_of};
use crate::wellknown;

/// Returns the policy for waypoints, and its invalid fields.
pub(super) fn policy(policy: &kinds::AuthorizationPolicy) -> (wire::Policy, Vec<Problem>) {
    let spec = &policy.spec;
    let action = match &spec.action {
        Some(kinds::Action::Allow) | None => wire::PolicyAction::Allow,
        Some(kinds::Action::Deny | kinds::Action::Unknown(_)) => wire::PolicyAction::Deny,
        Some(kinds::Action::Audit) => wire::PolicyAction::Audit,
        Some(kinds::Action::Custom) => wire::PolicyAction::Custom,
    };
    let namespace = namespace_of(&policy.metadata);
    let effect = match action {
        wire::PolicyAction::Allow => "the rule allows nothing",
        wire::PolicyAction::Deny => "the rule denies whatever its other conditions match",
        wire::PolicyAction::Audit | wire::PolicyAction::Custom => {
            "the rule applies to whatever its other conditions match"
        }
    };
    let mut problems = Vec::new();
    let mut rules = Vec::new();
    for (index, rule) in spec.rules.iter().enumerate() {
        let path = format!("spec.rules[{index}]");
        let mut clauses = clauses(rule, &path, namespace);
        if action == wire::PolicyAction::Custom {
            for entry in clauses.iter_mut().flatten() {
                entry.drop_jwt_conditions(&path);
            }
        }
        let entries = || clauses.iter().flatten();
        let is_valid = entries().all(|entry| entry.problems.is_empty());
        problems.extend(
            entries()
                .flat_map(|entry| &entry.problems)
                .map(|problem| Problem {
                    reason: format!("{}; {effect}", problem.reason),
                    ..problem.clone()
                }),
        );
        if is_valid || action != wire::PolicyAction::Allow {
            rules.push(wire::PolicyRule {
                index: u32::try_from(index).unwrap_or(u32::MAX),
                clauses: clauses.into_iter().filter_map(clause).collect(),
            });
        }
    }
    let dry_run = annotation(&policy.metadata, wellknown::DRY_RUN);
    let provider = spec
        .provider
        .as_ref()
        .and_then(|provider| provider.get("name"));
    let message = wire::Policy {
        namespace: namespace.to_owned(),
        name: policy.metadata.name.clone().unwrap_or_default(),
        action: action.into(),
        dry_run: super::is_true(dry_run),
        rules,
        authorizer: match action {
            wire::PolicyAction::Custom => provider
                .and_then(|name| name.as_str())
                .unwrap_or_default()
                .to_owned(),
            _ => String::new(),
        },
    };
    (message, problems)
}

/// The clauses of a rule, all of which must match: `to`, `from`, then each `when`. A clause matches if any entry does.
fn clauses(rule: &kinds::Rule, path: &str, namespace: &str) -> Vec<Vec<ClauseEntry>> {
    let mut clauses = Vec::new();
    if !rule.unknown_fields.is_empty() {
        clauses.push(vec![ClauseEntry::unknown(&rule.unknown_fields, path)]);
    }
    if !rule.to.is_empty() {
        let entries = rule.to.iter().enumerate();
        let entries = entries.map(|(i, to)| entry::operation(to, &format!("{path}.to[{i}]")));
        clauses.push(entries.collect());
    }
    if !rule.from.is_empty() {
        let entries = rule.from.iter().enumerate();
        let entries =
            entries.map(|(i, from)| entry::source(from, &format!("{path}.from[{i}]"), namespace));
        clauses.push(entries.collect());
    }
    for (i, when) in rule.when.iter().enumerate() {
        let entry = entry::condition(when, &format!("{path}.when[{i}]"), namespace);
        clauses.push(vec![entry]);
    }
    clauses
}

/// Builds an xDS clause. An entry with no remaining conditions might match anything, so its clause is omitted.
fn clause(entries: Vec<ClauseEntry>) -> Option<wire::PolicyClause> {
    if entries.iter().any(|entry| entry.conditions.is_empty()) {
        return None;
    }
    let matches = entries.into_iter().map(|entry| wire::PolicyMatch {
        conditions: entry.conditions,
    });
    Some(wire::PolicyClause {
        matches: matches.collect(),
    })
}

#[cfg(test)]
mod tests;
