// SPDX-License-Identifier: Apache-2.0
//! Gateway API route status: one entry of conditions per parent.
//!
//! Several controllers share the status, so other controllers' entries are never changed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kinds::ParentReference;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::reference::gateway_kind;
use super::tables::AttachedRoute;
use super::{
    ErrorReason, Parent, ParentKey, ResolveError, Route, RouteError, RouteId, tables, tcp_ports,
};
use crate::input::kubernetes::service::ServicePort;
use crate::input::waypoint::binding::Binding;
use crate::status::{Condition, Verdict, condition, summarize};
use crate::wellknown;

const ACCEPTED: &str = "Accepted";
const RESOLVED_REFS: &str = "ResolvedRefs";
pub(crate) const PARTIALLY_INVALID: &str = "PartiallyInvalid";
pub(crate) const RESOLVED_WAYPOINTS: &str = "ResolvedWaypoints";
/// The end of the [`RESOLVED_WAYPOINTS`] message if the service has no waypoint.
pub(crate) const NO_EFFECT: &str = "the route has no effect";

/// The condition types that this controller owns.
const OWNED_TYPES: [&str; 4] = [
    ACCEPTED,
    RESOLVED_REFS,
    PARTIALLY_INVALID,
    RESOLVED_WAYPOINTS,
];
/// Maximum number of entries in a route's status, including those of other controllers.
pub(crate) const MAX_PARENTS: usize = 32;
/// The same limit for a policy's status.
const MAX_ANCESTORS: usize = 16;
/// The name of the list in a policy's status, and of the reference in its entries.
const ANCESTORS: &str = "ancestors";
const ANCESTOR_REF: &str = "ancestorRef";
const PARENT_REF: &str = "parentRef";

/// A route's desired status for one parent.
#[derive(Debug, Clone, PartialEq)]
pub struct ParentStatus {
    /// The parent reference as written in the route.
    pub reference: ParentReference,
    pub conditions: Vec<Condition>,
}

/// The service that a route's `parentRef` resolves to.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ParentService<'a> {
    pub namespace: &'a str,
    pub ports: &'a [ServicePort],
    /// Its waypoint.
    pub binding: &'a Binding,
    /// The routes that could take precedence over this one.
    pub routes: &'a [AttachedRoute<'a>],
}

/// Computes a route's conditions for one parent service.
pub(crate) fn conditions(
    id: &RouteId,
    route: &Route,
    parent: &Parent,
    service: Option<ParentService<'_>>,
    unresolved: &[(String, ResolveError)],
) -> Vec<Condition> {
    let refusal = check_attachment(id, parent, service).err();
    let mut conditions = parent_conditions(route, refusal, unresolved);
    conditions.push(waypoints(service));
    conditions
}

/// The conditions that a route has for any kind of parent, given the reason and the message if it cannot attach.
pub(crate) fn parent_conditions(
    route: &Route,
    refusal: Option<(&'static str, String)>,
    unresolved: &[(String, ResolveError)],
) -> Vec<Condition> {
    let (accepted, partially) = match refusal {
        Some((reason, message)) => (condition(ACCEPTED, Verdict::False, reason, message), None),
        None => rule_conditions(route),
    };
    let mut conditions = vec![accepted, refs(unresolved)];
    conditions.extend(partially);
    conditions
}

/// Builds an `Accepted` condition.
pub(crate) fn accepted(verdict: Verdict, reason: &'static str, message: String) -> Condition {
    condition(ACCEPTED, verdict, reason, message)
}

/// Builds a true `ResolvedRefs` condition.
pub(crate) fn refs_resolved() -> Condition {
    condition(RESOLVED_REFS, Verdict::True, RESOLVED_REFS, "")
}

/// Builds a false `ResolvedRefs` condition.
pub(crate) fn refs_unresolved(reason: &'static str, message: String) -> Condition {
    condition(RESOLVED_REFS, Verdict::False, reason, message)
}

/// Checks that the parent exists and that the route can attach to it.
fn check_attachment(
    id: &RouteId,
    parent: &Parent,
    service: Option<ParentService<'_>>,
) -> Result<(), (&'static str, String)> {
    let is_egress = matches!(parent.object, ParentKey::EgressNetwork(_));
    let Some(service) = service else {
        let name = parent.object.name();
        let kind = if is_egress {
            "EgressNetwork"
        } else {
            "service"
        };
        return Err(("NoMatchingParent", format!("there is no {kind} {name}")));
    };
    if is_egress && parent.reference.port.is_none() {
        let message = "a reference to an EgressNetwork must have a port";
        return Err(("NoMatchingParent", message.to_owned()));
    }
    let selected: Vec<_> = tcp_ports(service.ports)
        .filter(|(port, _)| parent.selects(port))
        .collect();
    if selected.is_empty() {
        let message = "the service has no such port, or it is not a TCP port";
        return Err(("NoMatchingParent", message.to_owned()));
    }
    let attached = service.routes.iter().find(|attached| attached.id == id);
    let supports = |protocol| match attached {
        Some(attached) => attached.supports(protocol),
        None => id.precedence().supports(protocol),
    };
    let suitable: Vec<_> = selected
        .into_iter()
        .filter(|(_, protocol)| supports(*protocol))
        .collect();
    let Some((first, protocol)) = suitable.first() else {
        let message = "none of the selected ports has a protocol that this route kind supports";
        return Err(("NotAllowedByListeners", message.to_owned()));
    };
    let clients = tables::client_namespace(id, service.namespace);
    let overridden_by = |port: &ServicePort, protocol| {
        service.routes.iter().find(|other| {
            other.id.precedence() > id.precedence()
                && tables::client_namespace(other.id, service.namespace) == clients
                && other.applies_to(port, protocol)
        })
    };
    let Some(winner) = overridden_by(first, *protocol) else {
        return Ok(());
    };
    if suitable
        .iter()
        .all(|(port, protocol)| overridden_by(port, *protocol).is_some())
    {
        let message = format!(
            "{} {} takes precedence on these ports",
            winner.id.kind, winner.id.name
        );
        return Err(("Conflicted", message));
    }
    Ok(())
}

/// The `Accepted` condition from the validity of the route's rules, plus `PartiallyInvalid` if only some are invalid.
fn rule_conditions(route: &Route) -> (Condition, Option<Condition>) {
    let accept = || condition(ACCEPTED, Verdict::True, ACCEPTED, "");
    let (invalid, total) = route.count_invalid_rules();
    if invalid == 0 {
        return (accept(), None);
    }
    let message = summarize(&route.errors);
    if invalid < total {
        let message = format!(
            "Dropped Rule: requests that satisfy its valid matches get an error response: {message}"
        );
        let partially = condition(
            PARTIALLY_INVALID,
            Verdict::True,
            ErrorReason::UnsupportedValue.as_str(),
            message,
        );
        return (accept(), Some(partially));
    }
    let incompatible = |error: &RouteError| error.reason == ErrorReason::IncompatibleFilters;
    let reason = if route.errors.iter().all(incompatible) {
        ErrorReason::IncompatibleFilters
    } else {
        ErrorReason::UnsupportedValue
    };
    (
        condition(ACCEPTED, Verdict::False, reason.as_str(), message),
        None,
    )
}

fn refs(unresolved: &[(String, ResolveError)]) -> Condition {
    let Some((_, first)) = unresolved.first() else {
        return refs_resolved();
    };
    let messages: Vec<String> = unresolved
        .iter()
        .map(|(field, error)| format!("{field}: {}", error.message))
        .collect();
    refs_unresolved(first.reason, summarize(&messages))
}

/// As in Istio, this condition is always true; the message gives the result.
fn waypoints(service: Option<ParentService<'_>>) -> Condition {
    let message = match service.map(|service| service.binding) {
        None => "there is no such service".to_owned(),
        Some(Binding::Bound { gateway, .. }) => {
            format!("the service is served by waypoint {gateway}")
        }
        Some(Binding::Unbound) => format!(
            "neither the service nor its namespace selects a waypoint with the label istio.io/use-waypoint: {NO_EFFECT}"
        ),
        Some(Binding::Rejected { gateway, .. }) => format!(
            "waypoint {gateway} is not used (see the service's condition istio.io/WaypointBound): {NO_EFFECT}"
        ),
    };
    condition(
        RESOLVED_WAYPOINTS,
        Verdict::True,
        RESOLVED_WAYPOINTS,
        message,
    )
}

/// An entry of `status.parents`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ParentEntry {
    parent_ref: ParentReference,
    controller_name: String,
    conditions: Vec<kinds::Condition>,
}

/// The desired entries of a route's status.
#[derive(Debug, Clone, PartialEq)]
pub struct StatusEntries {
    /// This controller's entries.
    pub own: Vec<Value>,
    /// Other controllers' entries, unchanged.
    pub others: Vec<Value>,
}

/// Computes the new contents of a route's or policy's status list. Returns `None` if `current` is up to date.
pub(crate) fn entries(
    list: &str,
    desired: &[ParentStatus],
    current: &[Value],
    generation: Option<i64>,
    now: Timestamp,
    is_managed_elsewhere: impl Fn(&ParentReference) -> bool,
) -> Option<StatusEntries> {
    let (own, others): (Vec<&Value>, Vec<&Value>) =
        current
            .iter()
            .partition(|entry| match entry["controllerName"].as_str() {
                Some(wellknown::MESH_CONTROLLER) => true,
                Some(wellknown::GATEWAY_CONTROLLER) => {
                    let key = if list == ANCESTORS {
                        ANCESTOR_REF
                    } else {
                        PARENT_REF
                    };
                    ParentReference::deserialize(&entry[key])
                        .is_ok_and(|parent| !is_managed_elsewhere(&parent))
                }
                _ => false,
            });
    let own: Vec<Option<ParentEntry>> = own
        .into_iter()
        .map(|entry| ParentEntry::deserialize(swap_ref_key(list, entry.clone())).ok())
        .collect();
    let max = match list {
        ANCESTORS => MAX_ANCESTORS,
        _ => MAX_PARENTS,
    };
    let capacity = max.saturating_sub(others.len());
    let mut desired = desired.to_vec();
    desired.retain(|parent| !is_managed_elsewhere(&parent.reference));
    let omitted = desired.split_off(desired.len().min(capacity));
    if let (Some(last), [_, ..]) = (desired.last_mut(), &omitted[..]) {
        last.note_omitted(omitted.len());
    }
    let existing = |reference: &ParentReference| {
        let mut existing = own.iter().flatten();
        existing.find(|entry| entry.parent_ref == *reference)
    };
    let unchanged = own.len() == desired.len()
        && desired.iter().all(|desired| {
            existing(&desired.reference).is_some_and(|entry| entry.matches(desired, generation))
        });
    if unchanged {
        return None;
    }
    let entry = |desired: &ParentStatus| {
        let empty = ParentEntry::default();
        let before = existing(&desired.reference).unwrap_or(&empty);
        swap_ref_key(list, json!(before.updated(desired, generation, now)))
    };
    Some(StatusEntries {
        own: desired.iter().map(entry).collect(),
        others: others.into_iter().cloned().collect(),
    })
}

/// Swaps the keys `ancestorRef` and `parentRef` in a policy's entry, so that it can be handled like a route's. Leaves a
/// route's entry unchanged.
fn swap_ref_key(list: &str, mut entry: Value) -> Value {
    if list == ANCESTORS
        && let Some(fields) = entry.as_object_mut()
    {
        let (ancestor, parent) = (fields.remove(ANCESTOR_REF), fields.remove(PARENT_REF));
        fields.extend(ancestor.map(|reference| (PARENT_REF.to_owned(), reference)));
        fields.extend(parent.map(|reference| (ANCESTOR_REF.to_owned(), reference)));
    }
    entry
}

impl ParentStatus {
    /// Notes in the `Accepted` message how many parents were omitted from the status.
    fn note_omitted(&mut self, count: usize) {
        let note = format!("{count} more parents are omitted: the status list is full");
        let accepted = self
            .conditions
            .iter_mut()
            .find(|condition| condition.kind == ACCEPTED);
        if let Some(Condition { message, .. }) = accepted {
            *message = match message.as_str() {
                "" => note,
                existing => format!("{existing}; {note}"),
            };
        }
    }
}

impl ParentEntry {
    fn condition(&self, kind: &str) -> Option<&kinds::Condition> {
        self.conditions
            .iter()
            .find(|condition| condition.type_ == kind)
    }

    /// Whether this controller's conditions in the entry equal the desired ones.
    fn matches(&self, desired: &ParentStatus, generation: Option<i64>) -> bool {
        let owned = self.conditions.iter();
        let owned = owned
            .filter(|condition| OWNED_TYPES.contains(&condition.type_.as_str()))
            .count();
        owned == desired.conditions.len()
            && desired.conditions.iter().all(|desired| {
                self.condition(desired.kind)
                    .is_some_and(|condition| desired.matches(condition, generation))
            })
    }

    /// The entry with the desired conditions. Conditions added by other controllers are preserved.
    fn updated(&self, desired: &ParentStatus, generation: Option<i64>, now: Timestamp) -> Self {
        let updated = desired.conditions.iter().map(|desired| {
            let current = self.condition(desired.kind);
            desired.to_api(current, generation, Time(now))
        });
        let added = self.conditions.iter();
        let added = added.filter(|condition| !OWNED_TYPES.contains(&condition.type_.as_str()));
        Self {
            parent_ref: desired.reference.clone(),
            controller_name: match gateway_kind(&desired.reference) {
                Some(_) => wellknown::GATEWAY_CONTROLLER.to_owned(),
                None => wellknown::MESH_CONTROLLER.to_owned(),
            },
            conditions: updated.chain(added.cloned()).collect(),
        }
    }
}

#[cfg(test)]
mod tests;
