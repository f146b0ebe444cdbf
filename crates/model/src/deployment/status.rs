// SPDX-License-Identifier: Apache-2.0
//! Computes the status of waypoint, east-west and remote Gateways. An unchanged status is not written again. No I/O.

use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kinds::{Kind, ObjectKey};
use serde_json::{Value, json};

use super::class::Role;
use super::east_west;
use super::mode::requested_ips;
use super::plan::{ObjectNames, is_hbone};
use super::state::WriteTask;
use crate::input::gateway_api::report::GatewayReport;
use crate::status::{
    APPLY_FAILED, Condition, ENDPOINT_SELECTION, NOT_PERMITTED, Verdict, condition,
};

pub(super) const ACCEPTED: &str = "Accepted";
pub(super) const PROGRAMMED: &str = "Programmed";
const RESOLVED_REFS: &str = "ResolvedRefs";
const CONFLICTED: &str = "Conflicted";
const INVALID_LISTENER: &str = "a waypoint has a single listener: port 15008, protocol HBONE";
/// The Gateway API's limit on `status.addresses`.
const MAX_ADDRESSES: usize = 16;

/// The result of reconciling a Gateway.
#[derive(Debug)]
pub(super) enum GatewayState<'a> {
    /// Its spec or parameters are invalid.
    Invalid {
        reason: &'static str,
        message: String,
    },
    /// An unmanaged object, or another Gateway's, has the name that one of its objects needs.
    NameConflict(ObjectKey),
    Valid(GatewayResources<'a>),
}

/// A Gateway's Service and Deployment.
#[derive(Debug)]
pub(super) struct GatewayResources<'a> {
    pub(super) service: Option<&'a Value>,
    /// `None` for a manual deployment; `Some(None)` if the Deployment does not exist yet.
    pub(super) deployment: Option<Option<&'a Value>>,
    /// The name of the Service.
    pub(super) name: String,
    pub(super) namespace: String,
    /// Why the API server refuses one of the Gateway's objects.
    pub(super) failure: Option<&'a str>,
}

impl GatewayResources<'_> {
    /// The `Programmed` condition, if the API server refuses an object.
    fn apply_failed(&self) -> Option<Condition> {
        Some(unprogrammed(APPLY_FAILED, self.failure?))
    }

    /// Whether a replica is ready or, for a manual deployment, the Service exists.
    pub(super) fn is_ready(&self) -> bool {
        match &self.deployment {
            None => self.service.is_some(),
            Some(deployment) => deployment.is_some_and(|deployment| {
                deployment["status"]["readyReplicas"]
                    .as_i64()
                    .unwrap_or_default()
                    > 0
            }),
        }
    }

    /// The Service's cluster IPs, then its hostname. Empty while the Service has no address.
    pub(super) fn addresses(&self, domain: &str) -> Vec<Value> {
        let Some(service) = self.service else {
            return Vec::new();
        };
        let spec = &service["spec"];
        let listed = spec["clusterIPs"].as_array().into_iter().flatten();
        let mut cluster_ips: Vec<&str> = listed.filter_map(Value::as_str).collect();
        if cluster_ips.is_empty() {
            cluster_ips.extend(spec["clusterIP"].as_str().filter(|ip| !ip.is_empty()));
        }
        if cluster_ips.is_empty() {
            return Vec::new();
        }
        let host = format!("{}.{}.svc.{domain}", self.name, self.namespace);
        let ips = cluster_ips.into_iter().filter(|ip| *ip != "None");
        ips.map(|ip| json!({"type": "IPAddress", "value": ip}))
            .chain([json!({"type": "Hostname", "value": host})])
            .collect()
    }
}

pub(super) fn satisfied(kind: &'static str) -> Condition {
    condition(kind, Verdict::True, kind, "")
}

/// `passthrough` has the other listeners of an east-west gateway.
pub(super) fn gateway_status(
    (key, gateway): (&ObjectKey, &kinds::Gateway),
    role: Role,
    passthrough: Option<&GatewayReport>,
    state: &GatewayState<'_>,
    domain: &str,
    now: Timestamp,
) -> Option<WriteTask> {
    let empty = kinds::GatewayStatus::default();
    let current = gateway.status.as_ref().unwrap_or(&empty);
    // Assigned addresses are kept, so that services stay bound to a waypoint that is temporarily down.
    let assigned: Vec<Value> = current
        .addresses
        .iter()
        .map(|address| json!(address))
        .collect();
    let (accepted, programmed, mut addresses) = match state {
        GatewayState::Invalid { reason, message } => (
            condition(ACCEPTED, Verdict::False, reason, message),
            unprogrammed("Invalid", "the Gateway is not accepted"),
            assigned,
        ),
        GatewayState::NameConflict(object) => {
            let message = format!("{object} already exists and is not managed by this Gateway");
            (
                satisfied(ACCEPTED),
                condition(PROGRAMMED, Verdict::False, "Invalid", message),
                assigned,
            )
        }
        GatewayState::Valid(resources) if role == Role::EastWest => {
            let mut addresses = self::assigned(resources, domain);
            // In another cluster, the Service's own name would be that cluster's gateway.
            let own_host = format!("{}.{}.svc.{domain}", resources.name, resources.namespace);
            addresses.retain(|address| address["value"] != own_host);
            let programmed = programmed(gateway, resources, &addresses);
            // Other clusters use an address as soon as it is published.
            if !resources.is_ready() && assigned.is_empty() {
                addresses.clear();
            }
            (satisfied(ACCEPTED), programmed, addresses)
        }
        GatewayState::Valid(resources) => {
            let addresses = if resources.is_ready() || !assigned.is_empty() {
                resources.addresses(domain)
            } else {
                Vec::new()
            };
            let addresses = if addresses.is_empty() {
                assigned
            } else {
                addresses
            };
            // A waypoint that was refused has an address before its first pod is ready.
            let mut conditions = current.conditions.iter();
            let is_starting = !resources.is_ready()
                && conditions.any(|it| it.type_ == PROGRAMMED && it.status == "False");
            let programmed = match (resources.service, addresses.is_empty()) {
                (Some(_), false) if !is_starting => satisfied(PROGRAMMED),
                (None, _) if resources.deployment.is_none() => {
                    let message = format!(
                        "Service {}/{} not found",
                        resources.namespace, resources.name
                    );
                    condition(PROGRAMMED, Verdict::False, "AddressNotUsable", message)
                }
                _ => {
                    let message = "no waypoint replica is ready yet";
                    condition(PROGRAMMED, Verdict::False, "AddressNotAssigned", message)
                }
            };
            let programmed = resources.apply_failed().unwrap_or(programmed);
            (satisfied(ACCEPTED), programmed, addresses)
        }
    };

    // Without an address, the services of a waypoint that cannot be deployed would have no waypoint, and so no L7 policy.
    let is_refused =
        !matches!(state, GatewayState::Valid(resources) if resources.failure.is_none());
    if role == Role::Waypoint && is_refused && addresses.is_empty() {
        let service = ObjectNames::new(gateway).key(Kind::Service);
        let host = format!(
            "{}.{}.svc.{domain}",
            service.name,
            service.namespace.unwrap_or_default()
        );
        addresses.push(json!({"type": "Hostname", "value": host}));
    }

    let (is_supported, invalid_listener): (fn(&kinds::Listener) -> bool, _) = match role {
        Role::EastWest => (east_west::is_supported, east_west::INVALID_LISTENER),
        Role::Waypoint | Role::Ingress => (is_hbone, INVALID_LISTENER),
    };
    let is_programmed = programmed.verdict == Verdict::True;
    let passthrough = passthrough
        .map(|report| report.listener_statuses(&current.listeners, is_programmed, now))
        .unwrap_or_default();
    let is_passthrough = |spec: &kinds::Listener| {
        passthrough
            .iter()
            .any(|status| status["name"] == spec.name.as_str())
    };
    let others = Vec::from_iter(
        gateway
            .spec
            .listeners
            .iter()
            .filter(|spec| !is_passthrough(spec)),
    );

    let valid_listeners = matches!(others[..], [only] if is_supported(only));
    let accepted = if accepted.verdict == Verdict::True && !valid_listeners {
        condition(
            ACCEPTED,
            Verdict::True,
            "ListenersNotValid",
            invalid_listener,
        )
    } else {
        accepted
    };
    let generation = gateway.metadata.generation;
    let listeners = others.iter().map(|spec| {
        let desired = listener(
            (!is_supported(spec)).then_some(invalid_listener),
            is_programmed,
        );
        let before = current
            .listeners
            .iter()
            .find(|before| before["name"] == spec.name.as_str());
        let before = before.map_or(&Value::Null, |before| &before["conditions"]);
        let before: Vec<kinds::Condition> =
            serde_json::from_value(before.clone()).unwrap_or_default();
        json!({
            "name": spec.name, "attachedRoutes": 0, "supportedKinds": [],
            "conditions": to_api(&desired, &before, generation, now),
        })
    });
    let mut conditions = vec![accepted, programmed, satisfied(RESOLVED_REFS)];
    if role == Role::EastWest {
        conditions.push(condition(
            ENDPOINT_SELECTION,
            Verdict::True,
            "Supported",
            "",
        ));
    }
    let conditions = to_api(&conditions, &current.conditions, generation, now);
    let listeners: Vec<Value> = listeners.chain(passthrough).collect();
    let unchanged = contains_all(&current.conditions, &conditions)
        && current.listeners == listeners
        && json!(current.addresses) == json!(addresses);
    (!unchanged).then(|| WriteTask::ApplyStatus {
        object: key.clone(),
        body: json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
            "metadata": {"name": key.name, "namespace": key.namespace, "uid": gateway.metadata.uid},
            "status": {"addresses": addresses, "conditions": conditions, "listeners": listeners},
        }),
    })
}

/// Nothing is deployed for a remote Gateway, so its status is written only to refuse it, or to end a refusal.
pub(super) fn remote_gateway_status(
    key: &ObjectKey,
    gateway: &kinds::Gateway,
    consent: Result<(), String>,
    now: Timestamp,
) -> Option<WriteTask> {
    let status = gateway.status.as_ref();
    let current = status.map_or(&[][..], |status| &status.conditions);
    let was_refused = current.iter().any(|found| found.reason == NOT_PERMITTED);
    let accepted = match consent {
        Err(message) => condition(ACCEPTED, Verdict::False, NOT_PERMITTED, message),
        Ok(()) if was_refused => satisfied(ACCEPTED),
        Ok(()) => return None,
    };

    let conditions = to_api(&[accepted], current, gateway.metadata.generation, now);
    (!contains_all(current, &conditions)).then(|| WriteTask::ApplyStatus {
        object: key.clone(),
        body: json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
            "metadata": {"name": key.name, "namespace": key.namespace, "uid": gateway.metadata.uid},
            "status": {"conditions": conditions},
        }),
    })
}

/// The conditions of a listener.
fn listener(unsupported: Option<&str>, is_programmed: bool) -> [Condition; 4] {
    let (accepted, programmed) = match (unsupported, is_programmed) {
        (None, true) => (satisfied(ACCEPTED), satisfied(PROGRAMMED)),
        (None, false) => (
            satisfied(ACCEPTED),
            condition(
                PROGRAMMED,
                Verdict::False,
                "Pending",
                "the Gateway is not programmed",
            ),
        ),
        (Some(message), _) => (
            condition(ACCEPTED, Verdict::False, "UnsupportedProtocol", message),
            condition(
                PROGRAMMED,
                Verdict::False,
                "Invalid",
                "the listener is not accepted",
            ),
        ),
    };
    [
        accepted,
        programmed,
        condition(CONFLICTED, Verdict::False, "NoConflicts", ""),
        satisfied(RESOLVED_REFS),
    ]
}

/// Converts the desired conditions to the Kubernetes form, keeping the transition times from `current`.
pub(super) fn to_api(
    desired: &[Condition],
    current: &[kinds::Condition],
    generation: Option<i64>,
    now: Timestamp,
) -> Vec<kinds::Condition> {
    let convert = |desired: &Condition| {
        let before = current
            .iter()
            .find(|condition| condition.type_ == desired.kind);
        desired.to_api(before, generation, Time(now))
    };
    desired.iter().map(convert).collect()
}

/// Whether `current` contains all the desired conditions. Other conditions are ignored.
pub(super) fn contains_all(current: &[kinds::Condition], desired: &[kinds::Condition]) -> bool {
    desired.iter().all(|condition| current.contains(condition))
}

pub(super) fn unprogrammed(reason: &'static str, message: impl Into<String>) -> Condition {
    condition(PROGRAMMED, Verdict::False, reason, message)
}

/// The addresses of the Service's load balancer or, for another type of Service, those within the cluster.
pub(super) fn assigned(resources: &GatewayResources<'_>, domain: &str) -> Vec<Value> {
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

/// The `Programmed` condition of an accepted ingress or east-west Gateway.
pub(super) fn programmed(
    gateway: &kinds::Gateway,
    resources: &GatewayResources<'_>,
    assigned: &[Value],
) -> Condition {
    if let Some(failed) = resources.apply_failed() {
        return failed;
    }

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
