// SPDX-License-Identifier: Apache-2.0
//! Computes the status of an ingress Gateway and its ListenerSets, from the index's report and the deployed objects.
//! No I/O.

use k8s_openapi::jiff::Timestamp;
use kinds::ObjectKey;
use serde_json::{Value, json};

use super::state::WriteTask;
use super::status::{
    ACCEPTED, GatewayState, assigned, contains_all, programmed, to_api, unprogrammed,
};
use crate::input::gateway_api::report::GatewayReport;
use crate::status::{Verdict, condition};

/// The condition that a report has only while it is true.
const INSECURE_VALIDATION: &str = "InsecureFrontendValidationMode";

/// The writes that bring the statuses up to date. Conditions of other types are left to their field managers.
pub(super) fn tasks(
    (key, gateway): (&ObjectKey, &kinds::Gateway),
    report: &GatewayReport,
    state: &GatewayState<'_>,
    domain: &str,
    now: Timestamp,
) -> Vec<WriteTask> {
    let empty = kinds::GatewayStatus::default();
    let current = gateway.status.as_ref().unwrap_or(&empty);
    let mut desired = report.conditions.clone();
    let not_accepted = || unprogrammed("Invalid", "the Gateway is not accepted");
    // An invalid change leaves the deployed objects as they are, so their addresses stay.
    let mut addresses: Vec<Value> = current.addresses.iter().map(|kept| json!(kept)).collect();
    let programmed = match state {
        GatewayState::Invalid { reason, message } => {
            desired.retain(|condition| condition.kind != ACCEPTED);
            desired.insert(0, condition(ACCEPTED, Verdict::False, reason, message));
            not_accepted()
        }
        GatewayState::NameConflict(object) => {
            addresses.clear();
            let message = format!("{object} already exists and is not managed by this Gateway");
            unprogrammed("Invalid", message)
        }
        GatewayState::Valid(resources) => {
            let assigned = assigned(resources, domain);
            let programmed = match report.is_accepted() {
                true => programmed(gateway, resources, &assigned),
                false => not_accepted(),
            };
            // An address is first published when it serves, and kept while the replicas are down.
            if resources.is_ready() || !addresses.is_empty() {
                addresses = assigned;
            }
            programmed
        }
    };
    let is_programmed = programmed.verdict == Verdict::True;
    desired.push(programmed);
    let conditions = to_api(
        &desired,
        &current.conditions,
        gateway.metadata.generation,
        now,
    );
    let listeners = report.listener_statuses(&current.listeners, is_programmed, now);
    let is_insecure =
        |list: &[kinds::Condition]| list.iter().any(|item| item.type_ == INSECURE_VALIDATION);
    // CRDs without the field drop it, so it is not compared while it is 0.
    let sets = i32::try_from(report.attached_listener_sets).unwrap_or(i32::MAX);
    let unchanged = contains_all(&current.conditions, &conditions)
        && is_insecure(&current.conditions) == is_insecure(&conditions)
        && current.listeners == listeners
        && current.attached_listener_sets.unwrap_or_default() == sets
        && json!(current.addresses) == json!(addresses);
    let mut status =
        json!({"addresses": addresses, "conditions": conditions, "listeners": listeners});
    // An apply with a field that the CRD lacks fails.
    if sets > 0 || gateway.spec.allowed_listeners.is_some() {
        status["attachedListenerSets"] = json!(sets);
    }
    let lacks_count =
        status.get("attachedListenerSets").is_some() && current.attached_listener_sets.is_none();
    let own = (!unchanged || lacks_count).then(|| WriteTask::ApplyStatus {
        object: key.clone(),
        body: json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
            "metadata": {"name": key.name, "namespace": key.namespace, "uid": gateway.metadata.uid},
            "status": status,
        }),
    });
    let sets = report.listener_set_statuses(is_programmed, now).into_iter();
    let sets = sets.map(|(object, body)| WriteTask::ApplyStatus { object, body });
    own.into_iter().chain(sets).collect()
}
