// SPDX-License-Identifier: Apache-2.0
//! Status conditions on objects, written only when they change.
//!
//! Pure functions compute the desired conditions and whether a write is needed. They compare against the object's
//! current status, so a deleted status file is written again.

pub mod policies;
pub mod problems;
pub mod routes;

use std::collections::BTreeSet;

use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use cluster::k8s_openapi::jiff::Timestamp;
use cluster::status::WriteOutcome;
use cluster::{Kind, ObjectKey, StatusPatch, StatusWriter, kinds};

use self::routes::{ParentStatus, StatusEntries};
use crate::index::{Index, StatusTarget};
use crate::leader::Leadership;
use crate::model::mesh_config::Visibility;
use crate::model::service_entry::{ConnectStrategy, ServiceEntry, is_wildcard};
use crate::model::waypoint::IngressUse;
use crate::translate::policy::Acceptance;
use crate::translate::waypoint::{BindError, Binding, Canary, CanaryError, DestinationKind};

/// The field manager name. Status writes of a non-default revision add a suffix; see [`field_manager`].
pub const FIELD_MANAGER: &str = "istiod-lite";

/// The field manager for status writes. Each revision has its own, so that when an object moves to another revision,
/// the old one does not remove the new one's conditions.
pub fn field_manager(revisions: &[String]) -> String {
    let is_default = revisions.iter().any(|revision| revision == "default");
    match revisions.first() {
        Some(first) if !is_default => format!("{FIELD_MANAGER}-{first}"),
        _ => FIELD_MANAGER.to_owned(),
    }
}

const WAYPOINT_BOUND: &str = "istio.io/WaypointBound";
const WAYPOINT_MISSING: &str = "istio.io/WaypointMissing";
const VISIBILITY_APPLIED: &str = "istio.io/VisibilityApplied";
const ADDRESS_CONFLICT: &str = "culvert.io/AddressConflict";
const PROXY_REJECTED: &str = "culvert.io/ProxyRejected";
const UNKNOWN_FIELDS: &str = "culvert.io/UnknownFields";
const ZTUNNEL_ACCEPTED: &str = "ZtunnelAccepted";
const CANARY_UNUSED: &str = ". The canary waypoint receives no traffic";

/// The condition types that this controller owns. It never changes other types.
const OWNED_TYPES: [&str; 9] = [
    policies::ZTUNNELS_DIFFER,
    UNKNOWN_FIELDS,
    PROXY_REJECTED,
    ADDRESS_CONFLICT,
    policies::WAYPOINT_ACCEPTED,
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
}

impl Condition {
    /// Whether the object's current condition already equals this one.
    fn matches(&self, current: &kinds::Condition, generation: Option<i64>) -> bool {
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
        }
    }
}

/// The `WaypointBound` condition: whether the object is bound to the waypoint that it requests.
pub fn waypoint_bound(
    binding: &Binding,
    ingress: Option<IngressUse>,
    destination: DestinationKind,
) -> Option<Condition> {
    match binding {
        Binding::Unbound => None,
        Binding::Bound {
            gateway, canary, ..
        } => {
            let suffix = match ingress {
                None => "",
                Some(IngressUse::Waypoint) => ". Ingress traffic will traverse the waypoint",
                Some(IngressUse::Direct) => ". Ingress traffic will not traverse the waypoint",
            };
            let canary = canary_suffix(canary);
            Some(Condition {
                kind: WAYPOINT_BOUND,
                verdict: Verdict::True,
                reason: "WaypointAccepted",
                message: format!("Successfully attached to waypoint {gateway}{suffix}{canary}"),
            })
        }
        Binding::Rejected {
            gateway,
            reason: failure,
        } => Some(Condition {
            kind: WAYPOINT_BOUND,
            verdict: Verdict::False,
            reason: failure_reason(*failure),
            message: format!(
                "waypoint {gateway} {}",
                failure_message(*failure, destination)
            ),
        }),
    }
}

/// The message suffix for a canary waypoint that is configured but unused.
fn canary_suffix(canary: &Canary) -> String {
    match canary {
        Canary::NotRequested
        | Canary::Active {
            address: Some(_), ..
        } => String::new(),
        Canary::Active { address: None, .. } => {
            format!("{CANARY_UNUSED}: WaypointIsNotReady: none of its addresses can be used")
        }
        Canary::Rejected(CanaryError::SameAsPrimary) => {
            format!("{CANARY_UNUSED}: CanarySameAsPrimary: it is the same as the primary waypoint")
        }
        Canary::Rejected(CanaryError::InvalidWeight(text)) => {
            format!("{CANARY_UNUSED}: CanaryInvalidWeight: {text:?} is not a number from 0 to 100")
        }
        Canary::Rejected(CanaryError::Unbound(gateway, failure)) => format!(
            "{CANARY_UNUSED}: {}: waypoint {gateway} {}",
            failure_reason(*failure),
            failure_message(*failure, DestinationKind::Service)
        ),
    }
}

fn failure_reason(failure: BindError) -> &'static str {
    match failure {
        BindError::NotReady => "WaypointIsNotReady",
        BindError::AttachmentDenied => "AttachmentDenied",
        BindError::UnsupportedTrafficType => "UnsupportedTrafficType",
        BindError::CrossNamespace => "CrossNamespaceWaypointForbidden",
    }
}

fn failure_message(failure: BindError, destination: DestinationKind) -> &'static str {
    match (failure, destination) {
        (BindError::NotReady, _) => "does not exist or has no address yet",
        (BindError::AttachmentDenied, _) => "has a listener that does not admit this namespace",
        (BindError::UnsupportedTrafficType, DestinationKind::Service) => {
            "does not serve traffic addressed to services"
        }
        (BindError::UnsupportedTrafficType, DestinationKind::Workload) => {
            "does not serve traffic addressed to workloads"
        }
        (BindError::CrossNamespace, _) => {
            "is in another namespace, and this object is visible to its own namespace only"
        }
    }
}

/// The `WaypointMissing` condition: set if a ServiceEntry uses a feature that needs a waypoint and has none.
pub fn waypoint_missing(entry: &ServiceEntry, binding: &Binding) -> Option<Condition> {
    if matches!(binding, Binding::Bound { .. }) {
        return None;
    }
    let (reason, message) = if entry.hosts.iter().any(|host| is_wildcard(host)) {
        (
            "NoWaypointForWildcardService",
            "a wildcard host has no effect until the entry is bound to a waypoint",
        )
    } else if entry.connect_strategy == ConnectStrategy::Race {
        (
            "NoWaypointForRacingConnectStrategy",
            "the connect strategy has no effect until the entry is bound to a waypoint",
        )
    } else {
        return None;
    };
    Some(Condition {
        kind: WAYPOINT_MISSING,
        verdict: Verdict::True,
        reason,
        message: message.to_owned(),
    })
}

/// The `VisibilityApplied` condition of a ServiceEntry, if the mesh configuration has visibility rules.
pub fn visibility_applied(visibility: Visibility) -> Option<Condition> {
    let (reason, message) = match visibility {
        Visibility::Public => ("Public", "visible to clients of all namespaces"),
        Visibility::Namespace => ("Namespace", "visible to clients of this namespace only"),
        Visibility::None => return None,
    };
    Some(Condition {
        kind: VISIBILITY_APPLIED,
        verdict: Verdict::True,
        reason,
        message: message.to_owned(),
    })
}

/// Lists the addresses of a ServiceEntry or WorkloadEntry that belong to other objects.
pub fn address_conflict(conflicts: &[String]) -> Option<Condition> {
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
pub fn proxy_rejected(message: String) -> Condition {
    Condition {
        kind: PROXY_REJECTED,
        verdict: Verdict::True,
        reason: "Rejected",
        message,
    }
}

/// Names the fields that were dropped from an object that is not a security resource.
pub fn unknown_fields(object: &cluster::Object) -> Option<Condition> {
    let dropped = object
        .defects()
        .iter()
        .filter(|defect| defect.loss != kinds::Loss::Nothing);
    let fields: Vec<_> = dropped
        .map(|defect| format!("{}: {}", defect.field, defect.reason))
        .collect();
    (!fields.is_empty() && !object.kind().is_security()).then(|| Condition {
        kind: UNKNOWN_FIELDS,
        verdict: Verdict::True,
        reason: "UnknownField",
        message: crate::translate::route::summarize(&fields),
    })
}

/// The `ZtunnelAccepted` condition: whether ztunnel enforces a policy as written.
pub fn ztunnel_accepted(acceptance: &Acceptance) -> Option<Condition> {
    let (verdict, reason, message) = match acceptance {
        Acceptance::NotForZtunnel => return None,
        Acceptance::Accepted => (Verdict::True, "Accepted", "attached to ztunnel".to_owned()),
        Acceptance::Stricter(message) => (Verdict::True, "UnsupportedValue", message.clone()),
        Acceptance::Rejected(message) => (Verdict::False, "UnsupportedValue", message.clone()),
    };
    Some(Condition {
        kind: ZTUNNEL_ACCEPTED,
        verdict,
        reason,
        message,
    })
}

/// The `WaypointAccepted` condition: whether waypoints apply an object as written.
pub fn waypoint_accepted(verdict: Verdict, reason: &'static str, message: String) -> Condition {
    Condition {
        kind: policies::WAYPOINT_ACCEPTED,
        verdict,
        reason,
        message,
    }
}

/// A status update for one object.
#[derive(Debug, Clone, PartialEq)]
pub enum StatusUpdate {
    /// Replace this controller's conditions and addresses.
    Write {
        /// The object to update.
        object: ObjectKey,
        /// Its UID, used as a precondition.
        uid: String,
        /// This controller's conditions.
        conditions: Vec<kinds::Condition>,
        /// The addresses allocated to a ServiceEntry's hosts.
        addresses: Option<Vec<kinds::ServiceEntryAddress>>,
        /// Other controllers' conditions, to be preserved.
        others: Vec<kinds::Condition>,
        /// The resource version that `others` was read at.
        version: String,
    },
    /// Replace this controller's entries in `status.parents` or `status.ancestors`.
    WriteParents {
        /// The route or policy.
        object: ObjectKey,
        /// Its UID, used as a precondition.
        uid: String,
        /// The resource version that other controllers' entries were read at.
        version: String,
        /// The name of the status list that `entries` are written to.
        list: &'static str,
        entries: StatusEntries,
    },
    /// Remove the status that this controller wrote.
    Remove {
        /// The object to update.
        object: ObjectKey,
    },
    /// Clean up after a deleted object.
    Deleted {
        /// The deleted object.
        object: ObjectKey,
    },
}

/// Computes the status updates for objects whose conditions may have changed.
pub fn compute_updates(
    index: &Index,
    objects: &BTreeSet<ObjectKey>,
    now: Timestamp,
) -> Vec<StatusUpdate> {
    let update_for = |object: &ObjectKey| {
        if let Some(list) = object.kind.controller_status_list() {
            let desired = index.parents(object);
            return route_update((object, list), desired, index.status_target(object), now);
        }
        let desired = DesiredStatus {
            conditions: &index.conditions(object),
            addresses: index.allocation(object),
        };
        object_update(object, desired, index.status_target(object), now)
    };
    objects.iter().filter_map(update_for).collect()
}

fn route_update(
    (object, list): (&ObjectKey, &'static str),
    desired: &[ParentStatus],
    target: Option<&StatusTarget>,
    now: Timestamp,
) -> Option<StatusUpdate> {
    let object = object.clone();
    let Some(target) = target else {
        return Some(StatusUpdate::Deleted { object });
    };
    let entries = routes::entries(list, desired, &target.parents, target.generation, now)?;
    if entries.own.is_empty() && entries.others.is_empty() {
        return Some(StatusUpdate::Remove { object });
    }
    Some(StatusUpdate::WriteParents {
        object,
        uid: target.uid.clone(),
        version: target.resource_version.clone(),
        list,
        entries,
    })
}

/// The desired state of this controller's part of a status.
#[derive(Debug, Clone, Copy, Default)]
struct DesiredStatus<'a> {
    conditions: &'a [Condition],
    /// `None` if this controller does not allocate the object's addresses.
    addresses: Option<&'a [kinds::ServiceEntryAddress]>,
}

fn object_update(
    object: &ObjectKey,
    desired: DesiredStatus<'_>,
    target: Option<&StatusTarget>,
    now: Timestamp,
) -> Option<StatusUpdate> {
    let Some(target) = target else {
        return Some(StatusUpdate::Deleted {
            object: object.clone(),
        });
    };
    let write = |conditions, addresses| {
        let others = target.conditions.iter();
        let others = others.filter(|current| !is_owned(current));
        Some(StatusUpdate::Write {
            object: object.clone(),
            uid: target.uid.clone(),
            conditions,
            addresses,
            others: others.cloned().collect(),
            version: target.resource_version.clone(),
        })
    };
    let remove = || match target.conditions.iter().all(is_owned) {
        true => Some(StatusUpdate::Remove {
            object: object.clone(),
        }),
        false => write(Vec::new(), None),
    };
    if target.other_revision {
        // Remove only what this control plane wrote, and skip the write if there is nothing.
        let may_have_owned = !target.addresses.is_empty() || target.conditions.iter().any(is_owned);
        return may_have_owned.then(remove).flatten();
    }
    // Istio sets `observedGeneration` on policies only.
    let observed_generation = target
        .generation
        .filter(|_| object.kind == Kind::AuthorizationPolicy);
    let find = |kind: &str| {
        target
            .conditions
            .iter()
            .find(|current| current.type_ == kind)
    };
    let obsolete = OWNED_TYPES.iter().any(|kind| {
        find(kind).is_some()
            && desired
                .conditions
                .iter()
                .all(|desired| desired.kind != *kind)
    });
    let unchanged = desired.conditions.iter().all(|desired| {
        find(desired.kind).is_some_and(|current| desired.matches(current, observed_generation))
    });
    let same_addresses = desired
        .addresses
        .is_none_or(|desired| desired == target.addresses);
    if unchanged && !obsolete && same_addresses {
        return None;
    }
    if desired.conditions.is_empty() && desired.addresses.is_none_or(<[_]>::is_empty) {
        return remove();
    }
    let condition =
        |desired: &Condition| desired.to_api(find(desired.kind), observed_generation, Time(now));
    let conditions = desired.conditions.iter().map(condition);
    write(conditions.collect(), desired.addresses.map(<[_]>::to_vec))
}

impl StatusUpdate {
    fn object(&self) -> &ObjectKey {
        match self {
            Self::Write { object, .. }
            | Self::WriteParents { object, .. }
            | Self::Remove { object }
            | Self::Deleted { object } => object,
        }
    }
}

/// Writes the updates while this replica is the leader. Returns the objects to retry.
pub fn write_all(
    writer: &StatusWriter,
    leadership: &Leadership,
    updates: &[StatusUpdate],
) -> BTreeSet<ObjectKey> {
    let mut failed = BTreeSet::new();
    for update in updates {
        if !leadership.is_held() {
            failed.insert(update.object().clone());
            continue;
        }
        let result = match update {
            StatusUpdate::Remove { object } => writer.remove(object),
            StatusUpdate::Deleted { object } => writer.on_deleted(object),
            StatusUpdate::WriteParents {
                object,
                uid,
                version,
                list,
                entries,
            } => {
                let mut patch = StatusPatch {
                    foreign_entries: entries.others.clone(),
                    resource_version: version.clone(),
                    ..StatusPatch::default()
                };
                let parents = serde_json::json!(entries.own);
                patch.status.insert((*list).to_owned(), parents);
                writer.write(object, uid, &patch)
            }
            StatusUpdate::Write {
                object,
                uid,
                conditions,
                addresses,
                others,
                version,
            } => {
                let others = others.iter().map(|condition| serde_json::json!(condition));
                let mut patch = StatusPatch {
                    foreign_entries: others.collect(),
                    resource_version: version.clone(),
                    ..StatusPatch::default()
                };
                let mut set = |field: &str, value| patch.status.insert(field.to_owned(), value);
                if !conditions.is_empty() {
                    set("conditions", serde_json::json!(conditions));
                }
                if let Some(addresses) = addresses.as_ref().filter(|list| !list.is_empty()) {
                    set("addresses", serde_json::json!(addresses));
                }
                writer.write(object, uid, &patch)
            }
        };
        match result {
            Ok(WriteOutcome::Changed | WriteOutcome::Unchanged) => {}
            Ok(WriteOutcome::Outdated) => {
                metrics::counter!("culvert_status_write_conflicts_total").increment(1);
                failed.insert(update.object().clone());
            }
            Err(error) => {
                metrics::counter!("culvert_status_write_failures_total").increment(1);
                tracing::warn!(%error, "failed to write status");
                failed.insert(update.object().clone());
            }
        }
    }
    failed
}

#[cfg(test)]
mod tests;
