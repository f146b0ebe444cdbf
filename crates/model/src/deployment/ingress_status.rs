// SPDX-License-Identifier: Apache-2.0
//! Computes the status of an ingress Gateway and its ListenerSets, from the index's report and the deployed objects.
//! No I/O.

use std::net::IpAddr;

use k8s_openapi::jiff::Timestamp;
use kinds::ObjectKey;
use serde_json::{Value, json};

use super::mode::requested_ips;
use super::state::WriteTask;
use super::status::{
    ACCEPTED, GatewayResources, GatewayState, PROGRAMMED, contains_all, satisfied, to_api,
};
use crate::input::gateway_api::report::GatewayReport;
use crate::status::{Condition, Verdict, condition};

/// The condition that a report has only while it is true.
const INSECURE_VALIDATION: &str = "InsecureFrontendValidationMode";
/// The Gateway API's limit on `status.addresses`.
const MAX_ADDRESSES: usize = 16;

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

fn unprogrammed(reason: &'static str, message: impl Into<String>) -> Condition {
    condition(PROGRAMMED, Verdict::False, reason, message)
}

/// The addresses of the Service's load balancer or, for another type of Service, those within the cluster.
fn assigned(resources: &GatewayResources<'_>, domain: &str) -> Vec<Value> {
    let Some(service) = resources
        .service
        .filter(|service| is_load_balancer(service))
    else {
        return resources.addresses(domain);
    };
    let entries = service["status"]["loadBalancer"]["ingress"].as_array();
    let address = |entry: &Value| {
        let of = |key, kind| Some(json!({"type": kind, "value": entry.get(key)?.as_str()?}));
        of("ip", "IPAddress").or_else(|| of("hostname", "Hostname"))
    };
    let addresses = entries.into_iter().flatten().filter_map(address);
    addresses.take(MAX_ADDRESSES).collect()
}

fn is_load_balancer(service: &Value) -> bool {
    service["spec"]["type"] == "LoadBalancer"
}

/// The `Programmed` condition of an accepted Gateway.
fn programmed(
    gateway: &kinds::Gateway,
    resources: &GatewayResources<'_>,
    assigned: &[Value],
) -> Condition {
    let name = format!("Service {}/{}", resources.namespace, resources.name);
    let Some(service) = resources.service else {
        let reason = match resources.deployment {
            None => "AddressNotUsable",
            Some(_) => "AddressNotAssigned",
        };
        return unprogrammed(reason, format!("{name} not found"));
    };
    let is_assigned = |ip: &IpAddr| {
        let mut values = assigned
            .iter()
            .filter_map(|address| address["value"].as_str());
        values.any(|value| value.parse() == Ok(*ip))
    };
    let requested = requested_ips(gateway);
    let is_pending = assigned.is_empty() && is_load_balancer(service) && requested.len() <= 1;
    match requested.iter().find(|ip| !is_assigned(ip)) {
        Some(ip) if !is_pending => unprogrammed(
            "AddressNotUsable",
            format!(
                "{name} does not have the address {ip}; only a LoadBalancer can request one, and only one"
            ),
        ),
        _ if assigned.is_empty() => unprogrammed(
            "AddressNotAssigned",
            format!(
                "{name} has no address yet; without a load balancer, set the annotation {} to ClusterIP or NodePort",
                crate::wellknown::SERVICE_TYPE
            ),
        ),
        _ if !resources.is_ready() => unprogrammed("Pending", "no gateway replica is ready"),
        _ => satisfied(PROGRAMMED),
    }
}
