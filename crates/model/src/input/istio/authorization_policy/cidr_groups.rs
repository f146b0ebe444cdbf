// SPDX-License-Identifier: Apache-2.0
//! CiliumCIDRGroups in an AuthorizationPolicy. Each annotation adds one `when` condition to every rule, so proxies see
//! only CIDRs.
//!
//! A group is unusable if it is missing, invalid or empty, if CIDR groups are disabled, or if the policy is over its
//! namespace's budget. That fails closed:
//!
//! | an unusable group | in an ALLOW policy | with any other action |
//! |---|---|---|
//! | in a positive list | contains no address | contains every address |
//! | in a negative list | contains every address | contains no address |

use std::collections::{BTreeSet, HashMap};

use kinds::{Action, AuthorizationPolicy, CiliumCIDRGroup, Loss, ObjectMeta, RuleCondition};

use super::values;
use crate::input::istio::defects::summary;
use crate::input::lints::label_field;
use crate::object::{Parsed, Problem, annotation};
use crate::wellknown;

/// The limit on the CIDRs of one annotation, multiplied by the policy's rules. Each rule carries a copy.
const MAX_EXPANDED_CIDRS: usize = 65_536;
/// What one CIDR of one rule takes, in all forms of its policy.
const CIDR_BYTES: usize = 128;
pub(crate) const DISABLED: &str =
    "CIDR groups are not enabled: set CIDR_GROUPS_ENABLED=true (chart: ipam.cidrGroups.enabled)";

/// The CIDRs of a group, or why it is unusable.
pub(crate) type CidrGroup = Result<Vec<String>, String>;
/// All groups by name.
pub(crate) type CidrGroups = HashMap<String, CidrGroup>;

/// The groups, or why a policy may use none.
pub(crate) type UsableGroups<'a> = Result<&'a CidrGroups, &'a str>;

/// Whether a rule matches the addresses inside the groups, or those outside them.
#[derive(Clone, Copy, PartialEq)]
enum List {
    Positive,
    Negative,
}

/// Each annotation, and the key of the condition that it adds.
const ANNOTATIONS: [(&str, &str, List); 4] = [
    (wellknown::SOURCE_CIDR_GROUPS, "source.ip", List::Positive),
    (
        wellknown::NOT_SOURCE_CIDR_GROUPS,
        "source.ip",
        List::Negative,
    ),
    (wellknown::REMOTE_CIDR_GROUPS, "remote.ip", List::Positive),
    (
        wellknown::NOT_REMOTE_CIDR_GROUPS,
        "remote.ip",
        List::Negative,
    ),
];

pub(crate) fn parse(group: &CiliumCIDRGroup) -> Parsed<CidrGroup> {
    let cidrs = &group.spec.external_cidrs;
    let invalid = cidrs.iter().enumerate().filter_map(|(index, text)| {
        let reason = values::ip_block(text).err()?.describe(text);
        Some(Problem::new(format!("spec.externalCIDRs[{index}]"), reason))
    });
    let problems: Vec<_> = invalid.collect();
    // A misspelt key may hold more CIDRs.
    let unknown = group
        .defects
        .iter()
        .filter(|defect| defect.loss != Loss::Nothing && !defect.field.starts_with("metadata"));
    let value = match problems
        .first()
        .cloned()
        .or(unknown.map(Problem::from).next())
    {
        Some(Problem { field, reason, .. }) => Err(format!("is invalid ({field} {reason})")),
        None if cidrs.is_empty() => Err("is empty".to_owned()),
        None => Ok(cidrs.clone()),
    };
    Parsed { value, problems }
}

/// The names of the groups that a policy refers to.
pub(crate) fn references(metadata: &ObjectMeta) -> impl Iterator<Item = &str> {
    let lists = ANNOTATIONS
        .iter()
        .filter_map(|(key, ..)| annotation(metadata, key));
    lists.flat_map(names)
}

fn names(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim)
}

/// How many rules carry a copy of each condition. A source with both principals and trust domains becomes a rule of its own.
fn copies(policy: &AuthorizationPolicy) -> usize {
    let rules = &policy.spec.rules;
    let sources = rules
        .iter()
        .flat_map(|rule| &rule.from)
        .map(|from| &from.source);
    let split =
        sources.filter(|source| !source.trust_domains.is_empty() && !source.principals.is_empty());
    rules.len() + split.count()
}

/// An upper bound of the memory that [`restrict`] adds to a policy.
pub(crate) fn expanded_bytes(policy: &AuthorizationPolicy, groups: &CidrGroups) -> usize {
    let lists = ANNOTATIONS
        .iter()
        .filter_map(|(key, ..)| annotation(&policy.metadata, key));
    let expanded = lists.map(|list| {
        let usable = names(list).filter_map(|name| groups.get(name)?.as_ref().ok());
        let cidrs: usize = usable.map(Vec::len).sum();
        cidrs
            .saturating_mul(copies(policy).max(1))
            .min(MAX_EXPANDED_CIDRS)
    });
    expanded.sum::<usize>() * CIDR_BYTES
}

/// Adds the conditions of the policy's annotations to its rules.
/// Returns the reasons why the result is stricter than written.
pub(super) fn restrict(policy: &mut AuthorizationPolicy, groups: UsableGroups<'_>) -> Vec<Problem> {
    let is_allow = matches!(policy.spec.action, None | Some(Action::Allow));
    let unrestricted = match is_allow {
        true => "the policy allows nothing",
        false => "the rules match without this condition",
    };
    let mut problems = misplaced(&policy.metadata, unrestricted);
    let mut allows_nothing = is_allow && !problems.is_empty();
    let copies = copies(policy);
    let rules = &mut policy.spec.rules;
    for (key, attribute, list) in ANNOTATIONS {
        let Some(text) = annotation(&policy.metadata, key) else {
            continue;
        };
        let (mut cidrs, mut causes) = resolve(text, groups);
        if rules.is_empty() {
            causes.push("restricts the policy's rules, and there are none (`rules: [{}]` matches everything)".to_owned());
            cidrs.clear();
        } else if cidrs.len() * copies > MAX_EXPANDED_CIDRS {
            causes.push(format!(
                "{} CIDRs in each of {copies} rules exceed the limit of {MAX_EXPANDED_CIDRS}",
                cidrs.len()
            ));
            cidrs.clear();
        }
        let may_be_partial = is_allow == (list == List::Positive);
        let applies = !cidrs.is_empty() && (causes.is_empty() || may_be_partial);
        let effect = if applies {
            "only the other groups count"
        } else {
            unrestricted
        };
        let problem = |cause| Problem::new(annotation_field(key), format!("{cause}; {effect}"));
        problems.extend(causes.into_iter().map(problem));
        if !applies {
            allows_nothing |= is_allow;
            continue;
        }
        let mut condition = RuleCondition {
            key: attribute.to_owned(),
            ..RuleCondition::default()
        };
        let values = match list {
            List::Positive => &mut condition.values,
            List::Negative => &mut condition.not_values,
        };
        values.extend(cidrs.into_iter().map(str::to_owned));
        for rule in rules.iter_mut() {
            rule.when.push(condition.clone());
        }
    }
    if allows_nothing {
        rules.clear();
    }
    problems
}

/// Adds the result of [`restrict`] to a translated policy's problems and status.
pub(super) fn report(translated: &mut Parsed<super::Policy>, mut problems: Vec<Problem>) {
    if problems.is_empty() {
        return;
    }
    let causes = translated
        .value
        .invalid
        .take()
        .into_iter()
        .chain([summary(&problems)]);
    translated.value.invalid = causes.reduce(|first, second| format!("{first}; {second}"));
    translated.problems.append(&mut problems);
}

/// The CIDRs of the usable groups in a list, and why each of the others is unusable.
fn resolve<'g>(list: &str, groups: UsableGroups<'g>) -> (BTreeSet<&'g str>, Vec<String>) {
    let (mut cidrs, mut causes) = (BTreeSet::new(), Vec::new());
    let groups = match groups {
        Ok(groups) => groups,
        Err(cause) => return (cidrs, vec![cause.to_owned()]),
    };
    for name in names(list).collect::<BTreeSet<_>>() {
        match groups.get(name) {
            Some(Ok(group)) => cidrs.extend(group.iter().map(String::as_str)),
            Some(Err(reason)) => causes.push(format!("CiliumCIDRGroup {name:?} {reason}")),
            None if kinds::check_subdomain(name).is_err() => {
                causes.push("must be names of CiliumCIDRGroups, separated by commas".to_owned());
            }
            None => causes.push(format!("CiliumCIDRGroup {name:?} does not exist")),
        }
    }
    causes.dedup();
    (cidrs, causes)
}

/// Labels and misspelt annotations that were meant to restrict the policy.
fn misplaced(metadata: &ObjectMeta, effect: &str) -> Vec<Problem> {
    let known = ANNOTATIONS.map(|(key, ..)| key);
    let annotations = metadata.annotations.iter().flatten().map(|(key, _)| key);
    let misspelt = annotations
        .filter(|key| wellknown::is_cidr_group_key(key) && !known.contains(&key.as_str()))
        .map(|key| {
            let reason = format!("is not one of {}; {effect}", known.join(", "));
            Problem::new(annotation_field(key), reason)
        });
    let labels = metadata.labels.iter().flatten().map(|(key, _)| key);
    let labels = labels
        .filter(|key| wellknown::is_cidr_group_key(key) && annotation(metadata, key).is_none())
        .map(|key| Problem::new(label_field(key), format!("must be an annotation; {effect}")));
    misspelt.chain(labels).collect()
}

fn annotation_field(key: &str) -> String {
    format!("metadata.annotations[{key:?}]")
}

#[cfg(test)]
mod tests;
