// SPDX-License-Identifier: Apache-2.0
//! Status conditions: the types that this controller owns, and the conditions that several kinds share.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// The maximum number of errors in a summary, which must fit into a condition message.
pub(crate) const MAX_SUMMARY_ITEMS: usize = 4;

pub(crate) const ZTUNNELS_DIFFER: &str = "culvert.io/ZtunnelsDiffer";
pub(crate) const GATEWAY_ACCEPTED: &str = "culvert.io/GatewayAccepted";
/// Tells linked clusters that an east-west gateway relays to the endpoint that a client names.
pub(crate) const ENDPOINT_SELECTION: &str = "culvert.io/EndpointSelection";
pub(crate) const WAYPOINT_ACCEPTED: &str = "WaypointAccepted";
pub(crate) const WAYPOINT_BOUND: &str = "istio.io/WaypointBound";
pub(crate) const WAYPOINT_MISSING: &str = "istio.io/WaypointMissing";
pub(crate) const VISIBILITY_APPLIED: &str = "istio.io/VisibilityApplied";
pub(crate) const ADDRESS_CONFLICT: &str = "culvert.io/AddressConflict";
const INEFFECTIVE: &str = "culvert.io/Ineffective";
pub(crate) const LOADED: &str = "culvert.io/Loaded";
pub(crate) const MACHINE_HEALTHY: &str = "culvert.io/Healthy";
pub(crate) const OVER_BUDGET: &str = "culvert.io/OverBudget";
pub(crate) const PROXY_REJECTED: &str = "culvert.io/ProxyRejected";
/// Its message is a list of addresses, which the control plane reads back.
pub(crate) const UDP_TUNNEL_REQUIRED: &str = "culvert.io/UdpTunnelRequired";
pub(crate) const UNKNOWN_FIELDS: &str = "culvert.io/UnknownFields";
pub(crate) const ZTUNNEL_ACCEPTED: &str = "ZtunnelAccepted";
pub(crate) const CANARY_UNUSED: &str = ". The canary waypoint receives no traffic";

/// The condition types that this controller owns. It never changes other types.
pub(crate) const OWNED_TYPES: [&str; 15] = [
    UDP_TUNNEL_REQUIRED,
    INEFFECTIVE,
    MACHINE_HEALTHY,
    OVER_BUDGET,
    LOADED,
    GATEWAY_ACCEPTED,
    ZTUNNELS_DIFFER,
    UNKNOWN_FIELDS,
    PROXY_REJECTED,
    ADDRESS_CONFLICT,
    WAYPOINT_ACCEPTED,
    WAYPOINT_BOUND,
    WAYPOINT_MISSING,
    VISIBILITY_APPLIED,
    ZTUNNEL_ACCEPTED,
];

pub(crate) fn is_owned(current: &kinds::Condition) -> bool {
    OWNED_TYPES.contains(&current.type_.as_str())
}

/// A desired status condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The condition type.
    pub kind: &'static str,
    /// The condition's `status` field.
    pub verdict: Verdict,
    /// The CamelCase reason.
    pub reason: &'static str,
    /// The human-readable message.
    pub message: String,
}

/// The status of a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The condition holds.
    True,
    /// The condition does not hold.
    False,
    /// It is not known yet.
    Unknown,
}

impl Condition {
    /// Whether the object's current condition already equals this one.
    pub(crate) fn matches(&self, current: &kinds::Condition, generation: Option<i64>) -> bool {
        current.status == self.verdict.as_str()
            && current.reason == self.reason
            && current.message == self.message
            && current.observed_generation == generation
    }

    /// Converts to the Kubernetes form. Keeps the `lastTransitionTime` of `current` unless the status changes.
    pub(crate) fn to_api(
        &self,
        current: Option<&kinds::Condition>,
        observed_generation: Option<i64>,
        now: Time,
    ) -> kinds::Condition {
        let status = self.verdict.as_str();
        let unchanged = current.filter(|current| current.status == status);
        kinds::Condition {
            type_: self.kind.to_owned(),
            status: status.to_owned(),
            reason: self.reason.to_owned(),
            message: self.message.clone(),
            observed_generation,
            last_transition_time: unchanged
                .map_or(now, |current| current.last_transition_time.clone()),
        }
    }
}

impl Verdict {
    fn as_str(self) -> &'static str {
        match self {
            Self::True => "True",
            Self::False => "False",
            Self::Unknown => "Unknown",
        }
    }
}

/// The reason of a Gateway's condition `Accepted`, if its objects need the operator's consent.
pub(crate) const NOT_PERMITTED: &str = "NotPermitted";
/// The reason of a Gateway's condition `Programmed`, if the API server refuses one of its objects.
pub(crate) const APPLY_FAILED: &str = "ApplyFailed";

pub(crate) fn condition(
    kind: &'static str,
    verdict: Verdict,
    reason: &'static str,
    message: impl Into<String>,
) -> Condition {
    Condition {
        kind,
        verdict,
        reason,
        message: message.into(),
    }
}

/// Lists the addresses of a ServiceEntry or WorkloadEntry that belong to other objects.
pub(crate) fn address_conflict(conflicts: &[String]) -> Option<Condition> {
    const MAX_LISTED: usize = 8;
    let mut message = conflicts[..conflicts.len().min(MAX_LISTED)].join("; ");
    if conflicts.len() > MAX_LISTED {
        message = format!("{message}; and {} more", conflicts.len() - MAX_LISTED);
    }
    (!conflicts.is_empty()).then_some(Condition {
        kind: ADDRESS_CONFLICT,
        verdict: Verdict::True,
        reason: "AddressInUse",
        message,
    })
}

/// Reports that a proxy NACKed the configuration generated from an object.
pub(crate) fn proxy_rejected(message: String) -> Condition {
    condition(PROXY_REJECTED, Verdict::True, "Rejected", message)
}

/// Reports rules that cannot work. Its reason is the code of a most severe finding.
pub(crate) fn ineffective(findings: &[crate::finding::Finding]) -> Option<Condition> {
    let worst = findings
        .iter()
        .max_by_key(|finding| finding.code.severity())?;
    Some(condition(
        INEFFECTIVE,
        Verdict::True,
        worst.code.name(),
        summarize(findings),
    ))
}

/// Names the fields that were dropped from an object that is not a security resource.
pub(crate) fn unknown_fields(object: &kinds::Object) -> Option<Condition> {
    let dropped = object
        .defects()
        .iter()
        .filter(|defect| matches!(defect.loss, kinds::Loss::Field { .. }));
    let fields: Vec<_> = dropped
        .map(|defect| format!("{}: {}", defect.field, defect.reason))
        .collect();
    let kind = object.kind();
    let has_conditions = kind.controller_status_list().is_none();
    (!fields.is_empty() && has_conditions && !kind.is_security()).then(|| Condition {
        kind: UNKNOWN_FIELDS,
        verdict: Verdict::True,
        reason: "UnknownField",
        message: summarize(&fields),
    })
}

/// The `WaypointAccepted` condition: whether waypoints apply an object as written.
pub(crate) fn waypoint_accepted(
    verdict: Verdict,
    reason: &'static str,
    message: String,
) -> Condition {
    condition(WAYPOINT_ACCEPTED, verdict, reason, message)
}

/// Joins the first few errors into one message.
pub(crate) fn summarize<T: fmt::Display>(items: &[T]) -> String {
    let first = items.iter().take(MAX_SUMMARY_ITEMS);
    let mut parts: Vec<String> = first.map(ToString::to_string).collect();
    if items.len() > MAX_SUMMARY_ITEMS {
        parts.push(format!("and {} more", items.len() - MAX_SUMMARY_ITEMS));
    }
    parts.join("; ")
}
