// SPDX-License-Identifier: Apache-2.0
//! Finds the objects that work under Istio but fail or behave differently under Culvert. No I/O.

use std::collections::BTreeSet;

use cluster::{Document, Documents, Kind};
use kinds::ProblemKind;
use model::analysis::Analysis;
use model::finding::Code;
use model::input::lints;
use model::installation::Installation;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::swap::{Proxy, after_swap};
use super::{envoy_filters, ingress, plugins, policies, settings};
use crate::client::ztunnels::SIDE_BY_SIDE_REVISION as REVISION;
use crate::commands::finding::object_name;
use crate::json::parse_leniently;
use crate::kubernetes::{Object, Pod};

pub(super) const REMOTE_CLUSTER_LABEL: &str = "istio/multiCluster";
const REVISION_LABEL: &str = "istio.io/rev";
const AMBIENT: &str = "move it to ambient mode under Istio first: Culvert has no sidecars";
const ENVOY_GATEWAY: &str = "runs Istio's gateway proxy, which needs istiod; replace it with Culvert's, \
    with the same labels (docs/reference/istio-gateway.md)";

/// The order is that of the report. The names are those of the JSON output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    NotChecked,
    StopsWorking,
    BecomesPublic,
    DecidesDifferently,
    Unsupported,
}

pub(super) type Finding = crate::commands::finding::Finding<Effect>;

/// The fields of several kinds' specs that need istiod.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    lua: Option<Map<String, Value>>,
    gateway_class_name: String,
}

/// All findings, sorted by effect and object.
pub(super) fn collect(documents: &Documents, system_namespace: &str) -> Vec<Finding> {
    let parse_errors = documents.problems.iter();
    let mut findings: BTreeSet<_> = parse_errors
        .map(|problem| Finding::from_problem(Effect::NotChecked, problem))
        .collect();
    for document in &documents.objects {
        findings.extend(stops_working(document, system_namespace));
        findings.extend(workload_proxy(document));
        if document.kind() == "DestinationRule" {
            let rule: Object<Value> = parse_leniently(&document.value);
            add_tls_settings(document, "spec", &rule.spec, &mut findings);
        }
    }
    findings.extend(settings::differences(&documents.objects, system_namespace));
    findings.extend(plugins::differences(&documents.objects, system_namespace));

    // The control plane's own model judges the mesh that will exist.
    let swapped = after_swap(&documents.objects);
    let installation = Installation::new(system_namespace.to_owned(), &[REVISION.to_owned()]);
    let analysis = Analysis::new(&swapped, installation.clone());
    for guard in analysis
        .guards()
        .into_iter()
        .chain(model::analysis::security_policies(&documents.objects))
    {
        // It says more than the finding of the kind.
        if let Some(message) = lints::unsupported_kind(Kind::EnvoyFilter) {
            findings.remove(&Finding::new(
                Effect::StopsWorking,
                guard.manifest,
                "",
                message,
            ));
        }
        let effect = match guard.code {
            Code::AccessMayOpen => Effect::BecomesPublic,
            _ => Effect::StopsWorking,
        };
        findings.insert(Finding::new(
            effect,
            guard.manifest,
            &guard.field,
            &guard.reason,
        ));
    }
    findings.extend(ingress::findings(
        &swapped,
        &installation,
        analysis.ingress_selector(),
    ));
    let mut differences = policies::differences(&documents.objects);
    if analysis.ignores_http_only_deny() {
        differences.retain(|finding| finding.message != policies::HTTP_ONLY_DENY);
    }
    findings.extend(differences);
    for problem in analysis.caller_dependent_policies() {
        findings.insert(Finding::from_problem(Effect::DecidesDifferently, &problem));
    }
    for problem in analysis.policies_without_authorizer() {
        findings.insert(Finding::from_problem(Effect::StopsWorking, &problem));
    }

    let location = |finding: &Finding| {
        (
            finding.file.clone(),
            finding.line,
            finding.object.clone(),
            finding.field.clone(),
        )
    };
    let explained: BTreeSet<_> = findings.iter().map(location).collect();
    let others = field_problems(&analysis).into_iter();
    findings.extend(others.filter(|finding| !explained.contains(&location(finding))));
    findings.into_iter().collect()
}

/// What the control plane would report about fields.
fn field_problems(analysis: &Analysis<'_>) -> Vec<Finding> {
    let refused_servers = analysis.refused_servers();
    let mut findings = Vec::new();
    for (problem, kind) in analysis.problems() {
        // The inventory has no Secrets, so it cannot tell whether one exists. Ingresses have their own check.
        let object = problem.object.as_ref();
        if kind == ProblemKind::MissingSecret
            || object.is_some_and(|object| object.kind == Kind::Ingress)
        {
            continue;
        }

        let field = problem.field.as_deref().unwrap_or_default();
        let mut servers = refused_servers.iter();
        let is_refused =
            servers.any(|(refused, server)| object == Some(refused) && field.starts_with(server));
        let effect = if is_refused {
            Effect::StopsWorking
        } else {
            Effect::Unsupported
        };
        findings.push(Finding::from_problem(effect, &problem));
    }
    findings
}

fn stops_working(document: &Document, system_namespace: &str) -> Option<Finding> {
    let finding = |field: &str, message: &str| {
        Some(Finding::new(Effect::StopsWorking, document, field, message))
    };
    let object: Object<Spec> = parse_leniently(&document.value);
    let label = |name: &str| object.metadata.label(name);
    let label_field = |name: &str| match name.contains('.') {
        true => format!("metadata.labels[{name:?}]"),
        false => format!("metadata.labels.{name}"),
    };
    let (group, kind) = (document.group(), document.kind());
    if let Some(message) = Kind::find(group, kind).and_then(lints::unsupported_kind) {
        return finding(
            "",
            &format!("{message}{}", envoy_filters::replacement(&document.value)),
        );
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
            finding(
                &label_field(name),
                &format!("enables sidecar injection; {AMBIENT}"),
            )
        }
        ("", "Secret") if label(REMOTE_CLUSTER_LABEL) == Some("true") => finding(
            "",
            "names a remote cluster, which Culvert reads only with the chart value multiCluster.enabled=true",
        ),
        ("", "ConfigMap") if document.namespace() == system_namespace => {
            let revision = document.name().strip_prefix("istio-")?;
            object.data.get("mesh").filter(|_| revision != REVISION)?;
            let message = format!(
                "is the MeshConfig of revision {revision}, which Culvert does not read; copy it to istio-{REVISION}"
            );
            finding("data.mesh", &message)
        }
        ("extensions.istio.io", "TrafficExtension") if object.spec.lua.is_some() => finding(
            "spec.lua",
            "Culvert does not run Lua: the requests that it covers fail",
        ),
        ("gateway.networking.k8s.io", "Gateway") => match &*object.spec.gateway_class_name {
            "istio" | "istio-waypoint" | "istio-remote" => None,
            "istio-east-west" => finding(
                "spec.gatewayClassName",
                "Culvert serves this class only with the chart value multiCluster.enabled=true",
            ),
            class if class.starts_with("istio") => finding(
                "spec.gatewayClassName",
                "Culvert does not serve this class; it needs istiod",
            ),
            _ => None,
        },
        _ if group.ends_with(".istio.io") => {
            let revision = label(REVISION_LABEL)
                .filter(|revision| ![REVISION, "default"].contains(revision))?;
            let message = format!(
                "limits it to revision {revision}, so Culvert ignores it; remove the label"
            );
            finding(&label_field(REVISION_LABEL), &message)
        }
        _ => None,
    }
}

/// Reports the TLS settings, at any depth of a DestinationRule, that make a waypoint reject the host.
fn add_tls_settings(rule: &Document, field: &str, value: &Value, findings: &mut BTreeSet<Finding>) {
    let message = match (field.rsplit_once(".tls."), value) {
        (Some((_, "credentialName")), Value::String(_)) => {
            "Culvert does not send this Secret to proxies; first mount it in the waypoints and gateways that use the rule (docs/guides/egress-and-dns.md)"
        }
        (_, Value::Object(fields)) => {
            if field.ends_with(".tls") && may_have_unchecked_name(&parse_leniently(value)) {
                findings.insert(Finding::new(
                    Effect::DecidesDifferently,
                    rule,
                    field,
                    UNCHECKED_NAME,
                ));
            }
            return fields.iter().for_each(|(key, value)| {
                add_tls_settings(rule, &format!("{field}.{key}"), value, findings)
            });
        }
        (_, Value::Array(list)) => {
            return (0..).zip(list).for_each(|(index, value)| {
                add_tls_settings(rule, &format!("{field}[{index}]"), value, findings)
            });
        }
        _ => return,
    };
    findings.insert(Finding::new(Effect::StopsWorking, rule, field, message));
}

const UNCHECKED_NAME: &str = "with sni, or on a TCP port, Istio checks only the server's CA. Culvert also requires the SNI or \
    the host in its certificate; if that has another name, set subjectAltNames";

/// A certificate of a private CA often lacks the name under which its server is reached.
fn may_have_unchecked_name(tls: &kinds::destination_rule::ClientTls) -> bool {
    let has_private_ca =
        !matches!(&*tls.ca_certificates, "" | "system") || !tls.credential_name.is_empty();
    has_private_ca && tls.subject_alt_names.is_empty() && tls.insecure_skip_verify != Some(true)
}

/// A pod or pod template with a sidecar, or that runs Istio's gateway proxy. The pods of one owner give the same finding.
fn workload_proxy(document: &Document) -> Option<Finding> {
    let pod = match document.kind() {
        "Pod" => &document.value,
        "CronJob" => document.value.pointer("/spec/jobTemplate/spec/template")?,
        _ => document.value.pointer("/spec/template")?,
    };
    let pod: Pod = parse_leniently(pod);
    let setting = |name: &str| pod.metadata.label(name).or(pod.metadata.annotation(name));
    let message = match Proxy::of(&pod)? {
        // The control plane replaces the pods that it deploys for a Gateway API Gateway.
        Proxy::IstioGateway if setting("gateway.istio.io/managed").is_some() => return None,
        Proxy::CulvertGateway => return None,
        Proxy::IstioGateway => ENVOY_GATEWAY.to_owned(),
        Proxy::Sidecar => format!("has a sidecar; {AMBIENT}"),
    };

    let mut finding = Finding::new(Effect::StopsWorking, document, "", &message);
    let object: Object = parse_leniently(&document.value);
    if let Some(owner) = object.metadata.owner_references.first() {
        let hash = format!("-{}", setting("pod-template-hash").unwrap_or_default());
        let (kind, name) = owner
            .name
            .strip_suffix(&hash)
            .map_or((&*owner.kind, &*owner.name), |name| ("Deployment", name));
        finding.object = Some(object_name(kind, document.namespace(), name));
    }
    Some(finding)
}
