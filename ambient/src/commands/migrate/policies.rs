// SPDX-License-Identifier: Apache-2.0
//! Valid resources that Culvert enforces differently from Istio's ambient mode. No I/O.

use cluster::Document;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::findings::{Effect, Finding};
use crate::json::parse_leniently;
use crate::kubernetes::Object;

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

pub(super) const HTTP_ONLY_DENY: &str = "has only HTTP attributes, which ztunnel cannot see. Istio skips it; Culvert enforces it at the pod's \
    waypoint, and denies all other connections. Set httpOnlyDeny: IGNORE in the mesh configuration for Istio's behaviour, or \
    attach the policy to a waypoint with targetRefs";
const EMPTY_SELECTOR: &str = "has no labels. Istio applies the policy to no workload; Culvert applies it to all of its scope. \
    Add labels, or delete the policy";
const TRUST_DOMAINS: &str = "Istio's ztunnel ignores trust domains; Culvert's enforces them";
const FORWARDED_FOR: &str =
    "Istio trusts any caller's X-Forwarded-For here; Culvert trusts only that of a trusted gateway";
const EXPORT_TO: &str =
    "Istio's ambient mode ignores it; Culvert hides the entry from other namespaces";

/// The spec of an AuthorizationPolicy or a ServiceEntry.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    export_to: Vec<String>,
    selector: Option<Selector>,
    target_ref: Value,
    target_refs: Value,
    action: String,
    rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Selector {
    match_labels: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Rule {
    from: Vec<RuleEntry>,
    to: Vec<RuleEntry>,
    when: Vec<kinds::RuleCondition>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RuleEntry {
    #[serde(rename = "source", alias = "operation")]
    attributes: Map<String, Value>,
}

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
        let spec = || parse_leniently::<Object<Spec>>(&document.value).spec;
        let is_limited = |to: Vec<String>| !to.is_empty() && to.iter().all(|to| to != "*");
        match (document.group(), document.kind()) {
            ("security.istio.io", "AuthorizationPolicy") => authorization(&spec(), &mut add),
            ("networking.istio.io", "ServiceEntry") if is_limited(spec().export_to) => {
                add("spec.exportTo", EXPORT_TO);
            }
            _ => {}
        }
    }
    findings
}

fn authorization(spec: &Spec, add: &mut impl FnMut(&str, &str)) {
    let at_waypoint = is_set(&spec.target_ref) || is_set(&spec.target_refs);
    if !at_waypoint
        && spec
            .selector
            .as_ref()
            .is_some_and(|selector| !is_set(&selector.match_labels))
    {
        add("spec.selector", EMPTY_SELECTOR);
    }
    let denies_at_ztunnel = !at_waypoint && spec.action == "DENY";
    for (position, rule) in spec.rules.iter().enumerate() {
        for (entries, list, key) in [
            (&rule.from, "from", "source"),
            (&rule.to, "to", "operation"),
        ] {
            for (index, entry) in entries.iter().enumerate() {
                let field = format!("spec.rules[{position}].{list}[{index}].{key}");
                let set = entry.attributes.iter().filter(|(_, value)| is_set(value));
                let keys: Vec<&str> = set.map(|(key, _)| key.as_str()).collect();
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
        for (index, condition) in rule.when.iter().enumerate() {
            let field = format!("spec.rules[{position}].when[{index}]");
            match condition.key.as_str() {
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
fn is_set(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    }
}
