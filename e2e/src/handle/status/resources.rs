// SPDX-License-Identifier: Apache-2.0
//! Gateways, routes, policies and service entries: a short summary of each, and its conditions.

use cluster::{Kind, Object};
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ResourceStatus {
    pub kind: String,
    pub name: String,
    /// A policy's action or mode, a Gateway's class, a route's parents, or else the hosts.
    pub summary: String,
    /// Each is `TYPE=STATUS REASON MESSAGE`.
    pub conditions: Vec<String>,
    /// The error in its manifest, while the last good version is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broken: Option<String>,
}

impl ResourceStatus {
    pub(super) fn from_object(object: &Object, broken: Option<String>) -> Self {
        let json: Value = serde_json::from_slice(&object.to_json()).unwrap_or_default();
        Self {
            kind: object.kind().to_string(),
            name: format!("{}/{}", object.namespace(), object.name()),
            summary: summary(object.kind(), &json["spec"]),
            conditions: conditions(&json["status"]),
            broken,
        }
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn summary(kind: Kind, spec: &Value) -> String {
    let parts: Vec<&str> = match kind {
        Kind::AuthorizationPolicy => vec![spec["action"].as_str().unwrap_or("ALLOW")],
        Kind::PeerAuthentication => vec![spec["mtls"]["mode"].as_str().unwrap_or("UNSET")],
        Kind::Gateway => vec![text(&spec["gatewayClassName"])],
        Kind::ListenerSet => vec![text(&spec["parentRef"]["name"])],
        Kind::IstioGateway => {
            let hosts = items(&spec["servers"]).flat_map(|server| items(&server["hosts"]));
            hosts.map(text).collect()
        }
        Kind::DestinationRule => vec![text(&spec["host"])],
        _ => {
            let references = items(&spec["parentRefs"]).chain(items(&spec["targetRefs"]));
            let names = references.map(|reference| &reference["name"]);
            names.chain(items(&spec["hosts"])).map(text).collect()
        }
    };
    parts.join(",")
}

/// The object's own conditions, those for each parent of a route, and the failed ones of a Gateway's listeners.
pub(super) fn conditions(status: &Value) -> Vec<String> {
    let lines_of = |owner: &Value, suffix: &str| -> Vec<String> {
        let line = |condition: &Value| {
            let [kind, status, reason, message] =
                ["type", "status", "reason", "message"].map(|field| text(&condition[field]));
            format!("{kind}={status} {reason} {message}")
                .trim_end()
                .to_owned()
                + suffix
        };
        items(&owner["conditions"]).map(line).collect()
    };
    let mut lines = lines_of(status, "");
    for parent in items(&status["parents"]).chain(items(&status["ancestors"])) {
        let name = parent["parentRef"]["name"]
            .as_str()
            .unwrap_or(text(&parent["ancestorRef"]["name"]));
        lines.extend(lines_of(parent, &format!(" (for {name})")));
    }
    for listener in items(&status["listeners"]) {
        let all = lines_of(
            listener,
            &format!(" (listener {})", text(&listener["name"])),
        );
        lines.extend(all.into_iter().filter(|line| needs_attention(line)));
    }
    lines
}

/// Whether a condition reports a problem, or has a reason other than plain success.
pub(super) fn needs_attention(condition: &str) -> bool {
    let mut parts = condition.split([' ', '=']);
    let [kind, status, reason] = [(); 3].map(|()| parts.next().unwrap_or_default());
    match kind {
        "Conflicted" | "PartiallyInvalid" => status != "False",
        _ => status != "True" || !(reason == kind || reason.ends_with("Accepted")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conditions_of_parents_and_failed_listeners_are_listed() {
        let condition = |kind, status, reason| json!({"type": kind, "status": status, "reason": reason, "message": "why"});
        let status = json!({
            "conditions": [condition("Accepted", "True", "Accepted")],
            "parents": [{"parentRef": {"name": "web"}, "conditions": [condition("ResolvedRefs", "False", "BackendNotFound")]}],
            "listeners": [{"name": "mesh", "conditions": [condition("Conflicted", "False", "NoConflicts"), condition("Programmed", "False", "Invalid")]}],
        });
        assert_eq!(
            conditions(&status),
            [
                "Accepted=True Accepted why",
                "ResolvedRefs=False BackendNotFound why (for web)",
                "Programmed=False Invalid why (listener mesh)"
            ]
        );
    }
}
