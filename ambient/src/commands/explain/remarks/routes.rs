// SPDX-License-Identifier: Apache-2.0
//! Remarks on HTTPRoutes, GRPCRoutes and VirtualServices.

use kinds::Document;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Call;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Spec {
    #[serde(alias = "hostnames")]
    hosts: Vec<String>,
    gateways: Vec<String>,
    #[serde(alias = "http")]
    rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rule {
    #[serde(alias = "match")]
    matches: Vec<IgnoredAny>,
    #[serde(alias = "route")]
    backend_refs: Vec<Backend>,
    filters: Vec<Filter>,
    #[serde(alias = "mirrors")]
    mirror: Option<IgnoredAny>,
    #[serde(alias = "retries")]
    retry: Option<Retry>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Backend {
    weight: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Filter {
    request_mirror: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Retry {
    attempts: u32,
}

pub(super) fn on_used_route(call: &Call<'_>, object: &Document, spec: &Spec) -> Vec<String> {
    let mut routes = call
        .path
        .steps
        .iter()
        .flat_map(|step| &step.decision.route_object);
    let used = routes
        .find(|route| super::refers_to(route, object))
        .and_then(|route| route.rule);

    let mut remarks = Vec::new();
    if call.touched.has_ingress && !call.is_routed_by_waypoint() && spec.hosts.is_empty() {
        remarks.push("it has no hostnames, so it serves every host of its listeners".to_owned());
    }
    for (index, rule) in spec
        .rules
        .iter()
        .enumerate()
        .filter(|(index, _)| used.is_none_or(|used| used == *index))
    {
        let mut add = |remark: &str| remarks.push(format!("rule {index} {remark}"));
        if rule.matches.len() > 1 {
            add(
                "has several matches, and any one is enough; conditions that must all hold belong in one entry",
            );
        }
        if rule.backend_refs.len() > 1 {
            add(&shares(
                &rule.backend_refs,
                u32::from(object.kind() != "VirtualService"),
            ));
        }
        if rule.mirror.is_some()
            || rule
                .filters
                .iter()
                .any(|filter| filter.request_mirror.is_some())
        {
            add("also sends a copy of the request to its mirror");
        }
        if rule.retry.as_ref().is_some_and(|retry| retry.attempts > 0)
            && call.payload.method == "POST"
        {
            add("has retries, so the backend may get this POST several times");
        }
    }
    remarks
}

fn shares(backends: &[Backend], default: u32) -> String {
    let weights = Vec::from_iter(
        backends
            .iter()
            .map(|backend| f64::from(backend.weight.unwrap_or(default))),
    );
    let sum = weights.iter().sum::<f64>().max(1.0);
    let shares = Vec::from_iter(
        weights
            .iter()
            .map(|weight| format!("{:.0} %", 100.0 * weight / sum)),
    );
    let missing = backends
        .iter()
        .any(|backend| backend.weight.is_none())
        .then(|| format!("; a missing weight is {default}"));
    format!(
        "gives its backends {}{}",
        shares.join(", "),
        missing.unwrap_or_default()
    )
}

pub(super) fn on_unused_route(call: &Call<'_>, object: &Document, spec: &Spec) -> Option<String> {
    let host = call.destination.rsplit_once(':')?.0;
    let matches = |pattern: &String| {
        pattern
            .strip_prefix('*')
            .map_or(pattern == host, |end| host.ends_with(end))
    };
    if call.touched.is_unrouted && !spec.hosts.is_empty() && !spec.hosts.iter().any(matches) {
        let is_similar = !crate::spelling::suggestion(host, spec.hosts.iter().map(String::as_str))
            .is_empty()
            || spec
                .hosts
                .iter()
                .any(|other| other.ends_with(host) || host.ends_with(other));
        return is_similar
            .then(|| format!("{host} is not among its hosts: {}", spec.hosts.join(", ")));
    }
    if object.kind() != "VirtualService" {
        return None;
    }

    let is_for_mesh = spec.gateways.is_empty() || spec.gateways.iter().any(|name| name == "mesh");
    let mut routes = call
        .path
        .steps
        .iter()
        .flat_map(|step| &step.decision.route_object);
    match (call.touched.has_ingress, call.is_routed_by_waypoint()) {
            (false, _) if !is_for_mesh => Some("its gateways do not include mesh, so it does not apply to calls inside the mesh".to_owned()),
            (true, false) if spec.gateways.iter().all(|name| name == "mesh") => Some("its gateways name no ingress gateway, so it applies only at a waypoint, which this call does not pass".to_owned()),
            _ => Some(format!("it is not used, because {} comes first", routes.next_back()?.title())),
        }
}
