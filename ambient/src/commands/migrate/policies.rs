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
const PROXY_HEADER: &str = "Istio's gateway passes this header on; Culvert's removes it before policies apply, unless \
    gatewayTopology.numTrustedProxies is set (docs/guides/ingress.md)";
/// The usual ones of those that a gateway removes.
const PROXY_HEADERS: [&str; 8] = [
    "forwarded",
    "x-forwarded-host",
    "x-original-forwarded-for",
    "x-real-ip",
    "client-ip",
    "x-client-ip",
    "true-client-ip",
    "x-cluster-client-ip",
];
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
    let gateway_labels = gateway_labels(documents);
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
            ("security.istio.io", "AuthorizationPolicy") => {
                authorization(&spec(), &gateway_labels, &mut add)
            }
            ("networking.istio.io", "ServiceEntry") if is_limited(spec().export_to) => {
                add("spec.exportTo", EXPORT_TO);
            }
            _ => {}
        }
    }
    findings
}

/// The labels by which Istio Gateways select their pods, and those of Istio's default gateway.
fn gateway_labels(documents: &[Document]) -> Vec<(String, Value)> {
    #[derive(Default, Deserialize)]
    #[serde(default)]
    struct GatewaySpec {
        selector: Map<String, Value>,
    }

    let gateways = documents.iter().filter(|document| {
        (document.group(), document.kind()) == ("networking.istio.io", "Gateway")
    });
    let selectors = gateways.flat_map(|gateway| {
        parse_leniently::<Object<GatewaySpec>>(&gateway.value)
            .spec
            .selector
    });
    let default = [("istio", "ingressgateway"), ("app", "istio-ingressgateway")];
    selectors
        .chain(default.map(|(key, value)| (key.to_owned(), value.into())))
        .collect()
}

fn authorization(
    spec: &Spec,
    gateway_labels: &[(String, Value)],
    add: &mut impl FnMut(&str, &str),
) {
    let at_waypoint = is_set(&spec.target_ref) || is_set(&spec.target_refs);
    let selects_gateway = spec
        .selector
        .as_ref()
        .is_some_and(|Selector { match_labels }| {
            is_set(&match_labels["gateway.networking.k8s.io/gateway-name"])
                || gateway_labels
                    .iter()
                    .any(|(key, value)| match_labels[key] == *value)
        });
    for (position, rule) in spec.rules.iter().enumerate() {
        for (index, condition) in rule.when.iter().enumerate() {
            let key = condition.key.to_ascii_lowercase();
            let header = key
                .strip_prefix("request.headers[")
                .and_then(|key| key.strip_suffix(']'));
            if header.is_some_and(|header| PROXY_HEADERS.contains(&header)) {
                add(
                    &format!("spec.rules[{position}].when[{index}]"),
                    PROXY_HEADER,
                );
            }
        }
    }

    // The gateway itself enforces such a policy, in both meshes.
    if selects_gateway {
        return;
    }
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
