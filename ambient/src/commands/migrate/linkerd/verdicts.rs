// SPDX-License-Identifier: Apache-2.0
//! The verdict on each object. No I/O.
//!
//! The control plane's model analyzes the objects as they will be after the move, once without waypoints and once with
//! one in every namespace. A finding that the waypoints resolve needs one, and any other is unsupported or invalid.
//! Only the features that the model does not read at all are listed here.

use std::collections::BTreeSet;

use cluster::{Document, Documents, Kind};
use kinds::linkerd::annotations::INJECT;
use linkerd_inject::InjectedLabel;
use model::analysis;
use model::installation::Installation;
use serde::Deserialize;

use super::callers::Caller;
use super::matrix::{self, Difference};
use super::selectors::{self, SelectedLabel};
use super::waypoints::{self, Traffic, Waypoints};
use super::workloads::{Namespaces, Workload};
use crate::json::parse_leniently;
use crate::kubernetes::{Metadata, Object, Reference};

const NO_CHANGE: &str = "no change is needed";
const EXTENSION_LABEL: &str = "linkerd.io/extension";
const MULTICLUSTER: &str =
    "Culvert does not mirror services or read Links; link the clusters with `ambient cluster link`";

/// The order is that of the report. The names are those of the JSON output.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    NotChecked,
    Unsupported,
    NeedsWaypoint,
    Works,
}

pub(super) type Finding = crate::commands::finding::Finding<Verdict>;

pub(super) struct Report<'d> {
    /// At least one for each object that Linkerd reads.
    pub(super) findings: Vec<Finding>,
    pub(super) workloads: Vec<Workload<'d>>,
    /// The namespaces that need a waypoint.
    pub(super) waypoints: Waypoints,
    /// The calls whose result a step changes.
    pub(super) differences: Vec<Difference>,
}

pub(super) fn collect<'d>(
    documents: &'d Documents,
    installation: &Installation,
    linkerd_namespace: &str,
) -> Report<'d> {
    let namespaces = documents
        .objects
        .iter()
        .filter(|object| object.kind() == "Namespace");
    let namespaces: Namespaces<'_> = namespaces
        .map(|object| (object.name(), metadata(object)))
        .collect();
    let mut findings: BTreeSet<_> = (documents.problems.iter())
        .map(|problem| Finding::from_problem(Verdict::NotChecked, problem))
        .collect();
    let (mut others, mut subjects, mut workloads) = (Vec::new(), Vec::new(), Vec::new());
    let names: BTreeSet<_> = (documents.objects.iter())
        .map(|object| (object.namespace(), object.kind(), object.name()))
        .collect();
    for document in &documents.objects {
        let owner = linkerd_inject::owner(&document.value);
        if owner.is_some_and(|(kind, name)| names.contains(&(document.namespace(), kind, name))) {
            continue;
        }
        if let Some(message) = not_read(document) {
            findings.insert(Finding::new(Verdict::Unsupported, document, "", message));
        } else if is_part_of_linkerd(document, linkerd_namespace) {
            continue;
        } else if let Some(workload) = Workload::of(document, &namespaces) {
            findings.extend(check_workload(&workload));
            subjects.push(document);
            workloads.push(workload);
        } else {
            findings.extend(check_external_workload(document, installation));
            findings.extend(check_admin_server(document));
            others.push(document.clone());
            subjects.extend(is_read_by_linkerd(document).then_some(document));
        }
    }
    let moved = workloads
        .iter()
        .map(|workload| workload.moved(linkerd_namespace));
    let moved = Vec::from_iter(others.iter().cloned().chain(moved));
    let (analyzed, waypoints) = analyze(&moved, installation);
    let works: Vec<_> = (subjects.iter())
        .map(|document| Finding::new(Verdict::Works, document, "", NO_CHANGE))
        .collect();
    let listed: BTreeSet<_> = works.iter().map(|finding| &finding.object).collect();
    let location = |finding: &Finding| (finding.object.clone(), finding.field.clone());
    // The injector and the model both check some annotations.
    let by_model: BTreeSet<_> = analyzed.iter().map(location).collect();
    findings.retain(|finding| finding.field.is_none() || !by_model.contains(&location(finding)));
    findings.extend(
        analyzed
            .into_iter()
            .filter(|finding| listed.contains(&finding.object)),
    );
    findings.extend(moved.iter().flat_map(check_selectors));
    let reported: BTreeSet<_> = findings
        .iter()
        .map(|finding| finding.object.clone())
        .collect();
    findings.extend(
        works
            .into_iter()
            .filter(|finding| !reported.contains(&finding.object)),
    );

    let message = "without a waypoint, nothing sets or removes the header l5d-client-id; if the application trusts it, add a waypoint and require it before the move";
    let exposed = workloads.iter().filter(|workload| {
        !workload.keeps_sidecar()
            && !workload.uses_waypoint()
            && !waypoints.contains(workload.document.namespace())
    });
    for workload in exposed {
        findings.remove(&Finding::new(
            Verdict::Works,
            workload.document,
            "",
            NO_CHANGE,
        ));
        findings.insert(Finding::new(Verdict::Works, workload.document, "", message));
    }

    let server_routes = subjects.iter().filter(|document| {
        parents(document)
            .iter()
            .any(|parent| parent.kind == "Server")
    });
    let with_server_routes: BTreeSet<_> = server_routes.map(|route| route.namespace()).collect();
    let waypoints = Waypoints::from_iter(waypoints.into_iter().map(|namespace| {
        match with_server_routes.contains(namespace.as_str()) {
            true => (namespace, Traffic::All),
            false => (namespace, Traffic::Services),
        }
    }));
    Report {
        differences: matrix::differences(&workloads, &others, &waypoints, installation),
        findings: findings.into_iter().collect(),
        workloads,
        waypoints,
    }
}

fn check_selectors(document: &Document) -> impl Iterator<Item = Finding> {
    selectors::find(document).into_iter().map(|SelectedLabel { field, key, label }| {
        let (verdict, effect) = match label {
            InjectedLabel::Kept => (Verdict::Works, "a moved pod keeps it as long as it has the annotation linkerd.io/inject, and Culvert's webhook is installed"),
            InjectedLabel::Lost => (Verdict::Unsupported, "Culvert's webhook does not, so select a label of the pod template before the takeover"),
        };
        let message = format!("selects the label {key}, which Linkerd's injector adds; {effect}");
        Finding::new(verdict, document, &field, &message)
    })
}

/// The model's findings, and the namespaces whose waypoints resolve some.
fn analyze(moved: &[Document], installation: &Installation) -> (Vec<Finding>, BTreeSet<String>) {
    let everywhere = moved
        .iter()
        .map(Document::namespace)
        .filter(|name| !name.is_empty());
    let everywhere = everywhere.map(|name| (name.to_owned(), Traffic::Services));
    let with_waypoints = waypoints::add(moved, &everywhere.collect());
    let [without, with] =
        [moved, &with_waypoints].map(|objects| analysis::findings(objects, installation.clone()));
    let finding = |verdict, found: &analysis::ManifestFinding<'_>| {
        Finding::new(verdict, found.manifest, &found.field, &found.reason)
    };
    let unresolved: BTreeSet<_> = with
        .iter()
        .map(|found| finding(Verdict::Unsupported, found))
        .collect();
    let (mut findings, mut namespaces) = (Vec::new(), BTreeSet::new());
    for found in &without {
        let unsupported = finding(Verdict::Unsupported, found);
        if unresolved.contains(&unsupported) {
            findings.push(unsupported);
        } else {
            findings.push(finding(Verdict::NeedsWaypoint, found));
            namespaces.extend(target_namespaces(found.manifest));
        }
    }
    let at_waypoints = with
        .iter()
        .filter(|found| namespaces.contains(found.manifest.namespace()));
    findings.extend(at_waypoints.map(|found| finding(Verdict::Unsupported, found)));
    (findings, namespaces)
}

/// The namespaces of the services that an object configures. A client's route or profile is in another one.
fn target_namespaces(document: &Document) -> Vec<String> {
    let own = document.namespace();
    let parents = parents(document);
    let mut namespaces: Vec<_> = parents
        .iter()
        .map(|parent| parent.namespace.as_deref().unwrap_or(own))
        .collect();
    match document.kind() {
        "ServiceProfile" => namespaces.extend(document.name().split('.').nth(1)),
        "Namespace" => namespaces.push(document.name()),
        _ if namespaces.is_empty() => namespaces.push(own),
        _ => {}
    }
    namespaces.into_iter().map(str::to_owned).collect()
}

fn metadata(document: &Document) -> Metadata {
    parse_leniently::<Object>(&document.value).metadata
}

/// The parents of a route.
fn parents(document: &Document) -> Vec<Reference> {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct RouteSpec {
        parent_refs: Vec<Reference>,
    }

    parse_leniently::<Object<RouteSpec>>(&document.value)
        .spec
        .parent_refs
}

/// Why Culvert has no use for an object of Linkerd or of its extensions.
fn not_read(document: &Document) -> Option<&'static str> {
    let metadata = metadata(document);
    let is_mirrored = |key: &String| {
        key.starts_with("mirror.linkerd.io/") || key.starts_with("multicluster.linkerd.io/")
    };
    Some(match (document.group(), document.kind()) {
        ("multicluster.linkerd.io", _) => MULTICLUSTER,
        ("", "Service") if metadata.labels.keys().any(is_mirrored) => MULTICLUSTER,
        ("split.smi-spec.io", _) => {
            "Culvert does not read SMI's resources; use an HTTPRoute with weighted backends"
        }
        ("", "Namespace") | ("apps", "Deployment") => match metadata.label(EXTENSION_LABEL)? {
            "viz" => {
                "viz and tap see only pods with a sidecar; use `ambient stat`, `tap`, `top` and `dashboard`"
            }
            "multicluster" => MULTICLUSTER,
            _ => "Culvert does not run Linkerd's extensions",
        },
        (group, kind) if group.ends_with("linkerd.io") && Kind::find(group, kind).is_none() => {
            "Culvert does not read this kind"
        }
        _ => return None,
    })
}

/// Whether the object is removed together with Linkerd.
fn is_part_of_linkerd(document: &Document, linkerd_namespace: &str) -> bool {
    let labels = metadata(document).labels;
    let is_named = document.kind() == "Namespace" && document.name() == linkerd_namespace;
    is_named || document.namespace() == linkerd_namespace || labels.contains_key(EXTENSION_LABEL)
}

pub(super) fn is_read_by_linkerd(document: &Document) -> bool {
    let pointer = linkerd_inject::template_pointer(&document.value).unwrap_or_default();
    let template = document.value.pointer(pointer);
    let template: Object = template.map(parse_leniently).unwrap_or_default();
    let is_linkerd_parent =
        |parent: &Reference| ["Service", "Server", "EgressNetwork"].contains(&&*parent.kind);
    document.group().ends_with("linkerd.io")
        || template
            .metadata
            .annotations
            .keys()
            .any(|key| key.contains("linkerd.io/"))
        || parents(document).iter().any(is_linkerd_parent)
}

/// The finding for an object of Linkerd's multi-cluster extension.
pub(super) fn multi_cluster(document: &Document) -> Option<Finding> {
    (not_read(document) == Some(MULTICLUSTER))
        .then(|| Finding::new(Verdict::Unsupported, document, "", MULTICLUSTER))
}

/// A SPIFFE ID in the form of a service account must be one of the mesh.
fn check_external_workload(document: &Document, installation: &Installation) -> Option<Finding> {
    let identity = document.text("/spec/meshTLS/identity");
    let is_refused = Caller::with_identity(identity, installation.linkerd.as_ref()?).is_refused();

    let message = "its proxy keeps its control plane, but only sidecars accept this identity; give it a SPIFFE ID whose path does not start with /ns/, or keep the sidecars of its peers and give their Services no waypoint";
    (document.kind() == "ExternalWorkload" && is_refused).then(|| {
        Finding::new(
            Verdict::Unsupported,
            document,
            "spec.meshTLS.identity",
            message,
        )
    })
}

fn check_admin_server(document: &Document) -> Option<Finding> {
    let message = "this port goes away with the sidecar, and its callers then fail; scrape ztunnel and the waypoints for the metrics of moved pods";
    (document.kind() == "Server" && document.text("/spec/port") == "linkerd-admin")
        .then(|| Finding::new(Verdict::Unsupported, document, "spec.port", message))
}

fn check_workload(workload: &Workload<'_>) -> Vec<Finding> {
    let finding = |verdict, annotation: &str, message: &str| {
        let field = workload.field(&format!("metadata.annotations[{annotation:?}]"));
        Finding::new(verdict, workload.document, &field, message)
    };
    let problems = linkerd_inject::check_annotations(workload.template).into_iter();
    let mut findings: Vec<_> = problems
        .map(|problem| finding(Verdict::Unsupported, &problem.name, &problem.reason))
        .collect();
    if workload.is_ingress() {
        let message = "ambient mode has no ingress mode, which routes by the header l5d-dst-override; make the controller send to Service addresses, then set `enabled`";
        findings.push(finding(Verdict::Unsupported, INJECT, message));
    }
    for field in workload.awaiting_containers() {
        let message = "linkerd-await or a call to port 4191 waits for a sidecar, or stops it; an ambient pod has none, so run the program directly";
        findings.push(Finding::new(
            Verdict::Unsupported,
            workload.document,
            &field,
            message,
        ));
    }
    let annotations = workload.pod.metadata.annotations.keys().map(String::as_str);
    let unused: Vec<_> = annotations
        .filter(|name| linkerd_inject::is_sidecar_only(name))
        .collect();
    if findings.is_empty() && !unused.is_empty() {
        let message = format!(
            "without a sidecar, these have no effect: {}",
            unused.join(", ")
        );
        findings.push(Finding::new(
            Verdict::Works,
            workload.document,
            "",
            &message,
        ));
    }
    findings
}
