// SPDX-License-Identifier: Apache-2.0
//! Remarks on Services, ServiceEntries and DestinationRules.

use std::collections::BTreeMap;

use admin_api::cause::Code;
use admin_api::explain::Protocol;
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
    selector: BTreeMap<String, String>,
    workload_selector: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Port {
    #[serde(alias = "port")]
    number: u16,
    name: String,
    protocol: String,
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
    labels: BTreeMap<String, String>,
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
    let step = call.path.deciding_step();
    let port = call.destination.rsplit(':').next()?.parse::<u16>().ok()?;
    if object.text("/spec/clusterIP") == "None"
        && !call.is_routed_by_waypoint()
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
    } else if step.fails_with(&Code::UnknownPort)
        && !call.touched.has_ingress
        && spec.ports.iter().all(|listed| listed.number != port)
    {
        Some(format!("{port} is not in its ports"))
    } else if spec.workload_selector.is_some() && step.fails_with(&Code::NoEndpoints) {
        Some(format!(
            "its workloadSelector selects only in its own namespace, {}",
            object.namespace()
        ))
    } else if let Some(pod) = call.objects_of("Pod").find(|pod| {
        !spec.selector.is_empty()
            && pod.namespace() == object.namespace()
            && super::selects(&spec.selector, pod)
    }) {
        Some(format!(
            "its pod {} is not ready: {}",
            pod.name(),
            why_not_ready(pod)
        ))
    } else {
        let is_static =
            object.text("/spec/resolution") == "STATIC" && step.fails_with(&Code::NoEndpoints);
        is_static.then(|| "resolution STATIC needs endpoints, or a workloadSelector that selects something; to look up the host, use DNS".to_owned())
    }
}

fn why_not_ready(pod: &Document) -> String {
    let list = |path| {
        pod.value
            .pointer(path)
            .and_then(|list| list.as_array())
            .into_iter()
            .flatten()
    };
    let waiting = list("/status/initContainerStatuses")
        .chain(list("/status/containerStatuses"))
        .find_map(|status| status.pointer("/state/waiting/reason")?.as_str());
    let probed = list("/spec/containers").find_map(|container| {
        let probe = ["httpGet", "tcpSocket", "grpc"]
            .into_iter()
            .find_map(|kind| container["readinessProbe"].get(kind))?;
        let path = probe["path"]
            .as_str()
            .map(|path| format!(" and path {path}"));
        Some(format!(
            "its readinessProbe on port {}{} does not pass",
            probe["port"],
            path.unwrap_or_default()
        ))
    });

    match (waiting, pod.text("/status/phase")) {
        _ if !pod.text("/metadata/deletionTimestamp").is_empty() => "it is terminating".to_owned(),
        (Some(reason), _) => format!("a container is in {reason}"),
        (None, "Running") => {
            probed.unwrap_or_else(|| "a probe or a readiness gate does not pass".to_owned())
        }
        (None, phase) => format!("it is {phase}"),
    }
}

/// Without a waypoint, no proxy knows the protocol of a Service's port. Says so if it is not that of the call.
pub(super) fn other_protocol(call: &Call<'_>, spec: &Service) -> Option<String> {
    if call.is_routed_by_waypoint()
        || call.touched.has_ingress
        || call.payload.protocol == Some(Protocol::Udp)
    {
        return None;
    }
    let number = call.destination.rsplit(':').next()?.parse::<u16>().ok()?;
    let is_udp = |port: &&Port| ["UDP", "SCTP"].contains(&&*port.protocol);
    let port = spec
        .ports
        .iter()
        .filter(|port| port.number == number)
        .min_by_key(is_udp)?;
    match (call.payload.protocol, port.name.split('-').next()?) {
        _ if is_udp(&port) => Some(format!(
            "its port {number} has the protocol {}, and the call is TCP",
            port.protocol
        )),
        (Some(Protocol::Https), "http") => Some(format!(
            "its port {number} is named {}, and the call is HTTPS",
            port.name
        )),
        (Some(Protocol::Http), "https" | "tls") => Some(format!(
            "its port {number} is named {}, and the call is plain HTTP",
            port.name
        )),
        _ => None,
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

    let age = |rule: &Document| {
        (
            rule.text("/metadata/creationTimestamp").to_owned(),
            rule.name().to_owned(),
        )
    };
    let host = |rule: &Document| rule.text("/spec/host").split('.').next().map(str::to_owned);
    for older in call.objects_of("DestinationRule").filter(|other| {
        other.namespace() == object.namespace()
            && host(other) == host(object)
            && age(other) < age(object)
    }) {
        let has_subset = |spec: &DestinationRule| {
            spec.subsets
                .iter()
                .any(|subset| decision.subset.as_ref() == Some(&subset.name))
        };
        let has_policy = |rule: &Document| rule.value["spec"]["trafficPolicy"].is_object();
        let part = match (
            has_subset(spec) && has_subset(&super::spec(older)),
            has_policy(object) && has_policy(older),
        ) {
            (true, _) => "subset of this name",
            (false, true) => "trafficPolicy",
            (false, false) => continue,
        };
        return vec![format!(
            "its {part} is ignored, because the older DestinationRule {} has one for the same host",
            older.name()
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
