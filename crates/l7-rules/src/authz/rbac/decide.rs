// SPDX-License-Identifier: Apache-2.0
//! Evaluates policies to a decision that names the matching rule.

use std::fmt;

use super::{AccessContext, Action, Policy};

/// Identifies the rule that made a decision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RuleRef<'p> {
    /// "namespace/name".
    pub policy: &'p str,
    /// Its index in the original policy.
    pub rule: u32,
}

/// Whether a request or connection is allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict<'p> {
    /// Allowed by this rule; `None` if no ALLOW policy applies.
    Allowed(Option<RuleRef<'p>>),
    /// Denied by this rule; `None` if ALLOW policies apply and none of their rules matches.
    Denied(Option<RuleRef<'p>>),
}

/// A verdict, with the dry-run and audit results that are reported beside it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Decision<'p> {
    pub verdict: Verdict<'p>,
    /// The verdict if dry-run policies were enforced too; `None` if there are none.
    pub dry_run: Option<Verdict<'p>>,
    /// The matching AUDIT rule, if any.
    pub audit: Option<RuleRef<'p>>,
}

/// Evaluates all policies except CUSTOM ones.
pub fn decide<'p>(
    policies: impl Iterator<Item = &'p Policy> + Clone,
    access: &AccessContext<'_>,
) -> Decision<'p> {
    let enforced = policies.clone().filter(|policy| !policy.dry_run);
    let verdict = verdict(enforced, access);
    let mut dry_run = policies
        .clone()
        .filter(|policy| policy.dry_run && matches!(policy.action, Action::Allow | Action::Deny));
    let has_dry_run = dry_run.next().is_some();
    Decision {
        verdict,
        dry_run: has_dry_run.then(|| self::verdict(policies.clone(), access)),
        audit: first_match(policies, Action::Audit, access),
    }
}

/// A matching CUSTOM rule and the authorizer to call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CustomMatch<'p> {
    pub rule: RuleRef<'p>,
    pub authorizer: &'p str,
    /// The authorizer's decision is not enforced.
    pub dry_run: bool,
    /// For a TCP connection: the policy matches only because its HTTP conditions cannot be checked.
    pub is_for_requests: bool,
}

/// The matching CUSTOM rules, dry-run ones last. Each rule's authorizer must allow the request.
pub fn custom_matches<'p>(
    policies: impl Iterator<Item = &'p Policy> + Clone,
    access: &AccessContext<'_>,
) -> impl Iterator<Item = CustomMatch<'p>> {
    let all = policies.filter(|policy| policy.action == Action::Custom);
    let enforced = all.clone().filter(|policy| !policy.dry_run);
    let dry_run = all.filter(|policy| policy.dry_run);
    enforced.chain(dry_run).filter_map(|policy| {
        Some(CustomMatch {
            rule: policy.matching_rule(access)?,
            authorizer: &policy.authorizer,
            dry_run: policy.dry_run,
            is_for_requests: access.request.is_none()
                && !policy
                    .rules
                    .iter()
                    .any(|rule| rule.matches_without_http(access)),
        })
    })
}

/// Evaluates the ALLOW and DENY policies, treating dry-run policies as enforced.
pub fn verdict<'p>(
    policies: impl Iterator<Item = &'p Policy> + Clone,
    access: &AccessContext<'_>,
) -> Verdict<'p> {
    if let Some(rule) = first_match(policies.clone(), Action::Deny, access) {
        return Verdict::Denied(Some(rule));
    }
    let mut all = policies.clone();
    if !all.any(|policy| policy.action == Action::Allow) {
        return Verdict::Allowed(None);
    }
    match first_match(policies, Action::Allow, access) {
        Some(rule) => Verdict::Allowed(Some(rule)),
        None => Verdict::Denied(None),
    }
}

/// Whether an enforced ALLOW rule that names its source matches. The endpoint's policies then count the waypoint in the
/// client's favour. `matched` is known to match, and is not evaluated again.
pub fn allows_by_source<'p>(
    policies: impl Iterator<Item = &'p Policy>,
    access: &AccessContext<'_>,
    matched: Option<RuleRef<'_>>,
) -> bool {
    let mut allowing = policies.filter(|policy| policy.action == Action::Allow && !policy.dry_run);
    allowing.any(|policy| {
        let mut by_source = policy.rules.iter().filter(|rule| rule.names_source);
        by_source.any(|rule| {
            matched.is_some_and(|it| it.rule == rule.index && *it.policy == *policy.name)
                || rule.matches(Action::Allow, access)
        })
    })
}

fn first_match<'p>(
    policies: impl Iterator<Item = &'p Policy>,
    action: Action,
    access: &AccessContext<'_>,
) -> Option<RuleRef<'p>> {
    policies
        .filter(|policy| policy.action == action)
        .find_map(|policy| policy.matching_rule(access))
}

impl Verdict<'_> {
    pub fn is_denied(&self) -> bool {
        matches!(self, Self::Denied(_))
    }

    /// The rule that decided, if any.
    pub fn rule(&self) -> Option<RuleRef<'_>> {
        match self {
            Self::Allowed(rule) | Self::Denied(rule) => *rule,
        }
    }
}

impl fmt::Display for RuleRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "policy {} rule {}", self.policy, self.rule)
    }
}

impl fmt::Display for Verdict<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Allowed(Some(rule)) => write!(f, "allowed by {rule}"),
            Self::Allowed(None) => f.write_str("allowed: no ALLOW policy applies"),
            Self::Denied(Some(rule)) => write!(f, "denied by {rule}"),
            Self::Denied(None) => f.write_str("denied: no rule of any ALLOW policy matches"),
        }
    }
}
