// SPDX-License-Identifier: Apache-2.0
//! Says what a valid field of an object does to one call, where users often expect something else. Pure.

use std::collections::BTreeMap;

use admin_api::ztunnel::HopTarget;
use kinds::Document;
use serde::Deserialize;

use super::path::{Path, Verdict};
use super::touched::Touched;
use crate::commands::finding::object_name;
use crate::json::parse_leniently;
use crate::kubernetes::Object;

/// The fields of all kinds that have remarks.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    #[serde(alias = "hostnames")]
    hosts: Vec<String>,
    gateways: Vec<String>,
    ports: Vec<Port>,
    #[serde(alias = "http")]
    rules: Vec<Rule>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Port {
    #[serde(alias = "port")]
    number: u16,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rule {
    #[serde(alias = "route")]
    backend_refs: Vec<Backend>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Backend {
    weight: Option<u32>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PeerAuthentication {
    selector: Selector,
    mtls: Mtls,
    port_level_mtls: BTreeMap<String, Mtls>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Selector {
    match_labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Mtls {
    mode: String,
}

pub(super) struct Call<'c> {
    pub(super) path: &'c Path,
    pub(super) touched: &'c Touched,
    /// HOST:PORT.
    pub(super) destination: &'c str,
}

impl Call<'_> {
    pub(super) fn remarks(&self, object: &Document) -> Vec<String> {
        let name = object_name(object.kind(), object.namespace(), object.name());
        let Object::<Spec> { spec, .. } = parse_leniently(&object.value);
        let remarks = match object.kind() {
            "Service" | "ServiceEntry" => Vec::from_iter(self.on_service(object, &spec)),
            "HTTPRoute" | "GRPCRoute" | "VirtualService" if self.touched.objects.contains(&name) => on_weights(object, &spec),
            "HTTPRoute" | "GRPCRoute" | "VirtualService" => Vec::from_iter(self.on_unused_route(object, &spec)),
            "AuthorizationPolicy" if ["", "ALLOW"].contains(&object.text("/spec/action")) && spec.rules.is_empty() => vec!["an ALLOW policy without rules allows nothing; `rules: [{}]` allows all".to_owned()],
"AuthorizationPolicy" if object.text("/spec/action").is_empty() => vec!["has no action, so it is an ALLOW policy: it denies all that its rules do not match".to_owned()],
            "DestinationRule" if object.text("/spec/trafficPolicy/tls/mode") == "DISABLE" => vec!["tls.mode DISABLE does not turn off mutual TLS between pods in the mesh".to_owned()],
            _ => Vec::new(),
        };
        remarks
            .into_iter()
            .map(|remark| format!("{name}: {remark}"))
            .collect()
    }

    fn passes(&self, target: &HopTarget) -> bool {
        self.path
            .steps
            .iter()
            .flat_map(|step| &step.hop)
            .any(|hop| hop.to == *target)
    }

    fn on_service(&self, object: &Document, spec: &Spec) -> Option<String> {
        let reason = self.path.deciding_step().reason();
        let port = self.destination.rsplit(':').next()?.parse::<u16>().ok()?;
        if object.text("/spec/clusterIP") == "None"
            && !self.passes(&HopTarget::Waypoint)
            && !self.touched.has_ingress
        {
            Some("it is headless, so its clients connect to pods: its targetPort, its waypoint, and the routes and policies that target it do not apply".to_owned())
        } else if self.path.verdict() == Verdict::Allowed {
            let has_export = object.kind() == "Service"
                && !object
                    .text("/metadata/annotations/networking.istio.io~1exportTo")
                    .is_empty();
            has_export.then(|| {
                "exportTo does not restrict who can call it; that needs an AuthorizationPolicy"
                    .to_owned()
            })
        } else if object.text("/spec/internalTrafficPolicy") == "Local" {
            Some("with internalTrafficPolicy Local, it needs a ready pod on the node of the client, or of its waypoint".to_owned())
        } else if reason.contains("port")
            && !self.touched.has_ingress
            && spec.ports.iter().all(|listed| listed.number != port)
        {
            Some(format!("{port} is not in its ports"))
        } else {
            let is_static =
                object.text("/spec/resolution") == "STATIC" && reason.contains("no workload");
            is_static.then(|| "resolution STATIC needs endpoints, or a workloadSelector that selects something; to look up the host, use DNS".to_owned())
        }
    }

    fn on_unused_route(&self, object: &Document, spec: &Spec) -> Option<String> {
        let host = self.destination.rsplit_once(':')?.0;
        let matches = |pattern: &String| {
            pattern
                .strip_prefix('*')
                .map_or(pattern == host, |end| host.ends_with(end))
        };
        if self.touched.is_unrouted && !spec.hosts.is_empty() && !spec.hosts.iter().any(matches) {
            let is_similar = !crate::names::suggestion(host, spec.hosts.iter().map(String::as_str))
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

        let is_for_mesh =
            spec.gateways.is_empty() || spec.gateways.iter().any(|name| name == "mesh");
        let mut routes = self.path.steps.iter().flat_map(|step| &step.decision.route);
        match (self.touched.has_ingress, self.passes(&HopTarget::Waypoint)) {
            (false, _) if !is_for_mesh => Some("its gateways do not include mesh, so it does not apply to calls inside the mesh".to_owned()),
            (true, false) if spec.gateways.iter().all(|name| name == "mesh") => Some("its gateways name no ingress gateway, so it applies only at a waypoint, which this call does not pass".to_owned()),
            _ => Some(format!("it is not used, because {} comes first", routes.next_back()?.split(" rule").next()?)),
        }
    }
}

/// A weight that is left out is 1 in Gateway API, and 0 in a VirtualService.
fn on_weights(object: &Document, spec: &Spec) -> Vec<String> {
    let default = u32::from(object.kind() != "VirtualService");
    let splits = spec
        .rules
        .iter()
        .enumerate()
        .filter(|(_, rule)| rule.backend_refs.len() > 1);
    let describe = |(index, rule): (usize, &Rule)| {
        let weights = Vec::from_iter(
            rule.backend_refs
                .iter()
                .map(|backend| f64::from(backend.weight.unwrap_or(default))),
        );
        let sum = weights.iter().sum::<f64>().max(1.0);
        let shares = Vec::from_iter(
            weights
                .iter()
                .map(|weight| format!("{:.0} %", 100.0 * weight / sum)),
        );
        format!(
            "the backends of rule {index} get {}; a missing weight is {default}",
            shares.join(", ")
        )
    };
    splits.map(describe).collect()
}

/// Which PeerAuthentication decides if a pod's port takes plaintext. The narrowest that sets a mode wins, and among equals the oldest.
pub(super) fn on_plaintext(
    policies: &[&Document],
    pod: &Document,
    port: &str,
    root_namespace: &str,
) -> String {
    let mut modes = Vec::new();
    for policy in policies {
        let Object::<PeerAuthentication> { spec, .. } = parse_leniently(&policy.value);
        let labels = &spec.selector.match_labels;
        let is_selected = labels
            .iter()
            .all(|(key, value)| pod.value["metadata"]["labels"][key] == **value);
        let width = match (policy.namespace() == pod.namespace(), labels.is_empty()) {
            (true, false) if is_selected => 1,
            (true, true) => 2,
            (false, true) if policy.namespace() == root_namespace => 3,
            _ => continue,
        };

        let of_port = spec
            .port_level_mtls
            .get(port)
            .filter(|_| width == 1)
            .map(|mtls| (0, "portLevelMtls", mtls));
        for (narrowness, field, Mtls { mode }) in
            of_port.into_iter().chain([(1, "mtls", &spec.mtls)])
        {
            if !["", "UNSET"].contains(&mode.as_str()) {
                let text = format!(
                    "{mode} in the {field} of PeerAuthentication {}/{}",
                    policy.namespace(),
                    policy.name()
                );
                modes.push((
                    width,
                    policy.text("/metadata/creationTimestamp"),
                    policy.name(),
                    narrowness,
                    text,
                ));
            }
        }
    }
    modes.sort();

    let modes = Vec::from_iter(modes.into_iter().map(|(.., text)| text));
    match modes.split_first() {
        None => "the pod takes plaintext, because no PeerAuthentication with a mode applies to it"
            .to_owned(),
        Some((first, [])) => format!("plaintext to port {port} is decided by {first}"),
        Some((first, rest)) => format!(
            "plaintext to port {port} is decided by {first}, which overrides {}",
            rest.join(" and ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn object(kind: &str, name: &str, spec: &Value) -> Document {
        json!({"kind": kind, "metadata": {"name": name, "namespace": "shop", "labels": {"app": name}}, "spec": spec}).into()
    }

    #[test]
    fn the_narrowest_peer_authentication_with_a_mode_decides() {
        let all = object("", "all", &json!({"mtls": {"mode": "STRICT"}}));
        let web = object(
            "",
            "web",
            &json!({"selector": {"matchLabels": {"app": "web"}}, "portLevelMtls": {"80": {"mode": "PERMISSIVE"}}}),
        );
        for (pod, port, expected) in [
            ("web", "80", "by PERMISSIVE"),
            ("web", "81", "by STRICT"),
            ("db", "80", "by STRICT"),
        ] {
            let remark = on_plaintext(
                &[&all, &web],
                &object("Pod", pod, &Value::Null),
                port,
                "root",
            );
            assert!(remark.contains(expected), "{remark}");
        }
    }

    #[test]
    fn a_missing_weight_depends_on_the_kind() {
        let spec = parse_leniently(&json!({"rules": [{"backendRefs": [{"weight": 3}, {}]}]}));
        for (kind, expected) in [
            ("HTTPRoute", "75 %, 25 %"),
            ("VirtualService", "100 %, 0 %"),
        ] {
            assert!(
                on_weights(&object(kind, "a", &Value::Null), &spec)[0].contains(expected),
                "{kind}"
            );
        }
    }
}
