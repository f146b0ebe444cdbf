// SPDX-License-Identifier: Apache-2.0
//! Conditions of security resources: whether a waypoint enforces the resource, and why it is not enforced as written.

use super::Acceptance;
use crate::status::{
    Condition, Verdict, WAYPOINT_ACCEPTED, ZTUNNEL_ACCEPTED, ZTUNNELS_DIFFER, condition,
};

/// A policy's `targetRef` and the result of resolving it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PolicyTarget {
    /// The target as named in messages.
    pub name: String,
    /// The result of resolving it.
    pub state: TargetState,
}

/// The result of resolving a `targetRef`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TargetState {
    /// This waypoint, or the waypoints of this class, enforce the policy.
    Bound(String),
    /// The target has no waypoint.
    NoWaypoint,
    /// The target does not exist or is not ready.
    Missing,
    /// The reference is invalid, for this reason.
    Invalid(String),
}

impl TargetState {
    fn reason(&self) -> &'static str {
        match self {
            Self::Bound(_) => "Accepted",
            Self::NoWaypoint => "AncestorNotBound",
            Self::Missing => "TargetNotFound",
            Self::Invalid(_) => "Invalid",
        }
    }

    fn message(&self, name: &str) -> String {
        match self {
            Self::Bound(waypoint) => format!("bound to {waypoint}"),
            Self::NoWaypoint => format!("{name} is not bound to a waypoint"),
            Self::Missing => format!("{name} was not found, or has no address yet"),
            Self::Invalid(reason) => format!("{name} {reason}"),
        }
    }
}

/// The `WaypointAccepted` condition of a policy. `stricter` is appended if waypoints enforce it more strictly than
/// written. `provider_error` explains why its ext_authz provider is unusable, in which case requests are denied.
pub(crate) fn waypoint_accepted(
    targets: &[PolicyTarget],
    stricter: Option<&str>,
    provider_error: Option<&str>,
) -> Option<Condition> {
    let is_bound = |target: &&PolicyTarget| matches!(target.state, TargetState::Bound(_));
    let unbound: Vec<&str> = targets
        .iter()
        .filter(|target| !is_bound(target))
        .map(|target| target.name.as_str())
        .collect();
    let (reason, message) = match targets {
        [] => return None,
        [target] => (target.state.reason(), target.state.message(&target.name)),
        _ if unbound.is_empty() => ("Accepted", String::new()),
        all if unbound.len() == all.len() => {
            ("Invalid", format!("no waypoint for {}", unbound.join(", ")))
        }
        _ => (
            "PartiallyInvalid",
            format!("no waypoint for {}", unbound.join(", ")),
        ),
    };
    let bound = targets.iter().find(is_bound);
    let provider_error = provider_error.filter(|_| bound.is_some());
    let (verdict, reason) = match bound {
        Some(_) if provider_error.is_some() => (Verdict::False, "Invalid"),
        Some(_) => (Verdict::True, reason),
        None => (Verdict::False, reason),
    };
    let parts = [
        Some(message.as_str()).filter(|text| !text.is_empty()),
        provider_error,
        stricter,
    ];
    let parts: Vec<&str> = parts.into_iter().flatten().collect();
    Some(condition(
        WAYPOINT_ACCEPTED,
        verdict,
        reason,
        parts.join("; "),
    ))
}

/// Turns the condition into `False` with reason `Invalid` if there is a `cause`.
pub(crate) fn unless_invalid(condition: Condition, cause: Option<&str>) -> Condition {
    match cause {
        None => condition,
        Some(cause) => Condition {
            verdict: Verdict::False,
            reason: "Invalid",
            message: cause.to_owned(),
            ..condition
        },
    }
}

/// Reports that a connected Istio ztunnel evaluates the policy differently from Culvert's.
pub(crate) fn ztunnels_differ(message: String) -> Condition {
    Condition {
        kind: ZTUNNELS_DIFFER,
        verdict: Verdict::True,
        reason: "SourceBehindWaypoint",
        message,
    }
}

/// The `ZtunnelAccepted` condition: whether ztunnel enforces a policy as written.
pub(crate) fn ztunnel_accepted(acceptance: &Acceptance) -> Option<Condition> {
    let (verdict, reason, message) = match acceptance {
        Acceptance::NotForZtunnel => return None,
        Acceptance::Accepted => (Verdict::True, "Accepted", "attached to ztunnel".to_owned()),
        Acceptance::Stricter(message) => (Verdict::True, "UnsupportedValue", message.clone()),
        Acceptance::Rejected(message) => (Verdict::False, "UnsupportedValue", message.clone()),
    };
    Some(condition(ZTUNNEL_ACCEPTED, verdict, reason, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_target_keeps_its_reason_and_several_are_summarized() {
        let target = |name: &str, state: &TargetState| PolicyTarget {
            name: name.into(),
            state: state.clone(),
        };
        let (bound, missing) = (TargetState::Bound("shop/wp".into()), TargetState::Missing);
        let invalid = TargetState::Invalid("names nothing".into());
        for (states, verdict, reason, message) in [
            (&[&bound][..], Verdict::True, "Accepted", "bound to shop/wp"),
            (
                &[&missing],
                Verdict::False,
                "TargetNotFound",
                "t0 was not found, or has no address yet",
            ),
            (
                &[&TargetState::NoWaypoint],
                Verdict::False,
                "AncestorNotBound",
                "t0 is not bound to a waypoint",
            ),
            (&[&invalid], Verdict::False, "Invalid", "t0 names nothing"),
            (&[&bound, &bound], Verdict::True, "Accepted", ""),
            (
                &[&bound, &missing],
                Verdict::True,
                "PartiallyInvalid",
                "no waypoint for t1",
            ),
            (
                &[&missing, &invalid],
                Verdict::False,
                "Invalid",
                "no waypoint for t0, t1",
            ),
        ] {
            let targets: Vec<PolicyTarget> = states
                .iter()
                .enumerate()
                .map(|(n, state)| target(&format!("t{n}"), state))
                .collect();
            let condition = waypoint_accepted(&targets, None, None).expect("a condition");
            assert_eq!(
                (condition.verdict, condition.reason, &*condition.message),
                (verdict, reason, message)
            );
        }
        assert_eq!(waypoint_accepted(&[], None, Some("x")), None);
        let stricter = waypoint_accepted(&[target("t", &bound)], Some("less is allowed"), None);
        let message = stricter.map(|condition| condition.message);
        assert_eq!(
            message.as_deref(),
            Some("bound to shop/wp; less is allowed")
        );
        for (state, reason, is_included) in [
            (&bound, "Invalid", true),
            (&missing, "TargetNotFound", false),
        ] {
            let targets = [target("t", state)];
            let condition =
                waypoint_accepted(&targets, None, Some("no provider")).expect("a condition");
            assert_eq!(
                (condition.verdict, condition.reason),
                (Verdict::False, reason)
            );
            assert_eq!(condition.message.ends_with("; no provider"), is_included);
        }
    }
}
