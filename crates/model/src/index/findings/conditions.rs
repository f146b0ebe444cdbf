// SPDX-License-Identifier: Apache-2.0
//! Converts negative status conditions into problems, without duplicating an object's known problems.

use std::collections::HashSet;

use kinds::{Problem, ProblemKind};

use crate::finding::{Code, Finding};
use crate::input::istio::authorization_policy::NOT_AT_ZTUNNEL;
use crate::input::lints::label_field;
use crate::input::route::status;
use crate::status::{
    ADDRESS_CONFLICT, CANARY_UNUSED, Condition, GATEWAY_ACCEPTED, OVER_BUDGET, PROXY_REJECTED,
    UNKNOWN_FIELDS, Verdict, WAYPOINT_BOUND, WAYPOINT_MISSING, ZTUNNELS_DIFFER,
};
use crate::wellknown;

impl Condition {
    /// Whether the condition reports that the object does not work as written.
    pub(crate) fn is_negative(&self) -> bool {
        match self.kind {
            ADDRESS_CONFLICT
            | OVER_BUDGET
            | PROXY_REJECTED
            | UNKNOWN_FIELDS
            | WAYPOINT_MISSING
            | ZTUNNELS_DIFFER
            | status::PARTIALLY_INVALID => self.verdict == Verdict::True,
            status::RESOLVED_WAYPOINTS => self.message.ends_with(status::NO_EFFECT),
            WAYPOINT_BOUND if self.message.contains(CANARY_UNUSED) => true,
            _ => {
                self.verdict == Verdict::False
                    || matches!(self.reason, "PartiallyInvalid" | "UnsupportedValue")
            }
        }
    }

    fn code(&self) -> Code {
        match (self.kind, self.reason) {
            (WAYPOINT_BOUND, _) => Code::WaypointUnavailable,
            // An invalid field is known before its condition.
            (GATEWAY_ACCEPTED, "AncestorNotBound") | (_, "PartiallyInvalid") => {
                Code::UnresolvedReference
            }
            (WAYPOINT_MISSING | status::RESOLVED_WAYPOINTS, _) | (_, "AncestorNotBound") => {
                Code::NoWaypoint
            }
            (ADDRESS_CONFLICT, _) => Code::Conflict,
            (OVER_BUDGET, _) => Code::OverLimit,
            (PROXY_REJECTED, _) => Code::ProxyRejected,
            (UNKNOWN_FIELDS, _) | (_, "UnsupportedValue") => Code::InvalidField,
            ("ResolvedRefs", _) | (_, "TargetNotFound" | "NoMatchingParent") => {
                Code::UnresolvedReference
            }
            _ => Code::NotAccepted,
        }
    }

    /// The field to report when the message names none.
    fn field(&self) -> String {
        match self.kind {
            WAYPOINT_BOUND => label_field(wellknown::USE_WAYPOINT),
            status::RESOLVED_WAYPOINTS => "spec.parentRefs".to_owned(),
            _ => "spec".to_owned(),
        }
    }
}

/// Adds the negative conditions to an object's problems. A message is a list of clauses; those that repeat a problem or
/// another condition are skipped.
pub(crate) fn add<'c>(
    problems: &mut Vec<Finding>,
    conditions: impl IntoIterator<Item = &'c Condition>,
) {
    let clauses = problems
        .iter()
        .flat_map(|problem| problem.reason.split("; "));
    let mut known: HashSet<String> = clauses.map(|clause| cause(clause).to_owned()).collect();
    for condition in conditions
        .into_iter()
        .filter(|condition| condition.is_negative())
    {
        let first = problems.len();
        let mut continues = false;
        let mut added = Vec::new();
        for clause in condition.message.split("; ") {
            let is_count = clause.starts_with("and ") && clause.ends_with(" more");
            if known.contains(cause(clause)) || (is_count && problems.len() == first) {
                continues = false;
                continue;
            }
            added.push(cause(clause).to_owned());
            let with_field = clause.split_once(": ").filter(|(field, _)| is_field(field));
            match (with_field, problems.last_mut().filter(|_| continues)) {
                (Some((field, reason)), _) => problems.push(condition.code().at(field, reason)),
                (None, Some(last)) => last.reason = format!("{}; {clause}", last.reason),
                (None, None) => {
                    let mut problem = Problem::new(condition.field(), clause);
                    if clause.starts_with(NOT_AT_ZTUNNEL) {
                        problem.kind = ProblemKind::NeedsWaypoint;
                    }
                    problems.push(condition.code().of(problem));
                }
            }
            continues = true;
        }
        known.extend(added);
    }
}

/// A clause without the fields and headings before it.
fn cause(clause: &str) -> &str {
    clause.rsplit(": ").next().unwrap_or(clause)
}

fn is_field(text: &str) -> bool {
    (text.starts_with("spec") || text.starts_with("metadata")) && !text.contains(' ')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{ZTUNNEL_ACCEPTED, condition};

    #[test]
    fn the_fix_for_an_http_rule_at_ztunnel_is_a_waypoint() {
        let fix = |message: String| {
            let mut findings = Vec::new();
            add(
                &mut findings,
                [&condition(
                    ZTUNNEL_ACCEPTED,
                    Verdict::True,
                    "UnsupportedValue",
                    message,
                )],
            );
            findings[0].fix()
        };
        assert!(fix(format!("{NOT_AT_ZTUNNEL} some attributes (methods)")).contains("targetRefs"));
        assert_eq!(
            fix("a port is invalid".to_owned()),
            Code::InvalidField.fix()
        );
    }
}
