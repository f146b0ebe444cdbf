// SPDX-License-Identifier: Apache-2.0
//! What is enforced in place of an AuthorizationPolicy with a misspelt or misplaced key, or an invalid value.
//!
//! | the policy | is enforced as |
//! |---|---|
//! | its action is in doubt | a DENY of everything |
//! | ALLOW | an ALLOW without rules |
//! | any other action | written; without rules, its action applies to everything |
//!
//! A selector keeps the labels that can be read, so it covers at least the intended workloads. A key that concerns only
//! its own rule is left to the rule's translation.

use cluster::kinds::{self, Action, UnknownFields};

use super::targets::add_invalid_targets;
use crate::facts::{
    Problem,
    policy::damage::{Damage, RESOURCE_KEYS, widened},
};

/// Keys of an entry of `from`, `to` or `when`. Directly in a rule, they show that another rule has lost that entry.
const ENTRY_KEYS: [&str; 5] = ["source", "operation", "key", "values", "notValues"];

/// Finds what concerns the policy as a whole.
pub(super) fn damage(policy: &kinds::AuthorizationPolicy) -> Damage {
    let spec = &policy.spec;
    let mut damage = Damage::new(&policy.metadata, &policy.defects);
    damage.add_unknown("spec", &spec.unknown_fields);
    damage.add_selector(spec.selector.as_ref());
    let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
    add_invalid_targets(super::references(spec), namespace, &mut damage);
    if spec.selector.is_some() && super::has_references(spec) {
        let reason = "must not be set with targetRef or targetRefs, so both apply";
        damage.add_invalid("spec.selector", reason);
    }
    if let Some(action) = action_among_labels(spec) {
        let field = "spec.selector.matchLabels.action";
        let problem = Problem::new(field, "looks like a misplaced spec.action");
        damage.add(problem, &action.into());
    }
    if let Some(provider) = &spec.provider {
        let fields = provider.as_object().into_iter().flatten();
        damage.add_unknown("spec.provider", fields.filter(|(key, _)| *key != "name"));
        if spec.action != Some(Action::Custom) {
            let problem = Problem::new("spec.provider", "needs the CUSTOM action");
            damage.add(problem, &"CUSTOM".into());
        }
    }
    if let Some(Action::Unknown(text)) = &spec.action {
        let reason = format!("{text:?} is none of ALLOW, DENY, AUDIT, CUSTOM");
        damage.add(Problem::new("spec.action", reason), &"DENY".into());
    }
    if let Some(action @ (Action::Deny | Action::Custom)) = &spec.action
        && spec.rules.is_empty()
    {
        damage.add_invalid("spec.rules", format!("is required by the {action} action"));
    }
    for (index, rule) in spec.rules.iter().enumerate() {
        let path = format!("spec.rules[{index}]");
        let entries = rule.unknown_fields.iter();
        let entries = entries.filter(|(key, _)| ENTRY_KEYS.contains(&key.as_str()));
        damage.add_unknown(&path, entries);
        for (place, fields) in unknown_fields(rule) {
            let misplaced = fields.iter();
            let misplaced = misplaced.filter(|(key, _)| RESOURCE_KEYS.contains(&key.as_str()));
            damage.add_unknown(&format!("{path}{place}"), misplaced);
        }
    }
    damage
}

/// The policy's action, if it is indented so far that it reads as a label.
fn action_among_labels(spec: &kinds::AuthorizationPolicySpec) -> Option<&str> {
    let label = spec.selector.as_ref()?.match_labels.get("action")?.as_str();
    (spec.action.is_none() && matches!(label, "DENY" | "CUSTOM" | "AUDIT")).then_some(label)
}

/// The unknown keys of each mapping in a rule, by the mapping's path from the rule.
fn unknown_fields(rule: &kinds::Rule) -> Vec<(String, &UnknownFields)> {
    let mut all = vec![(String::new(), &rule.unknown_fields)];
    for (i, from) in rule.from.iter().enumerate() {
        all.push((format!(".from[{i}]"), &from.unknown_fields));
        all.push((format!(".from[{i}].source"), &from.source.unknown_fields));
    }
    for (i, to) in rule.to.iter().enumerate() {
        all.push((format!(".to[{i}]"), &to.unknown_fields));
        all.push((format!(".to[{i}].operation"), &to.operation.unknown_fields));
    }
    for (i, when) in rule.when.iter().enumerate() {
        all.push((format!(".when[{i}]"), &when.unknown_fields));
    }
    all
}

/// The policy to enforce, and its effect in words.
pub(super) fn substitute(
    policy: &kinds::AuthorizationPolicy,
    damage: &Damage,
) -> (kinds::AuthorizationPolicy, &'static str) {
    let mut policy = policy.clone();
    let spec = &mut policy.spec;
    if action_among_labels(spec).is_some()
        && let Some(selector) = &mut spec.selector
    {
        selector.match_labels.remove("action");
    }
    spec.selector = spec.selector.as_ref().map(widened);
    let effect = match &spec.action {
        None | Some(Action::Unknown(_)) if damage.may_hide_action() => {
            spec.action = Some(Action::Deny);
            spec.provider = None;
            spec.rules = vec![kinds::Rule::default()];
            "the policy denies everything"
        }
        None | Some(Action::Allow | Action::Unknown(_)) => {
            spec.rules.clear();
            "the policy allows nothing"
        }
        Some(_) if spec.rules.is_empty() => {
            spec.rules.push(kinds::Rule::default());
            "the policy's action applies to everything"
        }
        Some(_) => "the policy's rules apply",
    };
    (policy, effect)
}
