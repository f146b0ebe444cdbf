// SPDX-License-Identifier: Apache-2.0
//! Decides a connection whose bytes nobody reads, if the result is the same for whatever it carries.

use super::condition::{Attribute, Condition};
use super::{AccessContext, Action, Policy, Rule, RuleRef, Verdict};

/// Ordered so that the minimum is a conjunction, and the maximum a disjunction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Matches {
    Never,
    Sometimes,
    Always,
}

/// The verdict on every request and every other protocol of a connection. `None` if it depends on them, or on an authorizer.
pub fn verdict_unread<'p>(
    policies: impl Iterator<Item = &'p Policy> + Clone,
    access: &AccessContext<'_>,
) -> Option<Verdict<'p>> {
    let enforced = policies.filter(|policy| !policy.dry_run);
    // `None` if there is no policy with this action.
    let best = |action| {
        let mut policies = enforced
            .clone()
            .filter(|policy| policy.action == action)
            .peekable();
        policies.peek()?;
        let mut best = (Matches::Never, None);
        for policy in policies {
            for rule in &policy.rules {
                let matches = rule_matches(rule, action, access);
                if matches > best.0 {
                    let name = RuleRef {
                        policy: &policy.name,
                        rule: rule.index,
                    };
                    best = (matches, Some(name));
                }
            }
        }
        Some(best)
    };

    let (denies, denying_rule) = best(Action::Deny).unwrap_or((Matches::Never, None));
    let (allows, allowing_rule) = best(Action::Allow).unwrap_or((Matches::Always, None));
    let asks = best(Action::Custom).is_some_and(|(matches, _)| matches != Matches::Never);
    match (denies, allows) {
        (Matches::Always, _) => Some(Verdict::Denied(denying_rule)),
        (_, Matches::Never) => Some(Verdict::Denied(None)),
        (Matches::Never, Matches::Always) if !asks => Some(Verdict::Allowed(allowing_rule)),
        _ => None,
    }
}

fn rule_matches(rule: &Rule, action: Action, access: &AccessContext<'_>) -> Matches {
    let one = |condition: &Condition| match condition.attribute {
        // A trusted proxy may name another client in each request.
        Attribute::Http(_) | Attribute::ServerName(_) | Attribute::RemoteIp(..) => {
            Matches::Sometimes
        }
        _ if condition.matches(access, None) => Matches::Always,
        _ => Matches::Never,
    };
    let all =
        |conditions: &[Condition]| conditions.iter().map(one).min().unwrap_or(Matches::Always);
    let clauses = rule.clauses.iter();
    let clauses = clauses.map(|clause| {
        clause
            .iter()
            .map(|it| all(it))
            .max()
            .unwrap_or(Matches::Never)
    });
    let matches = clauses.min().unwrap_or(Matches::Always);

    // Such an ALLOW rule matches no other protocol.
    if action == Action::Allow && (rule.uses_http || rule.uses_sni) {
        return matches.min(Matches::Sometimes);
    }
    matches
}
