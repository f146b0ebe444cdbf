// SPDX-License-Identifier: Apache-2.0
//! What the index knows about an ingress Gateway: its ports, and the status of it, its listeners and its ListenerSets.
//! The deployment controller adds whether the gateway runs, and writes the status.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kinds::{Kind, ObjectKey};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::listener::Refusal;
use crate::object::NamespacedName;
use crate::status::{Condition, Verdict, condition};

pub(crate) const ACCEPTED: &str = "Accepted";
pub(crate) const PROGRAMMED: &str = "Programmed";
pub(crate) const RESOLVED_REFS: &str = "ResolvedRefs";

/// The reason of a condition that waits for the first read of a Secret. Its status is `Unknown`.
pub(crate) const PENDING: &str = "Pending";
pub(crate) const CONFLICTED: &str = "Conflicted";

/// The ports and the status of an ingress Gateway.
#[derive(Debug, Clone, PartialEq)]
pub struct GatewayReport {
    pub uid: String,
    /// The generation of the Gateway that the report is based on.
    pub generation: Option<i64>,
    /// The service account of its pods.
    pub service_account: String,
    /// The TCP ports of its listeners and those of its ListenerSets.
    pub ports: BTreeMap<u16, PortUse>,
    pub udp_ports: std::collections::BTreeSet<u16>,
    /// `Accepted`, `ResolvedRefs`, and `InsecureFrontendValidationMode` if that applies.
    pub conditions: Vec<Condition>,
    /// The number of accepted ListenerSets.
    pub attached_listener_sets: usize,
    pub listeners: Vec<ListenerReport>,
    /// The ListenerSets that name it as their parent.
    pub listener_sets: Vec<ListenerSetReport>,
}

/// How a gateway uses a port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortUse {
    /// The port that the proxy binds.
    pub target: u16,
    /// `http`, `https`, `tls` or `tcp`.
    pub protocol: &'static str,
}

/// The status of a listener.
#[derive(Debug, Clone, PartialEq)]
pub struct ListenerReport {
    pub name: String,
    pub supported_kinds: Vec<Kind>,
    pub attached_routes: usize,
    /// Its conditions while the Gateway is programmed.
    pub conditions: Vec<Condition>,
}

/// The status of a ListenerSet.
#[derive(Debug, Clone, PartialEq)]
pub struct ListenerSetReport {
    pub name: NamespacedName,
    pub(crate) uid: String,
    pub(crate) generation: Option<i64>,
    /// Its conditions while the Gateway is programmed.
    pub conditions: Vec<Condition>,
    pub listeners: Vec<ListenerReport>,
    pub(crate) current: kinds::ListenerSetStatus,
}

/// A condition that is true unless there is a refusal.
pub(crate) fn unless(kind: &'static str, refusal: Option<&Refusal>) -> Condition {
    match refusal {
        None => condition(kind, Verdict::True, kind, ""),
        Some(refusal) if refusal.reason == PENDING => {
            condition(kind, Verdict::Unknown, PENDING, &refusal.message)
        }
        Some(refusal) => condition(kind, Verdict::False, refusal.reason, &refusal.message),
    }
}

/// Whether the conditions include a true one of this type.
pub(crate) fn holds(conditions: &[Condition], kind: &str) -> bool {
    let mut conditions = conditions.iter();
    conditions.any(|condition| condition.kind == kind && condition.verdict == Verdict::True)
}

impl GatewayReport {
    /// Whether the Gateway has an accepted listener.
    pub fn is_accepted(&self) -> bool {
        holds(&self.conditions, ACCEPTED)
    }

    /// The Gateway's `status.listeners`, with the transition times and other writers' conditions from `current`.
    pub fn listener_statuses(
        &self,
        current: &[Value],
        is_programmed: bool,
        now: Timestamp,
    ) -> Vec<Value> {
        let writer = StatusWriter {
            generation: self.generation,
            pending: (!is_programmed).then_some("Pending"),
            now,
        };
        writer.listeners(&self.listeners, current)
    }

    /// The object to apply for each ListenerSet whose status is out of date.
    pub fn listener_set_statuses(
        &self,
        is_programmed: bool,
        now: Timestamp,
    ) -> Vec<(ObjectKey, Value)> {
        let update = |set: &ListenerSetReport| {
            let writer = |reason| StatusWriter {
                generation: set.generation,
                pending: (!is_programmed).then_some(reason),
                now,
            };
            let current = &set.current;
            let conditions =
                writer("ParentNotProgrammed").conditions(&set.conditions, &current.conditions);
            let listeners = writer("Pending").listeners(&set.listeners, &current.listeners);
            let is_current = |condition| current.conditions.contains(condition);
            if listeners == current.listeners && conditions.iter().all(is_current) {
                return None;
            }
            let body = json!({
                "apiVersion": "gateway.networking.k8s.io/v1", "kind": "ListenerSet",
                "metadata": {"name": &*set.name.name, "namespace": &*set.name.namespace, "uid": set.uid},
                "status": {"conditions": conditions, "listeners": listeners},
            });
            Some((set.name.key(Kind::ListenerSet), body))
        };
        self.listener_sets.iter().filter_map(update).collect()
    }
}

/// Converts the reported status of one object to the Kubernetes form.
struct StatusWriter {
    generation: Option<i64>,
    /// While the Gateway is not programmed, the reason of a `Programmed` condition that would otherwise be true.
    pending: Option<&'static str>,
    now: Timestamp,
}

impl StatusWriter {
    fn conditions(
        &self,
        desired: &[Condition],
        current: &[kinds::Condition],
    ) -> Vec<kinds::Condition> {
        let pending = self.pending.map(|reason| {
            let message = "the Gateway is not programmed";
            condition(PROGRAMMED, Verdict::False, reason, message)
        });
        let convert = |desired: &Condition| {
            let waits = desired.kind == PROGRAMMED && desired.verdict == Verdict::True;
            let desired = pending.as_ref().filter(|_| waits).unwrap_or(desired);
            let before = current.iter().find(|before| before.type_ == desired.kind);
            desired.to_api(before, self.generation, Time(self.now))
        };
        desired.iter().map(convert).collect()
    }

    fn listeners(&self, listeners: &[ListenerReport], current: &[Value]) -> Vec<Value> {
        let status = |listener: &ListenerReport| {
            let before = current.iter().find(|entry| entry["name"] == *listener.name);
            let before = before.and_then(|entry| Vec::deserialize(&entry["conditions"]).ok());
            let mut conditions: Vec<kinds::Condition> = before.unwrap_or_default();
            // Each keeps its position, as it does in a server-side apply.
            for own in self.conditions(&listener.conditions, &conditions) {
                match conditions.iter_mut().find(|other| other.type_ == own.type_) {
                    Some(existing) => *existing = own,
                    None => conditions.push(own),
                }
            }
            let kinds = listener.supported_kinds.iter();
            let kinds = kinds.map(|kind| json!({"group": kind.group(), "kind": kind.name()}));
            json!({
                "name": listener.name, "supportedKinds": kinds.collect::<Value>(),
                "attachedRoutes": listener.attached_routes, "conditions": conditions,
            })
        };
        listeners.iter().map(status).collect()
    }
}
