// SPDX-License-Identifier: Apache-2.0
//! Translates an AuthorizationPolicy for ztunnel or, if it has targetRefs, for waypoints ([`waypoint`]).
//! Ingress gateways enforce the waypoint form of both.
//!
//! ztunnel sees connections, not requests, and a value may be invalid. Anything that cannot be evaluated fails closed:
//!
//! | the part that can't be evaluated | in an ALLOW rule | in a DENY rule |
//! |---|---|---|
//! | an HTTP attribute, an unknown field or `when` key | the rule is dropped | matches: the rest of the rule decides |
//! | an invalid value in a positive list (`ipBlocks`) | the rule is dropped | the whole list matches |
//! | an invalid value in a negative list (`notIpBlocks`) | the rule is dropped | that value excludes nothing |
//!
//! So a DENY rule with only HTTP attributes denies every connection in its scope, as a sidecar does for non-HTTP
//! traffic. The policy's status condition reports this. Each rule with HTTP attributes goes along whole for the pod's waypoint,
//! which then decides on its requests. A CUSTOM policy becomes a guard. [`fail_closed`] handles errors that affect the whole policy.

pub(crate) mod callers;
pub(crate) mod cidr_groups;
mod fail_closed;
mod lint;
mod matching;
pub(crate) mod named;
pub(crate) mod status;
pub(crate) mod values;
mod waypoint;

use std::collections::BTreeMap;
use std::ops::Range;

use proto::{security as wire, waypoint as wp};

use self::cidr_groups::UsableGroups;
use self::matching::ClauseEntry;
use crate::input::istio::defects::summary;
use crate::input::istio::selector::{WorkloadScope, parse_scope};
use crate::input::istio::target_refs::{
    Target, TargetRefs, parse_targets, target_warnings, targets_may_be_lost,
};
use crate::object::{
    NamespacedName, Parsed, Problem, annotation, created, namespace_of, parse_bool,
};
use crate::wellknown;

/// A translated AuthorizationPolicy.
#[derive(Debug, Clone, PartialEq)]
pub struct Policy {
    /// Its creation time, in seconds.
    pub(crate) created: i64,
    /// The workloads that it selects.
    pub scope: WorkloadScope,
    /// The message for ztunnel; None if ztunnel does not enforce the policy.
    pub authorization: Option<wire::Authorization>,
    /// Set if it has request rules.
    pub(crate) istio_rules: Option<IstioRules>,
    /// The ztunnel status to report.
    pub(crate) acceptance: Acceptance,
    /// The targets of a waypoint policy.
    pub targets: Vec<Target>,
    /// The message for waypoints.
    pub for_waypoints: Option<wp::Policy>,
    /// For an enforced ALLOW or DENY policy with targets: what it means for a caller whose requests suit it.
    pub(crate) at_best: Option<wire::Authorization>,
    /// The message for the gateways in `scope`.
    pub(crate) for_gateways: Option<wp::Policy>,
    /// Why waypoints enforce it more strictly than written.
    pub(crate) stricter: Option<String>,
    /// Why a fail-closed substitute is enforced in its place.
    pub invalid: Option<String>,
    /// The values that are compared with the mesh, to find mistakes.
    pub(crate) named: Vec<named::NamedValue>,
}

/// The rules of a DENY policy with `httpOnlyDeny: IGNORE`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct IstioRules {
    /// As Istio sends them: an entry with only HTTP conditions matches nothing.
    pub(crate) rules: Vec<wire::Rule>,
    /// Without the rules that match a request that has no verified token. A RequestAuthentication with a selector does not
    /// apply at the waypoint, so those would deny valid tokens too.
    pub(crate) request_rules: Option<wire::RequestRules>,
}

/// How far ztunnel enforces a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Acceptance {
    /// A waypoint policy, which has no ztunnel status.
    NotForZtunnel,
    /// As written.
    Accepted,
    /// More strictly than written, for these reasons.
    Stricter(String),
    /// Not at all, for this reason.
    Rejected(String),
}

impl Policy {
    /// Withholds the policy from ztunnels if it is in dry-run mode.
    pub(crate) fn reject_dry_run(&mut self) {
        if self.authorization.take_if(|sent| sent.dry_run).is_some() {
            let reason = "sending dry-run policies to ztunnel is disabled";
            self.acceptance = Acceptance::Rejected(reason.to_owned());
        }
    }
}

/// Translates a policy, with CIDR groups disabled.
pub fn translate(policy: &kinds::AuthorizationPolicy, root_namespace: &str) -> Parsed<Policy> {
    translate_with_groups(policy, root_namespace, Err(cidr_groups::DISABLED))
}

/// Translates a policy.
pub(crate) fn translate_with_groups(
    policy: &kinds::AuthorizationPolicy,
    root_namespace: &str,
    groups: UsableGroups<'_>,
) -> Parsed<Policy> {
    let defects = fail_closed::find_defects(policy);
    let (mut substitute, effect) = match defects.is_serious() {
        true => fail_closed::substitute(policy, &defects),
        false => (policy.clone(), ""),
    };
    let warnings = [&lint::check(&substitute.spec), defects.harmless()].concat();
    // A substitute with another action or other rules is already the strictest.
    let (written, enforced) = (&policy.spec, &substitute.spec);
    let unusable = match written.action == enforced.action && written.rules == enforced.rules {
        true => cidr_groups::restrict(&mut substitute, groups),
        false => Vec::new(),
    };
    let mut translated = translate_intact(&substitute, root_namespace, &warnings);
    if !defects.is_serious() {
        cidr_groups::report(&mut translated, unusable);
        return translated;
    }
    let Parsed { value, problems } = &mut translated;
    let mut extent = "where it applies";
    let namespace = namespace_of(&policy.metadata);
    if policy.spec.selector.is_some() && has_references(&policy.spec) {
        value.targets = parse_targets(
            references(&policy.spec),
            namespace,
            root_namespace,
            problems,
        );
        value.for_waypoints = Some(waypoint::policy(&substitute).0);
    }
    if targets_may_be_lost(&value.targets, policy.spec.selector.as_ref(), &defects) {
        value.targets = vec![Target::namespace(namespace)];
        value.for_waypoints = Some(waypoint::policy(&substitute).0);
        extent = match namespace == root_namespace {
            true => "in the whole mesh",
            false => "in its whole namespace",
        };
    }
    value.invalid = Some(defects.report(&format!("{effect} {extent}"), problems));
    cidr_groups::report(&mut translated, unusable);
    translated
}

fn references(spec: &kinds::AuthorizationPolicySpec) -> TargetRefs<'_> {
    (spec.target_ref.as_ref(), &spec.target_refs)
}

fn has_references(spec: &kinds::AuthorizationPolicySpec) -> bool {
    spec.target_ref.is_some() || !spec.target_refs.is_empty()
}

/// Translates a policy whose action and scope are unambiguous. `warnings` are added to its problems and its status.
fn translate_intact(
    policy: &kinds::AuthorizationPolicy,
    root_namespace: &str,
    warnings: &[Problem],
) -> Parsed<Policy> {
    let spec = &policy.spec;
    let namespace = namespace_of(&policy.metadata);
    let mut value = Policy {
        created: created(&policy.metadata).unwrap_or_default(),
        scope: WorkloadScope::All,
        authorization: None,
        istio_rules: None,
        acceptance: Acceptance::NotForZtunnel,
        targets: Vec::new(),
        for_waypoints: None,
        at_best: None,
        for_gateways: None,
        stricter: None,
        invalid: None,
        named: named::collect(spec, namespace),
    };
    let mut problems = target_warnings(references(spec), namespace);
    problems.extend_from_slice(warnings);
    let warnings = (!problems.is_empty()).then(|| summary(&problems));
    if has_references(spec) && spec.selector.is_none() {
        value.targets = parse_targets(references(spec), namespace, root_namespace, &mut problems);
        let (message, invalid_values) = waypoint::policy(policy);
        let stricter = (!invalid_values.is_empty()).then(|| {
            let fields: Vec<&str> = invalid_values
                .iter()
                .map(|problem| problem.field.as_str())
                .collect();
            let effect = consequence(match message.action() {
                wp::PolicyAction::Allow => wire::Action::Allow,
                _ => wire::Action::Deny,
            });
            format!(
                "invalid fields ({}) make it stricter: {effect}",
                fields.join(", ")
            )
        });
        let stricter = stricter.into_iter().chain(warnings);
        value.stricter = stricter.reduce(|first, second| format!("{first}; {second}"));
        // Each action is compiled to be strict, so the other one's rules are lenient.
        let actions = match message.action() {
            wp::PolicyAction::Allow => Some((wire::Action::Allow, wire::Action::Deny)),
            wp::PolicyAction::Deny => Some((wire::Action::Deny, wire::Action::Allow)),
            _ => None,
        };
        value.at_best =
            actions
                .filter(|_| !message.dry_run)
                .map(|(action, other)| wire::Authorization {
                    action: action.into(),
                    rules: compile(&spec.rules, other, namespace).rules,
                    ..wire::Authorization::default()
                });
        value.for_waypoints = Some(message);
        problems.extend(invalid_values);
        return Parsed { value, problems };
    }
    value.scope = parse_scope(spec.selector.as_ref(), &mut problems);
    let (message, invalid_values) = waypoint::policy(policy);
    value.for_gateways = Some(message);
    value.stricter = (!invalid_values.is_empty()).then(|| summary(&invalid_values));
    let name = NamespacedName::new(
        namespace,
        policy.metadata.name.as_deref().unwrap_or_default(),
    );
    let scoped = wire::Authorization {
        name: name.name.to_string(),
        namespace: namespace.to_owned(),
        scope: value.scope.to_wire(namespace, root_namespace).into(),
        ..wire::Authorization::default()
    };
    if let Some(action @ (kinds::Action::Audit | kinds::Action::Custom)) = &spec.action {
        let reason = format!("{NOT_AT_ZTUNNEL} the {action} action");
        if *action == kinds::Action::Audit
            || is_true(annotation(&policy.metadata, wellknown::DRY_RUN))
        {
            value.acceptance = Acceptance::Rejected(reason);
            return Parsed { value, problems };
        }

        value.acceptance = Acceptance::Stricter(format!("{reason}: {CUSTOM_AT_WAYPOINTS}"));
        value.authorization = Some(wire::Authorization {
            action: wire::Action::Deny.into(),
            guard: Some(wire::Guard {
                policies: vec![whole_name(&name).to_string()],
                ..wire::Guard::default()
            }),
            ..scoped
        });
        return Parsed { value, problems };
    }
    let action = match &spec.action {
        Some(kinds::Action::Deny) => wire::Action::Deny,
        _ => wire::Action::Allow,
    };
    let compiled = compile(&spec.rules, action, namespace);
    value.acceptance = acceptance(action, &compiled, warnings);
    let whole = value.for_gateways.as_ref();
    let request_rules = whole.and_then(|whole| compiled.request_rules(whole, |_| true));
    if request_rules.is_some() && action == wire::Action::Deny {
        value.istio_rules = Some(IstioRules {
            request_rules: whole
                .and_then(|whole| compiled.request_rules(whole, |rule| !requires_token(rule))),
            rules: compiled.istio_rules,
        });
    }
    value.authorization = Some(wire::Authorization {
        request_rules,
        action: action.into(),
        rules: compiled.rules,
        dry_run: is_true(annotation(&policy.metadata, wellknown::DRY_RUN)),
        ..scoped
    });
    problems.extend(compiled.problems);
    Parsed { value, problems }
}

/// The name of the resource that carries a policy for guards.
pub(crate) fn whole_name(policy: &NamespacedName) -> NamespacedName {
    let name = format!("{}{}", proto::WHOLE_POLICY_PREFIX, policy.name);
    NamespacedName::new(policy.namespace.clone(), name)
}

fn is_true(text: Option<&str>) -> bool {
    text.and_then(parse_bool) == Some(true)
}

/// Begins the status message about what only a waypoint can enforce.
pub(crate) const NOT_AT_ZTUNNEL: &str = "ztunnel does not support";

const CUSTOM_AT_WAYPOINTS: &str =
    "a pod's waypoint enforces it; without one, ztunnel denies whatever its rules may match";
const DENY_AT_WAYPOINTS: &str = "a pod's waypoint enforces the rules that use them; for other connections they deny whatever their other \
                                 conditions match, unless the mesh sets httpOnlyDeny: IGNORE";

fn acceptance(action: wire::Action, compiled: &Compiled, warnings: Option<String>) -> Acceptance {
    let unsupported = &compiled.unsupported;
    let effect = match action {
        wire::Action::Allow => {
            "a pod's waypoint enforces the rules that use them; without one they allow nothing"
        }
        wire::Action::Deny => DENY_AT_WAYPOINTS,
    };
    let mut reasons = Vec::new();
    if !unsupported.is_empty() {
        reasons.push(format!(
            "{NOT_AT_ZTUNNEL} some attributes ({}): {effect}",
            unsupported.join(", ")
        ));
    }
    if !compiled.problems.is_empty() {
        reasons.push(summary(&compiled.problems));
    }
    reasons.extend(warnings);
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

#[derive(Default)]
struct Compiled {
    rules: Vec<wire::Rule>,
    /// As [`IstioRules::rules`].
    istio_rules: Vec<wire::Rule>,
    /// The valid rules with unsupported attributes: their positions in the spec, and in `rules`.
    request_indexes: BTreeMap<u32, Range<u32>>,
    unsupported: Vec<String>,
    problems: Vec<Problem>,
}

impl Compiled {
    /// `whole` is the policy in the form for waypoints.
    fn request_rules(
        &self,
        whole: &wp::Policy,
        is_included: impl Fn(&wp::PolicyRule) -> bool,
    ) -> Option<wire::RequestRules> {
        if self.request_indexes.is_empty() || whole.dry_run {
            return None;
        }
        let mut policy = whole.clone();
        policy
            .rules
            .retain(|rule| self.request_indexes.contains_key(&rule.index) && is_included(rule));

        let indexes = policy
            .rules
            .iter()
            .flat_map(|rule| self.request_indexes[&rule.index].clone());
        (!policy.rules.is_empty()).then(|| wire::RequestRules {
            rules: indexes.collect(),
            policy: prost::Message::encode_to_vec(&policy),
        })
    }
}

/// Whether a DENY rule has a condition that every request without a verified token matches.
fn requires_token(rule: &wp::PolicyRule) -> bool {
    use wp::Attribute::{Audience, Claim, Presenter, RequestPrincipal};

    let matches = rule.clauses.iter().flat_map(|clause| &clause.matches);
    let mut conditions = matches.flat_map(|matcher| &matcher.conditions);
    conditions.any(|condition| {
        condition.negated
            && matches!(
                condition.attribute(),
                RequestPrincipal | Audience | Presenter | Claim
            )
    })
}

fn compile(rules: &[kinds::Rule], action: wire::Action, namespace: &str) -> Compiled {
    let mut compiled = Compiled::default();
    for (position, rule) in rules.iter().enumerate() {
        let clauses = clauses(rule, &format!("spec.rules[{position}]"), namespace);
        let entries = || clauses.iter().flatten();
        let is_complete = entries().all(|entry| entry.is_complete());
        for entry in entries() {
            for attribute in &entry.unsupported {
                if !compiled.unsupported.contains(attribute) {
                    compiled.unsupported.push(attribute.clone());
                }
            }
            compiled
                .problems
                .extend(entry.problems.iter().map(|problem| Problem {
                    reason: format!("{}; {}", problem.reason, consequence(action)),
                    ..problem.clone()
                }));
        }
        let is_for_waypoints = !is_complete && entries().all(|entry| entry.problems.is_empty());
        if !is_complete && action != wire::Action::Deny {
            if is_for_waypoints {
                compiled.request_indexes.insert(position as u32, 0..0);
            }
            continue;
        }

        let first = compiled.rules.len();
        if is_for_waypoints {
            // As in an ALLOW rule, an entry without conditions stays, and never matches.
            compiled
                .istio_rules
                .extend(wire_rules(clauses.clone(), wire::Action::Allow));
            compiled.rules.extend(wire_rules(clauses, action));
            compiled
                .request_indexes
                .insert(position as u32, first as u32..compiled.rules.len() as u32);
        } else {
            compiled.rules.extend(wire_rules(clauses, action));
            compiled
                .istio_rules
                .extend_from_slice(&compiled.rules[first..]);
        }
    }
    compiled
}

/// The clauses of a rule, all of which must match: `to`, `from`, then each `when`. A clause matches if any entry does.
fn clauses(rule: &kinds::Rule, path: &str, namespace: &str) -> Vec<Vec<ClauseEntry>> {
    let mut clauses = Vec::new();
    if !rule.unknown_fields.is_empty() {
        clauses.push(vec![ClauseEntry::unknown(&rule.unknown_fields, path)]);
    }
    if !rule.to.is_empty() {
        let entries = rule.to.iter().enumerate();
        let entries = entries.map(|(i, to)| matching::operation(to, &format!("{path}.to[{i}]")));
        clauses.push(entries.collect());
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
        let entry = matching::condition(when, &format!("{path}.when[{i}]"));
        clauses.push(vec![entry]);
    }
    clauses
}

/// Builds the xDS rules. Each source with both principals and trust domains becomes a separate rule, with one clause
/// for each of the two.
fn wire_rules(clauses: Vec<Vec<ClauseEntry>>, action: wire::Action) -> Vec<wire::Rule> {
    let has_both = |entry: &ClauseEntry| !entry.trust_domains.is_empty();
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
    let rule = |extra: Vec<wire::Clause>| wire::Rule {
        clauses: [common.clone(), extra].concat(),
    };
    let (split, rest): (Vec<_>, Vec<_>) = sources.into_iter().flatten().partition(has_both);
    let split = split.into_iter().map(|entry| {
        let domains = wire::Match {
            principals: entry.trust_domains,
            ..wire::Match::default()
        };
        rule(
            [entry.conditions, domains]
                .map(|matcher| wire::Clause {
                    matches: vec![matcher],
                })
                .into(),
        )
    });
    let rest = (!rest.is_empty()).then(|| rule(clause(rest, action).into_iter().collect()));
    split.chain(rest).collect()
}

/// Builds an xDS clause. In a DENY rule, an entry with no remaining conditions might match anything, so its clause is
/// omitted: an empty match would never match.
fn clause(entries: Vec<ClauseEntry>, action: wire::Action) -> Option<wire::Clause> {
    let is_empty = |entry: &ClauseEntry| entry.conditions == wire::Match::default();
    if action == wire::Action::Deny && entries.iter().any(is_empty) {
        return None;
    }
    let matches = entries.into_iter().map(|entry| entry.conditions).collect();
    Some(wire::Clause { matches })
}

#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod tests;
