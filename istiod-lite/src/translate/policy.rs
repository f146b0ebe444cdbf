// SPDX-License-Identifier: Apache-2.0
//! An AuthorizationPolicy as ztunnel can enforce it, or where it has targetRefs, as waypoints do ([`waypoint`]).
//!
//! ztunnel sees connections, not requests, and a value may be unreadable. What
//! cannot be evaluated is never taken for "does not matter":
//!
//! | the part that can't be evaluated | in an ALLOW rule | in a DENY rule |
//! |---|---|---|
//! | an HTTP attribute, an unknown field or `when` key | the rule is dropped | holds: the rest of the rule decides |
//! | an unreadable value of a positive list (`ipBlocks`) | the rule is dropped | the whole list holds |
//! | an unreadable value of a negative list (`notIpBlocks`) | the rule is dropped | that value excludes nothing |
//!
//! So a DENY rule of HTTP attributes alone denies every connection in its scope,
//! as it does at a sidecar for traffic that isn't HTTP; the condition on the policy
//! says so. A key that concerns the whole policy is handled by [`fail_closed`].

mod accounts;
mod fail_closed;
mod matching;
mod remarks;
mod targets;
mod values;
mod waypoint;

use cluster::kinds;
use proto::{security as wire, waypoint as wp};

pub use self::accounts::NamedAccount;
use self::matching::Entry;
pub use self::targets::{Target, TargetKey};
pub(in crate::translate) use self::targets::{
    add_invalid_targets, may_be_lost, target_remarks, targets,
};
use crate::facts::{
    Problem, Read, annotation,
    policy::{Reach, damage::summary, reach},
};
use crate::wellknown;

/// A policy, as far as ztunnel is concerned.
#[derive(Debug, Clone, PartialEq)]
pub struct Policy {
    /// Which workloads it is for.
    pub reach: Reach,
    /// What is sent; nothing for a policy that ztunnel does not enforce.
    pub authorization: Option<wire::Authorization>,
    /// What its author is told.
    pub acceptance: Acceptance,
    /// What it is for, where that is not for ztunnel to enforce.
    pub targets: Vec<Target>,
    /// What waypoints are told.
    pub for_waypoints: Option<wp::Policy>,
    /// What waypoints enforce more strictly than it is written, and why.
    pub stricter: Option<String>,
    /// Why another policy is enforced in its place.
    pub invalid: Option<String>,
    /// The service accounts that its sources name in full.
    pub accounts: Vec<NamedAccount>,
}

/// How far ztunnel enforces a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Acceptance {
    /// It is for waypoints: nothing is said about ztunnel.
    NotForZtunnel,
    /// As written.
    Accepted,
    /// More strictly than written, for these reasons.
    Stricter(String),
    /// Not at all, for this reason.
    Refused(String),
}

impl Policy {
    /// Keeps ztunnels from hearing of it where it is in dry run.
    pub fn refuse_dry_run(&mut self) {
        if self.authorization.take_if(|sent| sent.dry_run).is_some() {
            let reason = "ztunnels are not told of policies in dry run here";
            self.acceptance = Acceptance::Refused(reason.to_owned());
        }
    }
}

/// Translates a policy.
pub fn translate(policy: &kinds::AuthorizationPolicy, root_namespace: &str) -> Read<Policy> {
    let damage = fail_closed::damage(policy);
    if !damage.is_serious() {
        return translate_intact(policy, root_namespace, damage.harmless());
    }
    let (substitute, effect) = fail_closed::substitute(policy, &damage);
    let Read {
        mut facts,
        mut problems,
    } = translate_intact(&substitute, root_namespace, damage.harmless());
    let mut scope = "where it applies";
    let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
    if policy.spec.selector.is_some() && has_references(&policy.spec) {
        facts.targets = targets(
            references(&policy.spec),
            namespace,
            root_namespace,
            &mut problems,
        );
        facts.for_waypoints = Some(waypoint::policy(&substitute).0);
    }
    if may_be_lost(&facts.targets, policy.spec.selector.as_ref(), &damage) {
        facts.targets = vec![Target::namespace(namespace)];
        facts.for_waypoints = Some(waypoint::policy(&substitute).0);
        scope = match namespace == root_namespace {
            true => "in the whole mesh",
            false => "in its whole namespace",
        };
    }
    facts.invalid = Some(damage.report(&format!("{effect} {scope}"), &mut problems));
    Read { facts, problems }
}

fn references(spec: &kinds::AuthorizationPolicySpec) -> targets::References<'_> {
    (spec.target_ref.as_ref(), &spec.target_refs)
}

fn has_references(spec: &kinds::AuthorizationPolicySpec) -> bool {
    spec.target_ref.is_some() || !spec.target_refs.is_empty()
}

/// Translates a policy whose action and scope are not in doubt. `remarks` are added to its problems and its status.
fn translate_intact(
    policy: &kinds::AuthorizationPolicy,
    root_namespace: &str,
    remarks: &[Problem],
) -> Read<Policy> {
    let spec = &policy.spec;
    let namespace = policy.metadata.namespace.as_deref().unwrap_or_default();
    let mut problems = target_remarks(references(spec), namespace);
    problems.extend(remarks::of(spec));
    problems.extend_from_slice(remarks);
    let remarks = (!problems.is_empty()).then(|| summary(&problems));
    if has_references(spec) && spec.selector.is_none() {
        let targets = targets(references(spec), namespace, root_namespace, &mut problems);
        let (message, unread) = waypoint::policy(policy);
        let stricter = (!unread.is_empty()).then(|| {
            let fields: Vec<&str> = unread.iter().map(|one| one.field.as_str()).collect();
            let effect = consequence(match message.action() {
                wp::PolicyAction::Allow => wire::Action::Allow,
                _ => wire::Action::Deny,
            });
            format!(
                "what can't be read ({}) makes it stricter: {effect}",
                fields.join(", ")
            )
        });
        let stricter = stricter.into_iter().chain(remarks);
        let stricter = stricter.reduce(|first, second| format!("{first}; {second}"));
        problems.extend(unread);
        let facts = Policy {
            reach: Reach::All,
            authorization: None,
            acceptance: Acceptance::NotForZtunnel,
            targets,
            for_waypoints: Some(message),
            stricter,
            invalid: None,
            accounts: accounts::of(spec, namespace),
        };
        return Read { facts, problems };
    }
    let reach = reach(spec.selector.as_ref(), &mut problems);
    let refusal = refusal(policy);
    if let Some(reason) = refusal {
        let facts = Policy {
            reach,
            authorization: None,
            acceptance: Acceptance::Refused(reason),
            targets: Vec::new(),
            for_waypoints: None,
            stricter: None,
            invalid: None,
            accounts: accounts::of(spec, namespace),
        };
        return Read { facts, problems };
    }
    let action = match &spec.action {
        Some(kinds::Action::Deny) => wire::Action::Deny,
        _ => wire::Action::Allow,
    };
    let compiled = compile(&spec.rules, action, namespace);
    let acceptance = acceptance(action, &compiled, remarks);
    let authorization = wire::Authorization {
        name: policy.metadata.name.clone().unwrap_or_default(),
        namespace: namespace.to_owned(),
        scope: match &reach {
            Reach::Selected(_) => wire::Scope::WorkloadSelector,
            Reach::All if namespace == root_namespace => wire::Scope::Global,
            Reach::All => wire::Scope::Namespace,
        }
        .into(),
        action: action.into(),
        rules: compiled.rules,
        dry_run: is_true(annotation(&policy.metadata, wellknown::DRY_RUN)),
        ..wire::Authorization::default()
    };
    problems.extend(compiled.problems);
    Read {
        facts: Policy {
            reach,
            authorization: Some(authorization),
            acceptance,
            targets: Vec::new(),
            for_waypoints: None,
            stricter: None,
            invalid: None,
            accounts: accounts::of(spec, namespace),
        },
        problems,
    }
}

/// Why ztunnel does not enforce a policy at all.
fn refusal(policy: &kinds::AuthorizationPolicy) -> Option<String> {
    match &policy.spec.action {
        Some(action @ (kinds::Action::Audit | kinds::Action::Custom)) => {
            Some(format!("ztunnel does not support the {action} action"))
        }
        Some(kinds::Action::Allow | kinds::Action::Deny | kinds::Action::Unknown(_)) | None => None,
    }
}

fn is_true(text: Option<&str>) -> bool {
    matches!(text, Some("true" | "True" | "TRUE" | "t" | "T" | "1"))
}

fn acceptance(action: wire::Action, compiled: &Compiled, remarks: Option<String>) -> Acceptance {
    let attributes = &compiled.attributes;
    let effect = match action {
        wire::Action::Allow => "rules that use them allow nothing",
        wire::Action::Deny => "rules that use them deny whatever their other conditions match",
    };
    let mut reasons = Vec::new();
    if !attributes.is_empty() {
        reasons.push(format!(
            "some attributes are beyond what ztunnel sees ({}): {effect}",
            attributes.join(", ")
        ));
    }
    if !compiled.problems.is_empty() {
        reasons.push(summary(&compiled.problems));
    }
    reasons.extend(remarks);
    if reasons.is_empty() {
        Acceptance::Accepted
    } else {
        Acceptance::Stricter(reasons.join("; "))
    }
}

fn consequence(action: wire::Action) -> &'static str {
    match action {
        wire::Action::Allow => "the rule allows nothing",
        wire::Action::Deny => "the rule denies whatever its other conditions match",
    }
}

struct Compiled {
    rules: Vec<wire::Rule>,
    attributes: Vec<String>,
    problems: Vec<Problem>,
}

fn compile(rules: &[kinds::Rule], action: wire::Action, namespace: &str) -> Compiled {
    let mut compiled = Compiled {
        rules: Vec::new(),
        attributes: Vec::new(),
        problems: Vec::new(),
    };
    for (position, rule) in rules.iter().enumerate() {
        let clauses = clauses(rule, &format!("spec.rules[{position}]"), namespace);
        let entries = || clauses.iter().flatten();
        let whole = entries().all(|entry| entry.is_whole());
        for entry in entries() {
            for attribute in &entry.attributes {
                if !compiled.attributes.contains(attribute) {
                    compiled.attributes.push(attribute.clone());
                }
            }
            compiled
                .problems
                .extend(entry.problems.iter().map(|problem| Problem {
                    field: problem.field.clone(),
                    reason: format!("{}; {}", problem.reason, consequence(action)),
                }));
        }
        if whole || action == wire::Action::Deny {
            compiled.rules.extend(wire_rules(clauses, action));
        }
    }
    compiled
}

/// The clauses of a rule, all of which must hold: `to`, `from`, then each `when`.
/// One entry of a clause is enough for it to hold.
fn clauses(rule: &kinds::Rule, path: &str, namespace: &str) -> Vec<Vec<Entry>> {
    let mut clauses = Vec::new();
    if !rule.unknown_fields.is_empty() {
        clauses.push(vec![Entry::unknown(&rule.unknown_fields, path)]);
    }
    if !rule.to.is_empty() {
        let entries = rule.to.iter().enumerate();
        clauses.push(
            entries
                .map(|(i, to)| matching::operation(to, &format!("{path}.to[{i}]")))
                .collect(),
        );
    }
    if !rule.from.is_empty() {
        let entries = rule.from.iter().enumerate();
        clauses.push(
            entries
                .map(|(i, from)| matching::source(from, &format!("{path}.from[{i}]"), namespace))
                .collect(),
        );
    }
    for (i, when) in rule.when.iter().enumerate() {
        clauses.push(vec![matching::condition(
            when,
            &format!("{path}.when[{i}]"),
        )]);
    }
    clauses
}

/// A rule on the wire. Each source with both principals and trust domains becomes a rule of its own, with one clause for
/// each of the two.
fn wire_rules(clauses: Vec<Vec<Entry>>, action: wire::Action) -> Vec<wire::Rule> {
    let has_both = |entry: &Entry| !entry.trust_domains.is_empty();
    let (sources, others): (Vec<_>, Vec<_>) = clauses
        .into_iter()
        .partition(|entries| entries.iter().any(has_both));
    let common: Vec<_> = others
        .into_iter()
        .filter_map(|entries| clause(entries, action))
        .collect();
    if sources.is_empty() {
        return vec![wire::Rule { clauses: common }];
    }
    let rule = |own: Vec<wire::Clause>| wire::Rule {
        clauses: [common.clone(), own].concat(),
    };
    let (split, rest): (Vec<_>, Vec<_>) = sources.into_iter().flatten().partition(has_both);
    let split = split.into_iter().map(|entry| {
        let domains = wire::Match {
            principals: entry.trust_domains,
            ..wire::Match::default()
        };
        rule(
            [entry.conditions, domains]
                .map(|one| wire::Clause { matches: vec![one] })
                .into(),
        )
    });
    let rest = (!rest.is_empty()).then(|| rule(clause(rest, action).into_iter().collect()));
    split.chain(rest).collect()
}

/// A clause on the wire. In a DENY rule, an entry of which nothing is left might
/// match anything, so that its clause holds and need not be sent; an empty match
/// would never hold.
fn clause(entries: Vec<Entry>, action: wire::Action) -> Option<wire::Clause> {
    let nothing_left = |entry: &Entry| entry.conditions == wire::Match::default();
    if action == wire::Action::Deny && entries.iter().any(nothing_left) {
        return None;
    }
    let matches = entries.into_iter().map(|entry| entry.conditions).collect();
    Some(wire::Clause { matches })
}

#[cfg(test)]
mod lowering;
#[cfg(test)]
mod tests;
