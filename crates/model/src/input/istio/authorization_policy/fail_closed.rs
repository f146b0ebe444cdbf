// SPDX-License-Identifier: Apache-2.0
//! The fail-closed substitute for an AuthorizationPolicy with a misspelt or misplaced key, or an invalid value.
//!
//! | the policy | is enforced as |
//! |---|---|
//! | its action is ambiguous | a DENY of everything |
//! | ALLOW | an ALLOW without rules |
//! | any other action | written; without rules or with too large ones, its action applies to everything |
//!
//! A selector keeps its valid labels, so it covers at least the intended workloads. A key that affects only its own
//! rule is handled when the rule is translated.

use kinds::restriction::{self, DRY_RUN};
use kinds::{Action, ObjectMeta, UnknownFields};

use crate::input::istio::defects::{DefectReport, RESOURCE_KEYS, widened};
use crate::input::istio::target_refs::add_invalid_targets;
use crate::input::lints::label_field;
use crate::object::{Problem, annotation, namespace_of, parse_bool};

/// Keys of an entry of `from`, `to` or `when`. Directly in a rule, they show that another rule has lost that entry.
const ENTRY_KEYS: [&str; 5] = ["source", "operation", "key", "values", "notValues"];
/// How many bytes of `to` and `when` may be copied for the sources that become rules of their own.
const MAX_COPIED_BYTES: usize = 64 << 10;

/// Finds the defects that affect the whole policy.
pub(super) fn find_defects(policy: &kinds::AuthorizationPolicy) -> DefectReport {
    let spec = &policy.spec;
    let mut defects = DefectReport::new(&policy.metadata, &policy.defects);
    defects.add_unknown("spec", &spec.unknown_fields);
    defects.add_selector(spec.selector.as_ref());
    let namespace = namespace_of(&policy.metadata);
    add_invalid_targets(super::references(spec), namespace, &mut defects);
    if spec.selector.is_some() && super::has_references(spec) {
        let reason = "must not be set with targetRef or targetRefs, so both apply";
        defects.add_invalid("spec.selector", reason);
    }
    if let Some(action) = action_among_labels(spec) {
        let field = "spec.selector.matchLabels.action";
        let problem = Problem::new(field, "looks like a misplaced spec.action");
        defects.add(problem, &action.into());
    }
    if let Some(provider) = &spec.provider {
        let fields = provider.as_object().into_iter().flatten();
        defects.add_unknown("spec.provider", fields.filter(|(key, _)| *key != "name"));
        if spec.action != Some(Action::Custom) {
            let problem = Problem::new("spec.provider", "needs the CUSTOM action");
            defects.add(problem, &"CUSTOM".into());
        }
    }
    if let Some(Action::Unknown(text)) = &spec.action {
        let reason = format!("{text:?} is not one of ALLOW, DENY, AUDIT, CUSTOM");
        defects.add(Problem::new("spec.action", reason), &"DENY".into());
    }
    if let Some(action @ (Action::Deny | Action::Custom)) = &spec.action
        && spec.rules.is_empty()
    {
        defects.add_invalid("spec.rules", format!("is required by the {action} action"));
    }
    if expands_too_far(spec) {
        let reason = format!(
            "each source with principals and trustDomains needs a copy of its rule's other conditions, \
             and these take more than {MAX_COPIED_BYTES} bytes; put the trust domains into the principals"
        );
        defects.add_invalid("spec.rules", reason);
    }
    add_unclear_dry_run(&policy.metadata, &mut defects);
    for (index, rule) in spec.rules.iter().enumerate() {
        let path = format!("spec.rules[{index}]");
        let entries = rule.unknown_fields.iter();
        let entries = entries.filter(|(key, _)| ENTRY_KEYS.contains(&key.as_str()));
        defects.add_unknown(&path, entries);
        for (subpath, fields) in unknown_fields(rule) {
            let misplaced = fields.iter();
            let misplaced = misplaced.filter(|(key, _)| RESOURCE_KEYS.contains(&key.as_str()));
            defects.add_unknown(&format!("{path}{subpath}"), misplaced);
        }
    }
    defects
}

/// Whether the rules for ztunnel would be far larger than the policy.
fn expands_too_far(spec: &kinds::AuthorizationPolicySpec) -> bool {
    let copied = spec.rules.iter().map(|rule| {
        let sources = rule.from.iter().map(|from| &from.source);
        let copies = sources
            .filter(|source| !source.trust_domains.is_empty() && !source.principals.is_empty())
            .count();
        match copies {
            0 | 1 => 0,
            _ => copies * serde_json::to_vec(&(&rule.to, &rule.when)).map_or(0, |json| json.len()),
        }
    });
    let is_for_ztunnel = (spec.selector.is_some() || !super::has_references(spec))
        && !matches!(spec.action, Some(Action::Audit | Action::Custom));
    is_for_ztunnel && copied.sum::<usize>() > MAX_COPIED_BYTES
}

/// An ALLOW that was meant as a dry run would admit its callers.
fn add_unclear_dry_run(metadata: &ObjectMeta, defects: &mut DefectReport) {
    if let Some(value) = annotation(metadata, DRY_RUN) {
        if parse_bool(value).is_none() {
            let field = format!("metadata.annotations[{DRY_RUN:?}]");
            defects.add_invalid(field, format!("{value:?} is neither true nor false"));
        }
        return;
    }

    for (key, value) in restriction::in_metadata(metadata, DRY_RUN) {
        if parse_bool(value) == Some(false) {
            continue;
        }
        if key == DRY_RUN {
            let reason = "has no effect as a label: move it to metadata.annotations";
            defects.add_invalid(label_field(key), reason);
        } else {
            let reason = format!("{key} looks like a misspelling of the annotation {DRY_RUN}");
            defects.add_invalid("metadata", reason);
        }
    }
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

/// The policy to enforce, and a description of its effect.
pub(super) fn substitute(
    policy: &kinds::AuthorizationPolicy,
    defects: &DefectReport,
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
        None | Some(Action::Unknown(_)) if defects.may_hide_action() => {
            spec.action = Some(Action::Deny);
            spec.provider = None;
            spec.rules = vec![kinds::Rule::default()];
            "the policy denies everything"
        }
        None | Some(Action::Allow | Action::Unknown(_)) => {
            spec.rules.clear();
            "the policy allows nothing"
        }
        Some(_) if spec.rules.is_empty() || expands_too_far(spec) => {
            spec.rules = vec![kinds::Rule::default()];
            "the policy's action applies to everything"
        }
        Some(_) => "the policy's rules apply",
    };
    (policy, effect)
}
