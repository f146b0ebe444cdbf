// SPDX-License-Identifier: Apache-2.0
//! Finds the Ingresses and the cert-manager certificates that would not be served once Culvert's gateway replaces Istio's.
//!
//! The control plane's own translation decides. It is given the Ingress that cert-manager would create for each HTTP-01
//! challenge.

use std::collections::BTreeMap;

use cluster::{Document, Kind};
use kinds::ProblemKind;
use model::analysis::Analysis;
use model::installation::Installation;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::findings::{Effect, Finding};
use super::swap::Proxy;
use crate::json::parse_leniently;
use crate::kubernetes::{Metadata, Object, Pod};

const CERT_MANAGER: &str = "cert-manager.io";
const CLASS: &str = "kubernetes.io/ingress.class";
const SETTING: &str = "ENABLE_KUBERNETES_INGRESS";
const ENABLE: &str = "while istiod is live, Culvert's gateways serve Ingresses only with ENABLE_KUBERNETES_INGRESS=true on its \
    control plane; set that before you move the gateway";

#[derive(Default, Deserialize)]
#[serde(default)]
struct IssuerSpec {
    acme: Acme,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Acme {
    solvers: Vec<Solver>,
}

impl Acme {
    /// The position of the solver that cert-manager chooses: the first of those that fit best.
    fn solver_of(&self, host: &str, certificate: &Metadata) -> Option<usize> {
        let solvers = self.solvers.iter().enumerate().rev();
        let ranked = solvers.filter_map(|(position, solver)| {
            Some((position, solver.selector.rank(host, certificate)?))
        });
        ranked
            .max_by_key(|(_, rank)| *rank)
            .map(|(position, _)| position)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Solver {
    selector: SolverSelector,
    http01: Http01,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct SolverSelector {
    dns_names: Vec<String>,
    dns_zones: Vec<String>,
    match_labels: BTreeMap<String, String>,
}

impl SolverSelector {
    /// How well it fits a name of a certificate, in cert-manager's order. `None` if it does not.
    fn rank(&self, host: &str, certificate: &Metadata) -> Option<(bool, usize, usize)> {
        let is_named = self.dns_names.iter().any(|name| name == host);
        let zones = self
            .dns_zones
            .iter()
            .filter(|zone| host == *zone || host.ends_with(&format!(".{zone}")));
        let zone = zones.map(String::len).max();
        let matches = (is_named || self.dns_names.is_empty())
            && (zone.is_some() || self.dns_zones.is_empty())
            && self
                .match_labels
                .iter()
                .all(|(key, value)| certificate.label(key) == Some(value));
        matches.then(|| (is_named, zone.unwrap_or_default(), self.match_labels.len()))
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Http01 {
    ingress: Option<IngressSolver>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct IngressSolver {
    class: Option<String>,
    ingress_class_name: Option<String>,
    ingress_template: IngressTemplate,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct IngressTemplate {
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CertificateSpec {
    common_name: Option<String>,
    dns_names: Vec<String>,
    issuer_ref: IssuerReference,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct IssuerReference {
    kind: Option<String>,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct IngressSpec {
    default_backend: Option<IgnoredAny>,
    rules: Vec<IngressRule>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct IngressRule {
    host: String,
}

/// The Ingress that cert-manager would create for an issuer's solver, or for one certificate of it.
struct Challenge<'d> {
    origin: &'d Document,
    field: String,
    ingress: Document,
}

pub(super) fn findings(
    documents: &[Document],
    installation: &Installation,
    selector: &str,
) -> Vec<Finding> {
    let challenges = challenges(documents);
    let is_ingress =
        |document: &&Document| Kind::find(document.group(), document.kind()) == Some(Kind::Ingress);
    let ingresses: Vec<_> = documents.iter().filter(is_ingress).collect();
    if ingresses.is_empty() && challenges.is_empty() {
        return Vec::new();
    }

    let mut simulated = documents.to_vec();
    simulated.extend(missing_gateway(
        documents,
        &installation.namespace,
        selector,
    ));
    simulated.extend(challenges.iter().map(|challenge| challenge.ingress.clone()));
    let analysis = Analysis::new(&simulated, installation.clone());
    let is_served =
        |ingress: &Document| analysis.serves_ingress(ingress.namespace(), ingress.name());

    let served = ingresses.iter().filter(|ingress| is_served(ingress));
    let mut findings: Vec<_> = served
        .clone()
        .flat_map(|ingress| differences(ingress))
        .collect();
    if !documents.iter().any(enables_ingresses) {
        findings
            .extend(served.map(|ingress| Finding::new(Effect::StopsWorking, ingress, "", ENABLE)));
        for challenge in challenges.iter().filter(|challenge| {
            challenge.origin.kind() != "Certificate" && is_served(&challenge.ingress)
        }) {
            let message = format!("renews certificates through an Ingress; {ENABLE}");
            findings.push(Finding::new(
                Effect::StopsWorking,
                challenge.origin,
                &challenge.field,
                &message,
            ));
        }
    }

    let by_name: BTreeMap<_, _> = challenges
        .iter()
        .map(|challenge| (challenge.ingress.name(), challenge))
        .collect();
    for (problem, kind) in analysis.problems() {
        let Some(object) = problem
            .object
            .as_ref()
            .filter(|object| object.kind == Kind::Ingress)
        else {
            continue;
        };
        let field = problem.field.as_deref().unwrap_or_default();
        // The stand-in has a name that the user does not know.
        let reason = problem
            .reason
            .strip_prefix("at ")
            .and_then(|rest| rest.split_once(": "))
            .map_or(&*problem.reason, |(_, rest)| rest);
        let is_refused_host = field.ends_with(".host") || kind == ProblemKind::Taken;

        if let Some(challenge) = by_name.get(object.name.as_str()) {
            if is_refused_host {
                let message = format!("its HTTP-01 challenges would fail: {reason}");
                findings.push(Finding::new(
                    Effect::StopsWorking,
                    challenge.origin,
                    &challenge.field,
                    &message,
                ));
            }
        } else if !(field.starts_with("status") || kind == ProblemKind::MissingSecret) {
            // The inventory has no Secrets, and the settings are compared elsewhere.
            let effect = if is_refused_host {
                Effect::StopsWorking
            } else {
                Effect::Unsupported
            };
            let mut finding = Finding::from_problem(effect, &problem);
            reason.clone_into(&mut finding.message);
            findings.push(finding);
        }
    }
    findings
}

/// Where Culvert follows Kubernetes' specification, and Istio does not.
fn differences(ingress: &Document) -> Vec<Finding> {
    let spec = parse_leniently::<Object<IngressSpec>>(&ingress.value).spec;
    let finding =
        |field: &str, message| Finding::new(Effect::DecidesDifferently, ingress, field, message);

    let mut findings = Vec::new();
    if spec.default_backend.is_some() {
        findings.push(finding(
            "spec.defaultBackend",
            "Istio ignores it; with Culvert, outside clients reach it",
        ));
    }
    for (position, rule) in spec.rules.iter().enumerate() {
        if rule.host.starts_with("*.") {
            findings.push(finding(
                &format!("spec.rules[{position}].host"),
                "matches one label, where Istio matches any number",
            ));
        }
    }
    findings
}

fn pod_of(document: &Document) -> Option<Pod> {
    let pod = match document.kind() {
        "Pod" => &document.value,
        _ => document.value.pointer("/spec/template")?,
    };
    Some(parse_leniently(pod))
}

fn enables_ingresses(document: &Document) -> bool {
    pod_of(document).is_some_and(|pod| {
        let mut variables = pod.all_containers().flat_map(|container| &container.env);
        variables
            .any(|variable| variable.name == SETTING && variable.value.as_deref() == Some("true"))
    })
}

/// A stand-in for the gateway that serves Ingresses, unless the input has it.
fn missing_gateway(documents: &[Document], namespace: &str, selector: &str) -> Option<Document> {
    let mut pods = documents
        .iter()
        .filter(|document| document.kind() == "Pod")
        .filter_map(pod_of);
    if pods.any(|pod| {
        pod.metadata.label("istio") == Some(selector)
            && Proxy::of(&pod) == Some(Proxy::CulvertGateway)
    }) {
        return None;
    }

    let labels = json!({ "istio": selector });
    let container =
        json!({"name": "istio-proxy", "env": [{"name": "PROXY_MODE", "value": "gateway"}]});
    Some(Document::from(json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "culvert-migration-gateway", "namespace": namespace, "labels": labels},
        "spec": {"containers": [container]},
    })))
}

fn challenges(documents: &[Document]) -> Vec<Challenge<'_>> {
    let of_kind = |kinds: &'static [&str]| {
        documents.iter().filter(move |document| {
            document.group() == CERT_MANAGER && kinds.contains(&document.kind())
        })
    };
    let mut challenges = Vec::new();

    for issuer in of_kind(&["Issuer", "ClusterIssuer"]) {
        let spec = parse_leniently::<Object<IssuerSpec>>(&issuer.value).spec;
        for (position, solver) in spec.acme.solvers.iter().enumerate() {
            let Some(solver) = &solver.http01.ingress else {
                continue;
            };
            let mut add = |origin, field: String, hosts: &[String]| {
                let ingress = solver_ingress(solver, origin, challenges.len(), hosts);
                challenges.push(Challenge {
                    origin,
                    field,
                    ingress,
                });
            };
            add(
                issuer,
                format!("spec.acme.solvers[{position}].http01.ingress"),
                &[],
            );

            for certificate in of_kind(&["Certificate"]) {
                let Object {
                    metadata,
                    spec: wanted,
                    ..
                } = parse_leniently::<Object<CertificateSpec>>(&certificate.value);
                let is_in_scope = issuer.kind() == "ClusterIssuer"
                    || issuer.namespace() == certificate.namespace();
                if is_in_scope
                    && wanted.issuer_ref.name == issuer.name()
                    && wanted.issuer_ref.kind.as_deref().unwrap_or("Issuer") == issuer.kind()
                {
                    let names = wanted.dns_names.into_iter().chain(wanted.common_name);
                    let hosts =
                        names.filter(|host| spec.acme.solver_of(host, &metadata) == Some(position));
                    add(
                        certificate,
                        "spec.dnsNames".to_owned(),
                        &Vec::from_iter(hosts),
                    );
                }
            }
        }
    }
    challenges
}

/// cert-manager creates it in the certificate's namespace. HTTP-01 cannot prove a wildcard.
fn solver_ingress(
    solver: &IngressSolver,
    origin: &Document,
    number: usize,
    hosts: &[String],
) -> Document {
    let backend = json!({"service": {"name": "solver", "port": {"number": 8089}}});
    let path = json!({"path": "/.well-known/acme-challenge/token", "pathType": "Exact", "backend": backend});
    let exact = hosts.iter().filter(|host| !host.starts_with('*'));
    let rules: Vec<_> = exact
        .map(|host| json!({"host": host, "http": {"paths": [path]}}))
        .collect();

    let class = solver
        .class
        .as_deref()
        .or(solver.ingress_template.metadata.annotation(CLASS));
    let annotations = BTreeMap::from_iter(class.map(|class| (CLASS, class)));
    let namespace = Some(origin.namespace())
        .filter(|name| !name.is_empty())
        .unwrap_or("default");
    Document::from(json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": format!("culvert-migration-challenge-{number}"), "namespace": namespace, "annotations": annotations},
        "spec": {"ingressClassName": solver.ingress_class_name, "rules": rules},
    }))
}
