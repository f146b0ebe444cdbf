// SPDX-License-Identifier: Apache-2.0
//! Lints for a single object: a label used as an annotation or the reverse, a misspelt dataplane mode, an unsupported
//! kind, a Gateway that is not deployed. They are only reported and do not affect the mesh.

use kinds::restriction::resembling;
use kinds::{Kind, Object};
use linkerd_policy::Settings;

use crate::finding::{Code, Finding};
use crate::input::istio::envoy_filter;
use crate::input::istio::virtual_service::lint::unreachable_rules;
use crate::object::{Problem, parse_bool};
use crate::status::{APPLY_FAILED, NOT_PERMITTED};
use crate::wellknown;

const INJECTION: &str = "istio-injection";
const POD_SETTINGS: [&str; 5] = [
    "culvert.io/hold-syn",
    wellknown::DATAPLANE_MODE,
    wellknown::USE_WAYPOINT,
    wellknown::REQUIRE_WAYPOINT,
    "culvert.io/udp",
];
const LABELS: [&str; 13] = [
    wellknown::EGRESS,
    "culvert.io/hold-syn",
    wellknown::DATAPLANE_MODE,
    wellknown::USE_WAYPOINT,
    wellknown::USE_WAYPOINT_NAMESPACE,
    wellknown::CANARY_WAYPOINT,
    wellknown::CANARY_WAYPOINT_NAMESPACE,
    wellknown::INGRESS_USE_WAYPOINT,
    wellknown::WAYPOINT_FOR,
    wellknown::TUNNEL,
    wellknown::NETWORK,
    wellknown::AUTO_ALLOCATE,
    wellknown::WORKLOAD_NAME[0],
];

const ANNOTATIONS: [&str; 14] = [
    wellknown::XFCC_CLIENT_IDENTITY,
    wellknown::IGNORE_GUARD,
    wellknown::CANARY_WEIGHT,
    wellknown::INBOUND_BINDING,
    wellknown::GATEWAY_SERVICE_ACCOUNT,
    wellknown::GATEWAY_NAME_OVERRIDE,
    wellknown::SERVICE_TYPE,
    wellknown::TRAFFIC_DISTRIBUTION,
    wellknown::CONNECT_STRATEGY,
    wellknown::EXPLAIN_POLICIES,
    wellknown::TRUSTED_GATEWAYS,
    wellknown::RATE_LIMIT,
    "ambient.istio.io/bypass-inbound-capture",
    "ambient.istio.io/dns-capture",
];

/// The message for an object of an unsupported kind, or `None` if the kind is supported.
pub fn unsupported_kind(kind: Kind) -> Option<&'static str> {
    Some(match kind {
        Kind::EnvoyFilter => "is not applied: Culvert's proxies are not Envoy",
        Kind::Sidecar => "has no effect: Culvert has no sidecars",
        Kind::ProxyConfig => {
            "has no effect; configure a waypoint with its Gateway's infrastructure.parametersRef"
        }
        _ => return None,
    })
}

/// The field path of a label, in the form used to look up manifest lines.
pub(crate) fn label_field(key: &str) -> String {
    format!("metadata.labels[{key:?}]")
}

/// Runs all lints on an object.
pub(crate) fn check(object: &Object, linkerd: Option<&Settings>) -> Vec<Finding> {
    if let Object::EnvoyFilter(filter) = object {
        let guards = envoy_filter::findings(filter);
        if !guards.is_empty() {
            return guards;
        }
    }

    let mut findings = Vec::from_iter(
        without_effect(object, linkerd)
            .into_iter()
            .map(|problem| Code::NoEffect.of(problem)),
    );
    findings.extend(deployment_refusal(object).map(|problem| Code::NotAccepted.of(problem)));

    let has_label = |key, value| object.labels().get(key).is_some_and(|found| found == value);
    match object {
        Object::VirtualService(route) => findings.extend(unreachable_rules(&route.spec)),
        Object::Namespace(_)
            if has_label(wellknown::DATAPLANE_MODE, "ambient")
                && has_label(INJECTION, "enabled") =>
        {
            let reason = "asks for Istio's sidecars beside ambient mode; a pod that gets one is not captured";
            findings.push(Code::Conflict.at(label_field(INJECTION), reason));
        }
        _ => {}
    }
    findings
}

/// The settings for pods that a Deployment or another controller has only in its own metadata.
pub(crate) fn outside_template(
    controller: &serde_json::Value,
    template: &serde_json::Value,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for section in ["labels", "annotations"] {
        for (key, _) in controller["metadata"][section]
            .as_object()
            .into_iter()
            .flatten()
        {
            let is_for_pods = key.starts_with("ambient.istio.io/")
                || POD_SETTINGS
                    .iter()
                    .chain(&kinds::exclusions::ANNOTATIONS)
                    .any(|known| known == key);
            if is_for_pods && template["metadata"][section].get(key).is_none() {
                findings.push(Code::NoEffect.at(
                    format!("metadata.{section}[{key:?}]"),
                    "has no effect here: move it to the pod template",
                ));
            }
        }
    }
    findings
}

fn without_effect(object: &Object, linkerd: Option<&Settings>) -> Vec<Problem> {
    if let Some(reason) = unsupported_kind(object.kind()) {
        return vec![Problem::new("kind", reason)];
    }
    // These kinds hold copies of other objects' metadata, which the mesh does not read.
    if matches!(
        object.kind(),
        Kind::ServiceAccount
            | Kind::ConfigMap
            | Kind::Deployment
            | Kind::HorizontalPodAutoscaler
            | Kind::PodDisruptionBudget
            | Kind::EndpointSlice
    ) {
        return Vec::new();
    }
    let (labels, annotations) = (object.labels(), object.annotations());
    let mut problems = Vec::new();
    for key in labels.keys() {
        if ANNOTATIONS.contains(&key.as_str()) && !annotations.contains_key(key) {
            let reason = "has no effect as a label: move it to metadata.annotations";
            problems.push(Problem::new(label_field(key), reason));
        }
    }
    for key in annotations.keys() {
        if LABELS.contains(&key.as_str()) && !labels.contains_key(key) {
            let reason = "has no effect as an annotation: move it to metadata.labels";
            problems.push(Problem::new(
                format!("metadata.annotations[{key:?}]"),
                reason,
            ));
        }
    }
    if let Some(mode) = labels.get(wellknown::DATAPLANE_MODE)
        && !["ambient", "none"].contains(&mode.as_str())
    {
        let reason = format!("{mode:?} is neither ambient nor none, and has no effect");
        problems.push(Problem::new(label_field(wellknown::DATAPLANE_MODE), reason));
    }
    problems.extend(unclear_waypoint_settings(object));
    problems.extend(parents_without_group(object, linkerd));
    problems.extend(unknown_annotations(object));
    problems
}

fn unknown_annotations(object: &Object) -> impl Iterator<Item = Problem> {
    const PREFIXES: [&str; 2] = ["ambient.istio.io/", "networking.istio.io/"];
    const OTHERS: [&str; 3] = [
        "ambient.istio.io/redirection",
        "networking.istio.io/exportTo",
        "networking.istio.io/address-type",
    ];

    object.annotations().keys().filter_map(|key| {
        let is_known = ANNOTATIONS
            .iter()
            .chain(&LABELS)
            .chain(&OTHERS)
            .any(|known| known == key);
        let reason = if !is_known && PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            "is not a known annotation, and has no effect"
        } else if kinds::exclusions::ANNOTATIONS.contains(&key.as_str()) {
            // The index knows whether a pod's count.
            (object.kind() != Kind::Pod).then_some("has no effect here: move it to the pods")?
        } else if key.starts_with("traffic.sidecar.istio.io/")
            && !object.annotations().contains_key("sidecar.istio.io/status")
        {
            "has no effect without a sidecar: all TCP is captured, except what the exclude annotations name"
        } else if key == "kubernetes.io/ingress.class"
            && matches!(object.kind(), Kind::Pod | Kind::Namespace)
        {
            "has no effect here: move it to the Ingress"
        } else {
            return None;
        };
        Some(Problem::new(
            format!("metadata.annotations[{key:?}]"),
            reason,
        ))
    })
}

/// The misspelt keys and invalid values among the settings that put traffic under a waypoint's policies.
fn unclear_waypoint_settings(object: &Object) -> Vec<Problem> {
    const SWITCHES: [&str; 2] = [wellknown::REQUIRE_WAYPOINT, wellknown::INGRESS_USE_WAYPOINT];
    const CHOICES: [&str; 2] = [wellknown::USE_WAYPOINT, wellknown::DATAPLANE_MODE];

    let mut problems = Vec::new();
    for (section, entries) in [
        ("labels", object.labels()),
        ("annotations", object.annotations()),
    ] {
        for known in SWITCHES.into_iter().chain(CHOICES) {
            for (key, value) in resembling([entries], known) {
                let reason = if key != known {
                    format!("looks like a misspelling of {known}")
                } else if SWITCHES.contains(&known) && parse_bool(value).is_none() {
                    format!("{value:?} is neither true nor false, and counts as true")
                } else {
                    continue;
                };
                problems.push(Problem::new(format!("metadata.{section}[{key:?}]"), reason));
            }
        }
    }
    problems
}

/// Why a Gateway's objects are not applied. Only the leader finds that out, so every replica reads it from the status.
fn deployment_refusal(object: &Object) -> Option<Problem> {
    let Object::Gateway(gateway) = object else {
        return None;
    };
    let mut conditions = gateway.status.as_ref()?.conditions.iter();
    let refusal = conditions.find(|condition| {
        [NOT_PERMITTED, APPLY_FAILED].contains(&condition.reason.as_str())
            && condition.observed_generation == gateway.metadata.generation
    })?;
    Some(Problem::new("spec.infrastructure", &refusal.message))
}

/// The group of a route's parent defaults to the Gateway API's, which has no Service or ServiceEntry.
fn parents_without_group(
    object: &Object,
    linkerd: Option<&Settings>,
) -> impl Iterator<Item = Problem> {
    let parents = match object {
        Object::HTTPRoute(route) => &route.spec.parent_refs[..],
        Object::GRPCRoute(route) => &route.spec.parent_refs,
        Object::TCPRoute(route) => &route.spec.parent_refs,
        Object::TLSRoute(route) => &route.spec.parent_refs,
        Object::UDPRoute(route) => &route.spec.parent_refs,
        _ => &[],
    };
    parents
        .iter()
        .enumerate()
        .filter_map(move |(index, parent)| {
            let mut kinds = [Kind::Service, Kind::ServiceEntry].into_iter();
            let kind = kinds.find(|kind| parent.kind.as_deref() == Some(kind.as_str()))?;
            let group = parent.group.as_deref();
            if linkerd.is_some() && (kind, group) == (Kind::Service, Some("core")) {
                return None;
            }
            let is_default =
                group.is_none_or(|group| group == Kind::Gateway.group() || group == "core");
            let reason = format!(
                "must be {:?} for a {kind}; this parent is ignored",
                kind.group()
            );
            is_default.then(|| Problem::new(format!("spec.parentRefs[{index}].group"), reason))
        })
}
