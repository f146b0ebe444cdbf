// SPDX-License-Identifier: Apache-2.0
//! Builds a waypoint's Gateway (class `istio-waypoint`) and reads its status. No I/O.

use std::collections::BTreeMap;

use clap::ValueEnum;
use kinds::linkerd::annotations::{INJECT, requests_mesh};
use serde_json::{Value, json};

use crate::json::Verbatim;
use crate::kubernetes::{Gateway, Object, Pod};

pub(crate) const CLASS: &str = "istio-waypoint";
const WAYPOINT_FOR: &str = "istio.io/waypoint-for";
const REVISION: &str = "istio.io/rev";
pub(crate) const USE_WAYPOINT: &str = "istio.io/use-waypoint";
pub(crate) const DATAPLANE_MODE: &str = "istio.io/dataplane-mode";

/// The type of traffic that a waypoint handles: the value of `istio.io/waypoint-for`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Traffic {
    /// Traffic to services
    Service,
    /// Traffic to pod IPs
    Workload,
    /// Both
    All,
    /// Neither: for testing the waypoint without affecting traffic
    None,
}

/// Builds the Gateway for a waypoint.
pub(crate) fn object(
    namespace: &str,
    name: &str,
    traffic: Option<Traffic>,
    revision: Option<&str>,
) -> Value {
    let traffic = traffic.and_then(|traffic| traffic.to_possible_value());
    let mut labels = BTreeMap::new();
    labels.extend(
        traffic
            .as_ref()
            .map(|traffic| (WAYPOINT_FOR, traffic.get_name())),
    );
    labels.extend(revision.map(|revision| (REVISION, revision)));

    let metadata = if labels.is_empty() {
        json!({"name": name, "namespace": namespace})
    } else {
        json!({"name": name, "namespace": namespace, "labels": labels})
    };
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "metadata": metadata,
        "spec": {
            "gatewayClassName": CLASS,
            "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}],
        },
    })
}

/// Whether to advise labelling a namespace as ambient. One that uses Linkerd moves one workload at a time, and the
/// label would move them all. `pods` lists its pods.
pub(crate) fn is_outside_mesh(namespace: &Object, pods: impl FnOnce() -> Vec<Pod>) -> bool {
    let uses_linkerd = |pod: &Pod| {
        requests_mesh(pod.metadata.annotation(INJECT), None)
            || pod
                .all_containers()
                .any(|container| container.name == "linkerd-proxy")
    };
    namespace.metadata.label(DATAPLANE_MODE) != Some("ambient")
        && !requests_mesh(namespace.metadata.annotation(INJECT), None)
        && !pods().iter().any(uses_linkerd)
}

pub(crate) fn is_waypoint(gateway: &Gateway) -> bool {
    gateway.spec.gateway_class_name == CLASS
}

/// The waypoints among the Gateways, sorted by namespace and name, and optionally filtered by revision.
pub(crate) fn waypoints(
    mut list: Vec<Verbatim<Gateway>>,
    filter: Option<&str>,
) -> Vec<Verbatim<Gateway>> {
    list.retain(|gateway| {
        is_waypoint(gateway) && filter.is_none_or(|wanted| revision(gateway) == wanted)
    });
    list.sort_by_cached_key(|gateway| (gateway.metadata.namespace.clone(), name(gateway)));
    list
}

pub(crate) fn name(gateway: &Gateway) -> String {
    gateway.metadata.name.clone()
}

fn revision(gateway: &Gateway) -> String {
    gateway
        .metadata
        .label(REVISION)
        .unwrap_or("default")
        .to_owned()
}

/// A Gateway's condition as the cells STATUS, TYPE, REASON and MESSAGE. A missing or stale condition is `Unknown`.
pub(crate) fn condition(gateway: &Gateway, kind: &str) -> [String; 4] {
    let conditions = &gateway.status.conditions;
    let found = conditions.iter().find(|entry| entry.kind == kind);
    let cells = |status: &str, reason: &str, message: &str| {
        [status, kind, reason, message].map(str::to_owned)
    };
    let Some(found) = found else {
        return cells(
            "Unknown",
            "Pending",
            "no control plane has set this condition yet",
        );
    };
    let observed = found.observed_generation;
    if observed.is_some() && observed < gateway.metadata.generation {
        return cells(
            "Unknown",
            "Pending",
            "the control plane has not observed the latest generation",
        );
    }
    cells(&found.status, &found.reason, &found.message)
}

/// Whether the Gateway's current generation is programmed.
pub(crate) fn is_programmed(gateway: &Gateway) -> bool {
    condition(gateway, "Programmed")[0] == "True"
}

pub(crate) const LIST_HEADINGS: [&str; 4] = ["NAME", "REVISION", "TRAFFIC TYPE", "PROGRAMMED"];

pub(crate) fn list_rows(gateway: &Gateway) -> Vec<Vec<String>> {
    let [programmed, ..] = condition(gateway, "Programmed");
    let traffic = gateway
        .metadata
        .label(WAYPOINT_FOR)
        .unwrap_or("service")
        .to_owned();
    vec![vec![name(gateway), revision(gateway), traffic, programmed]]
}

pub(crate) const STATUS_HEADINGS: [&str; 6] =
    ["NAME", "STATUS", "TYPE", "REASON", "MESSAGE", "ADDRESSES"];

/// One row per condition. The addresses are shown in the `Programmed` row.
pub(crate) fn status_rows(gateway: &Gateway) -> Vec<Vec<String>> {
    let addresses = gateway.status.addresses.iter();
    let addresses: Vec<&str> = addresses.map(|entry| &*entry.value).collect();
    ["Accepted", "Programmed"]
        .map(|kind| {
            let mut row = vec![name(gateway)];
            row.extend(condition(gateway, kind));
            row.push(match kind {
                "Programmed" => addresses.join(","),
                _ => String::new(),
            });
            row
        })
        .to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    #[test]
    fn a_namespace_that_uses_linkerd_is_not_outside_the_mesh() {
        let ambient = json!({"metadata": {"labels": {DATAPLANE_MODE: "ambient"}}});
        let inject = |value: &str| json!({"metadata": {"annotations": {INJECT: value}}});
        let with = |list: &str, name: &str| json!({"spec": {list: [{"name": name}]}});
        for (namespace, pod, expected) in [
            (json!({}), with("containers", "app"), true),
            (inject("disabled"), inject("disabled"), true),
            (ambient, json!({}), false),
            (inject("enabled"), json!({}), false),
            (json!({}), inject("enabled"), false),
            (json!({}), with("containers", "linkerd-proxy"), false),
            (json!({}), with("initContainers", "linkerd-proxy"), false),
        ] {
            let is_outside = is_outside_mesh(&typed(&namespace), || vec![typed(&pod)]);
            assert_eq!(is_outside, expected, "{namespace} {pod}");
        }
    }

    #[test]
    fn the_gateway_has_only_the_requested_labels() {
        let plain = object("shop", "waypoint", None, None);
        assert_eq!(
            plain["metadata"],
            json!({"name": "waypoint", "namespace": "shop"})
        );
        assert!(is_waypoint(&typed(plain)));
        let full = object("shop", "w", Some(Traffic::All), Some("next"));
        assert_eq!(
            full["metadata"]["labels"],
            json!({"istio.io/waypoint-for": "all", "istio.io/rev": "next"})
        );
        assert_eq!(list_rows(&typed(full)), [["w", "next", "all", "Unknown"]]);
    }

    fn with_status(status: &str, observed: u64) -> Gateway {
        let mut gateway = object("shop", "w", None, None);
        gateway["metadata"]["generation"] = json!(2);
        gateway["status"] = json!({
            "addresses": [{"type": "IPAddress", "value": "10.96.0.9"}, {"value": "w.shop.svc"}],
            "conditions": [{
                "type": "Programmed", "status": status, "observedGeneration": observed,
                "reason": "Why", "message": "since",
            }],
        });
        typed(gateway)
    }

    #[test]
    fn a_waypoint_is_programmed_only_at_its_current_generation() {
        assert!(is_programmed(&with_status("True", 2)));
        assert!(!is_programmed(&with_status("True", 1)));
        assert!(!is_programmed(&with_status("False", 2)));
        assert_eq!(
            status_rows(&with_status("False", 2)),
            [
                [
                    "w",
                    "Unknown",
                    "Accepted",
                    "Pending",
                    "no control plane has set this condition yet",
                    ""
                ],
                [
                    "w",
                    "False",
                    "Programmed",
                    "Why",
                    "since",
                    "10.96.0.9,w.shop.svc"
                ],
            ]
        );
        let stale = &status_rows(&with_status("True", 1))[1];
        assert_eq!(stale[1..4], ["Unknown", "Programmed", "Pending"]);
    }

    #[test]
    fn other_gateway_classes_and_revisions_are_filtered_out() {
        let mut ingress = object("shop", "ingress", None, None);
        ingress["spec"]["gatewayClassName"] = json!("istio");
        let list = json!({"items": [
            object("shop", "b", None, None), ingress, object("shop", "a", None, Some("next")),
            object("infra", "z", None, None),
        ]});
        let names = |filter| -> Vec<String> {
            waypoints(typed(&list["items"]), filter)
                .iter()
                .map(|waypoint| name(waypoint))
                .collect()
        };
        assert_eq!(names(None), ["z", "a", "b"]);
        assert_eq!(names(Some("next")), ["a"]);
        assert_eq!(names(Some("default")), ["z", "b"]);
    }
}
