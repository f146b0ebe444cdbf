// SPDX-License-Identifier: Apache-2.0
//! Valid resources that Culvert enforces differently from Istio's ambient mode. No I/O.

use cluster::Document;
use serde_json::Value;

use super::findings::{Effect, Finding};
use super::{items, text};

const HTTP_FIELDS: [&str; 10] = [
    "hosts",
    "notHosts",
    "methods",
    "notMethods",
    "paths",
    "notPaths",
    "requestPrincipals",
    "notRequestPrincipals",
    "remoteIpBlocks",
    "notRemoteIpBlocks",
];

const HTTP_ONLY_DENY: &str = "has only HTTP attributes, which ztunnel cannot see. Istio skips it; Culvert takes it as matching \
    every connection, and denies. Attach the policy to a waypoint with targetRefs, or delete the rule";
const EMPTY_SELECTOR: &str = "has no labels. Istio applies the policy to no workload; Culvert applies it to all of its scope. \
    Add labels, or delete the policy";
const TRUST_DOMAINS: &str = "Istio's ztunnel ignores trust domains; Culvert's enforces them";
const FORWARDED_FOR: &str =
    "Istio trusts any caller's X-Forwarded-For here; Culvert trusts only that of a trusted gateway";
const EXPORT_TO: &str =
    "Istio's ambient mode ignores it; Culvert hides the entry from other namespaces";

pub(super) fn differences(documents: &[Document]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for document in documents {
        let mut add = |field: &str, message: &str| {
            findings.push(Finding::new(
                Effect::DecidesDifferently,
                document,
                field,
                message,
            ));
        };
        let spec = &document.value["spec"];
        match (document.group(), document.kind()) {
            ("security.istio.io", "AuthorizationPolicy") => authorization(spec, &mut add),
            ("networking.istio.io", "ServiceEntry")
                if has(spec, "exportTo") && items(&spec["exportTo"]).all(|to| to != "*") =>
            {
                add("spec.exportTo", EXPORT_TO);
            }
            _ => {}
        }
    }
    findings
}

fn authorization(spec: &Value, add: &mut impl FnMut(&str, &str)) {
    let at_waypoint = has(spec, "targetRef") || has(spec, "targetRefs");
    if !at_waypoint && spec["selector"].is_object() && !has(&spec["selector"], "matchLabels") {
        add("spec.selector", EMPTY_SELECTOR);
    }
    let denies_at_ztunnel = !at_waypoint && spec["action"] == "DENY";
    for (position, rule) in items(&spec["rules"]).enumerate() {
        for (list, key) in [("from", "source"), ("to", "operation")] {
            for (index, entry) in items(&rule[list]).enumerate() {
                let field = format!("spec.rules[{position}].{list}[{index}].{key}");
                let entry = &entry[key];
                let keys = entry
                    .as_object()
                    .into_iter()
                    .flat_map(|fields| fields.keys());
                let keys: Vec<&str> = keys
                    .map(String::as_str)
                    .filter(|key| has(entry, key))
                    .collect();
                let uses = |names: [&str; 2]| names.iter().any(|name| keys.contains(name));
                if denies_at_ztunnel
                    && !keys.is_empty()
                    && keys.iter().all(|key| HTTP_FIELDS.contains(key))
                {
                    add(&field, HTTP_ONLY_DENY);
                } else if !at_waypoint && uses(["trustDomains", "notTrustDomains"]) {
                    add(&field, TRUST_DOMAINS);
                } else if at_waypoint && uses(["remoteIpBlocks", "notRemoteIpBlocks"]) {
                    add(&field, FORWARDED_FOR);
                }
            }
        }
        for (index, condition) in items(&rule["when"]).enumerate() {
            let field = format!("spec.rules[{position}].when[{index}]");
            match text(&condition["key"]) {
                "source.ip" | "source.namespace" | "source.principal" | "destination.ip"
                | "destination.port" => {}
                "remote.ip" if at_waypoint => add(&field, FORWARDED_FOR),
                key @ ("source.trustDomain" | "source.serviceAccount") if !at_waypoint => {
                    add(
                        &field,
                        &format!("Istio's ztunnel does not evaluate {key}; Culvert's does"),
                    );
                }
                _ if denies_at_ztunnel => add(&field, HTTP_ONLY_DENY),
                _ => {}
            }
        }
    }
}

/// Whether a field is set and not empty.
fn has(object: &Value, key: &str) -> bool {
    match &object[key] {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    }
}
