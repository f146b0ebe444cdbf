// SPDX-License-Identifier: Apache-2.0
//! Finds what in a set of objects works under Istio and not, or differently, under Culvert. Pure.

use std::collections::BTreeSet;
use std::fmt;

use cluster::{Document, Documents, Problem};
use istiod_lite::{analysis::Analysis, installation::Installation};
use serde_json::Value;

use super::policies;
use super::{items, text};
use crate::ztunnels::SIDE_BY_SIDE_REVISION as REVISION;

pub(super) const REMOTE_CLUSTER_LABEL: &str = "istio/multiCluster";
const REVISION_LABEL: &str = "istio.io/rev";
const AMBIENT: &str = "move it to ambient mode under Istio first: Culvert has no sidecars";
const INGRESS: &str = "Culvert has no ingress or egress gateway; this one needs istiod";

pub(super) struct UnsupportedKind {
    /// As kubectl names it.
    pub(super) resource: &'static str,
    kind: &'static str,
    message: &'static str,
}

pub(super) const UNSUPPORTED_KINDS: [UnsupportedKind; 6] = [
    UnsupportedKind {
        resource: "envoyfilters.networking.istio.io",
        kind: "EnvoyFilter",
        message: "has no effect: Culvert's proxies are not Envoy",
    },
    UnsupportedKind {
        resource: "gateways.networking.istio.io",
        kind: "Gateway",
        message: INGRESS,
    },
    UnsupportedKind {
        resource: "sidecars.networking.istio.io",
        kind: "Sidecar",
        message: "has no effect: Culvert has no sidecars",
    },
    UnsupportedKind {
        resource: "proxyconfigs.networking.istio.io",
        kind: "ProxyConfig",
        message: "has no effect; configure a waypoint with its Gateway's infrastructure.parametersRef",
    },
    UnsupportedKind {
        resource: "workloadgroups.networking.istio.io",
        kind: "WorkloadGroup",
        message: "has no effect: Culvert does not register virtual machines",
    },
    UnsupportedKind {
        resource: "trafficextensions.extensions.istio.io",
        kind: "TrafficExtension",
        message: "has no effect: Culvert's waypoint runs no extensions",
    },
];

/// The order is that of the report. The names are those of the JSON output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    NotChecked,
    StopsWorking,
    DecidesDifferently,
    Unsupported,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Finding {
    pub(super) effect: Effect,
    /// As in `Pod shop/web`.
    pub(super) object: Option<String>,
    pub(super) field: Option<String>,
    pub(super) file: Option<String>,
    pub(super) line: Option<u32>,
    pub(super) message: String,
}

impl Finding {
    /// An empty `field` means the whole object.
    pub(super) fn new(effect: Effect, document: &Document, field: &str, message: &str) -> Self {
        Self {
            effect,
            object: Some(object_name(
                document.kind(),
                document.namespace(),
                document.name(),
            )),
            field: non_empty(field),
            file: non_empty(&document.file.to_string_lossy()),
            line: document.line(field),
            message: message.to_owned(),
        }
    }

    fn of_problem(effect: Effect, problem: &Problem) -> Self {
        Self {
            effect,
            object: problem.object.as_ref().map(ToString::to_string),
            field: problem.field.clone(),
            file: non_empty(&problem.file.to_string_lossy()),
            line: problem.line,
            message: problem.reason.clone(),
        }
    }
}

/// Prints `web.yaml:12: Service shop/web: spec.ports: MESSAGE`, with control characters escaped.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let location = self.file.as_ref().map(|file| match self.line {
            Some(line) => format!("{file}:{line}"),
            None => file.clone(),
        });
        let parts = [&location, &self.object, &self.field].into_iter().flatten();
        let parts: Vec<&str> = parts.chain([&self.message]).map(String::as_str).collect();
        parts
            .join(": ")
            .chars()
            .try_for_each(|c| match c.is_control() {
                true => write!(f, "{}", c.escape_default()),
                false => write!(f, "{c}"),
            })
    }
}

fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

fn object_name(kind: &str, namespace: &str, name: &str) -> String {
    match namespace {
        "" => format!("{kind} {name}"),
        _ => format!("{kind} {namespace}/{name}"),
    }
}

/// All findings, sorted by effect and object.
pub(super) fn of(documents: &Documents, system_namespace: &str) -> Vec<Finding> {
    let unread = documents.problems.iter();
    let mut findings: BTreeSet<_> = unread
        .map(|problem| Finding::of_problem(Effect::NotChecked, problem))
        .collect();
    for document in &documents.objects {
        findings.extend(stops_working(document, system_namespace));
        findings.extend(workload_proxy(document));
    }
    findings.extend(policies::differences(&documents.objects));
    let installation = Installation::new(system_namespace.to_owned(), &[REVISION.to_owned()]);
    let analysis = Analysis::new(&documents.objects, installation);
    for problem in analysis.caller_dependent_policies() {
        findings.insert(Finding::of_problem(Effect::DecidesDifferently, &problem));
    }
    let location = |one: &Finding| {
        (
            one.file.clone(),
            one.line,
            one.object.clone(),
            one.field.clone(),
        )
    };
    let explained: BTreeSet<_> = findings.iter().map(location).collect();
    let unsupported = analysis.problems().into_iter();
    let unsupported = unsupported.map(|problem| Finding::of_problem(Effect::Unsupported, &problem));
    findings.extend(unsupported.filter(|finding| !explained.contains(&location(finding))));
    findings.into_iter().collect()
}

fn stops_working(document: &Document, system_namespace: &str) -> Option<Finding> {
    let found = |field: &str, message: &str| {
        Some(Finding::new(Effect::StopsWorking, document, field, message))
    };
    let metadata = &document.value["metadata"];
    let label = |name: &str| metadata["labels"][name].as_str();
    let label_field = |name: &str| match name.contains('.') {
        true => format!("metadata.labels[{name:?}]"),
        false => format!("metadata.labels.{name}"),
    };
    let (group, kind) = (document.group(), document.kind());
    let is_this = |one: &&UnsupportedKind| {
        one.kind == kind
            && one
                .resource
                .split_once('.')
                .is_some_and(|(_, its)| its == group)
    };
    if let Some(unsupported) = UNSUPPORTED_KINDS.iter().find(is_this) {
        return found("", unsupported.message);
    }
    match (group, kind) {
        ("", "Namespace") => {
            let name = match (label("istio-injection"), label(REVISION_LABEL)) {
                (Some("enabled"), _) => "istio-injection",
                (None, Some(_)) if label("istio.io/dataplane-mode") != Some("ambient") => {
                    REVISION_LABEL
                }
                _ => return None,
            };
            found(
                &label_field(name),
                &format!("asks for sidecar injection; {AMBIENT}"),
            )
        }
        ("", "Secret") if label(REMOTE_CLUSTER_LABEL) == Some("true") => found(
            "",
            "names a remote cluster; Culvert's control plane reads one cluster",
        ),
        ("", "ConfigMap") if document.namespace() == system_namespace => {
            let revision = document.name().strip_prefix("istio-")?;
            document.value["data"]
                .get("mesh")
                .filter(|_| revision != REVISION)?;
            let message = format!(
                "is the MeshConfig of revision {revision}, which Culvert does not read; copy it to istio-{REVISION}"
            );
            found("data.mesh", &message)
        }
        ("networking.k8s.io", "Ingress") => {
            let annotated = text(&metadata["annotations"]["kubernetes.io/ingress.class"]);
            let classes = [annotated, document.text("/spec/ingressClassName")];
            classes.contains(&"istio").then(|| found("", INGRESS))?
        }
        ("gateway.networking.k8s.io", "Gateway") => match document.text("/spec/gatewayClassName") {
            "istio-waypoint" | "istio-remote" => None,
            class if class.starts_with("istio") => found("spec.gatewayClassName", INGRESS),
            _ => None,
        },
        _ if group.ends_with(".istio.io") => {
            let revision =
                label(REVISION_LABEL).filter(|one| ![REVISION, "default"].contains(one))?;
            let message = format!(
                "limits it to revision {revision}, so Culvert ignores it; remove the label"
            );
            found(&label_field(REVISION_LABEL), &message)
        }
        _ => None,
    }
}

/// A pod or pod template with a sidecar, or that is a gateway. The pods of one owner give the same finding.
fn workload_proxy(document: &Document) -> Option<Finding> {
    let pod = match document.kind() {
        "Pod" => &document.value,
        "CronJob" => document.value.pointer("/spec/jobTemplate/spec/template")?,
        _ => document.value.pointer("/spec/template")?,
    };
    let setting = |name: &str| {
        let places = ["labels", "annotations"].map(|place| &pod["metadata"][place][name]);
        places.into_iter().find_map(Value::as_str)
    };
    let containers = ["containers", "initContainers"].into_iter();
    let mut containers = containers.flat_map(|list| items(&pod["spec"][list]));
    let proxy = containers.find(|container| container["name"] == "istio-proxy");
    let role = proxy.map_or("", |proxy| text(&proxy["args"][1]));
    let message = if role == "router" || setting("inject.istio.io/templates") == Some("gateway") {
        INGRESS.to_owned()
    } else if role == "sidecar"
        || setting("sidecar.istio.io/status").is_some()
        || setting("sidecar.istio.io/inject") == Some("true")
    {
        format!("has a sidecar; {AMBIENT}")
    } else {
        return None;
    };
    let mut finding = Finding::new(Effect::StopsWorking, document, "", &message);
    if let Some(owner) = document.value.pointer("/metadata/ownerReferences/0") {
        let (kind, name) = (text(&owner["kind"]), text(&owner["name"]));
        finding.object = Some(object_name(kind, document.namespace(), name));
    }
    Some(finding)
}
