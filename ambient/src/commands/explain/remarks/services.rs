// SPDX-License-Identifier: Apache-2.0
//! Remarks on Services, ServiceEntries and DestinationRules.

use admin_api::ztunnel::HopTarget;
use kinds::Document;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Call;
use crate::commands::explain::Verdict;

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Service {
    ports: Vec<Port>,
    publish_not_ready_addresses: bool,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Port {
    #[serde(alias = "port")]
    number: u16,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct DestinationRule {
    export_to: Vec<String>,
    subsets: Vec<Subset>,
    traffic_policy: TrafficPolicy,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Subset {
    name: String,
    labels: std::collections::BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct TrafficPolicy {
    port_level_settings: Vec<PortSettings>,
    outlier_detection: Option<IgnoredAny>,
    proxy_protocol: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PortSettings {
    port: Port,
}

pub(super) fn on_service(call: &Call<'_>, object: &Document, spec: &Service) -> Option<String> {
    let reason = call.path.deciding_step().reason();
    let port = call.destination.rsplit(':').next()?.parse::<u16>().ok()?;
    if object.text("/spec/clusterIP") == "None"
        && !call.passes(&HopTarget::Waypoint)
        && !call.touched.has_ingress
    {
        Some("it is headless, so its clients connect to pods: its targetPort, its waypoint, and the routes and policies that target it do not apply".to_owned())
    } else if spec.publish_not_ready_addresses {
        Some("with publishNotReadyAddresses, pods that are not ready get calls too".to_owned())
    } else if call.path.verdict() == Verdict::Allowed {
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
        && !call.touched.has_ingress
        && spec.ports.iter().all(|listed| listed.number != port)
    {
        Some(format!("{port} is not in its ports"))
    } else {
        let is_static =
            object.text("/spec/resolution") == "STATIC" && reason.contains("no workload");
        is_static.then(|| "resolution STATIC needs endpoints, or a workloadSelector that selects something; to look up the host, use DNS".to_owned())
    }
}

pub(super) fn on_destination_rule(
    call: &Call<'_>,
    object: &Document,
    spec: &DestinationRule,
) -> Vec<String> {
    // It takes effect at the last proxy that routes.
    let is_proxy = |to: &HopTarget| matches!(to, HopTarget::Waypoint | HopTarget::Ingress);
    let Some(step) = call
        .path
        .steps
        .iter()
        .rfind(|step| step.hop.as_ref().is_some_and(|hop| is_proxy(&hop.to)))
    else {
        return Vec::new();
    };
    let (proxy, decision) = (step.place(), &step.decision);
    let namespace = proxy.split('/').next().unwrap_or_default();
    let exports =
        |to: &String| to == "*" || to == namespace || to == "." && object.namespace() == namespace;
    if !spec.export_to.is_empty() && !spec.export_to.iter().any(exports) {
        return vec![format!(
            "its exportTo lacks {namespace}, so it does not apply at {proxy}"
        )];
    }

    let mut remarks = Vec::new();
    if object.text("/spec/trafficPolicy/tls/mode") == "DISABLE" {
        remarks.push(
            "tls.mode DISABLE does not turn off mutual TLS between pods in the mesh".to_owned(),
        );
    }
    if spec.traffic_policy.proxy_protocol.is_some() {
        remarks.push("with proxyProtocol, each connection starts with a PROXY header, which the backend must expect".to_owned());
    }
    if spec.traffic_policy.outlier_detection.is_some() && step.last_failure.is_some() {
        remarks.push(
            "its outlierDetection ejects endpoints that fail, which this command does not predict"
                .to_owned(),
        );
    }

    match spec
        .subsets
        .iter()
        .find(|subset| decision.subset.as_ref() == Some(&subset.name))
    {
        Some(Subset { name, labels }) if labels.is_empty() => remarks.push(format!(
            "the subset {name} has no labels, so it has all pods"
        )),
        Some(Subset { name, labels }) => remarks.push(format!(
            "the subset {name} is the pods with the labels {labels:?}"
        )),
        None if decision.allowed && decision.subset.is_none() && !spec.subsets.is_empty() => {
            remarks.push("no route names a subset for this call, so it goes to all pods, without a subset's trafficPolicy".to_owned());
        }
        None => {}
    }

    let settings = &spec.traffic_policy.port_level_settings;
    let port = decision
        .destination
        .as_ref()
        .and_then(|backend| backend.rsplit(':').next()?.parse::<u16>().ok());
    if let Some(port) = port.filter(|_| !settings.is_empty()) {
        remarks.push(if settings.iter().any(|entry| entry.port.number == port) {
            format!("its portLevelSettings for {port} replace the rest of its trafficPolicy")
        } else {
            format!("its portLevelSettings do not apply: this call is to the service's port {port}")
        });
    }
    remarks
}
