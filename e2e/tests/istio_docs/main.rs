// SPDX-License-Identifier: Apache-2.0
//! The manifests and MeshConfig fragments of Istio's documentation, analyzed as the control plane would read them.
//!
//! `.ci/full ecosystem` runs this test. `ISTIO_DOCS` is the folder `content/en/docs` of istio/istio.io, whose `snips.sh` files
//! have the commands of each page. `expected.yaml` has each finding with its reason.

#![expect(clippy::disallowed_methods, reason = "the test's only setting")]

mod snippets;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kinds::Document;
use model::analysis;
use model::finding::Code;
use model::installation::Installation;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::snippets::Step;

const SECTIONS: [&str; 3] = ["ambient", "tasks/security", "tasks/traffic-management"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Expected {
    /// Parts of the messages about objects that a page creates from other files.
    missing_objects: Vec<String>,
    /// By their reason.
    findings: BTreeMap<String, Vec<String>>,
}

#[test]
fn each_finding_in_istios_documentation_is_expected() -> Result<()> {
    let docs = std::env::var_os("ISTIO_DOCS")
        .context("set ISTIO_DOCS to content/en/docs of istio/istio.io")?;
    let docs = PathBuf::from(docs);
    let expected: Expected = serde_saphyr::from_str(include_str!("expected.yaml"))?;

    let mut pages = Vec::new();
    for section in SECTIONS {
        add_pages(&docs.join(section), &mut pages)?;
    }

    let mut found = BTreeMap::new();
    let mut step_count = 0;
    for path in &pages {
        let page = path.parent().and_then(Path::file_name).unwrap_or_default();
        let mut cluster = Cluster::default();
        for step in snippets::steps(&std::fs::read_to_string(path)?) {
            step_count += 1;
            for (place, message) in cluster.apply(step) {
                if !expected
                    .missing_objects
                    .iter()
                    .any(|words| message.contains(words))
                {
                    found.insert(format!("{}: {place}", page.display()), message);
                }
            }
        }
    }
    println!(
        "{} pages, {step_count} steps, {} findings",
        pages.len(),
        found.len()
    );

    let listed = BTreeSet::from_iter(expected.findings.values().flatten());
    let gone = Vec::from_iter(listed.iter().filter(|place| !found.contains_key(**place)));
    found.retain(|place, _| !listed.contains(place));
    assert!(
        found.is_empty() && gone.is_empty(),
        "unexpected: {found:#?}\nno longer found: {gone:#?}"
    );
    Ok(())
}

fn add_pages(folder: &Path, pages: &mut Vec<PathBuf>) -> Result<()> {
    for entry in std::fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() {
            add_pages(&path, pages)?;
        } else if path.ends_with("snips.sh") {
            pages.push(path);
        }
    }
    Ok(())
}

/// What the steps of one page have applied so far.
#[derive(Default)]
struct Cluster {
    objects: Vec<Document>,
    mesh_config: Map<String, Value>,
}

impl Cluster {
    /// Returns the place and the message of each finding after the step.
    fn apply(&mut self, step: Step) -> Vec<(String, String)> {
        match step {
            Step::Unreadable { snippet, reason } => {
                return vec![(format!("unreadable {snippet}"), reason)];
            }
            Step::MeshConfig(keys) => self.mesh_config.extend(keys),
            Step::Objects(objects) => {
                self.objects
                    .retain(|old| objects.iter().all(|new| identity(new) != identity(old)));
                self.objects.extend(objects);
            }
        }

        let mut manifests = self.surroundings();
        manifests.extend(self.objects.iter().cloned());
        let findings = analysis::findings(
            &manifests,
            Installation::new("istio-system".to_owned(), &[]),
        );

        // The pages take their pods and service accounts from sample files.
        let about_workloads = [Code::NoMatchingWorkload, Code::UnknownSource];
        let findings = findings
            .into_iter()
            .filter(|finding| !about_workloads.contains(&finding.code));
        let described = findings.map(|finding| {
            let (_, kind, _, name) = identity(finding.manifest);
            let place = format!("{} {kind} {name} {}", finding.code.name(), finding.field);
            (place.trim_end().to_owned(), finding.reason)
        });
        described.collect()
    }

    /// The mesh configuration, Istio's two gateways, and a waypoint for each namespace.
    fn surroundings(&self) -> Vec<Document> {
        let object = |api_version, kind, namespace, name, key: &str, value: Value| json!({"apiVersion": api_version, "kind": kind, "metadata": {"namespace": namespace, "name": name}, key: value});
        let mesh = Value::from(self.mesh_config.clone()).to_string();
        let mut objects = vec![object(
            "v1",
            "ConfigMap",
            "istio-system",
            "istio",
            "data",
            json!({ "mesh": mesh }),
        )];

        for name in ["ingressgateway", "egressgateway"] {
            let proxy =
                json!({"name": "istio-proxy", "env": [{"name": "PROXY_MODE", "value": "gateway"}]});
            let mut pod = object(
                "v1",
                "Pod",
                "istio-system",
                name,
                "spec",
                json!({"containers": [proxy]}),
            );
            pod["metadata"]["labels"] = json!({"istio": name, "app": format!("istio-{name}")});
            objects.push(pod);
        }

        let namespaces = BTreeSet::from_iter(self.objects.iter().map(Document::namespace));
        for name in namespaces
            .into_iter()
            .filter(|name| !["", "istio-system"].contains(name))
        {
            let labels =
                json!({"istio.io/dataplane-mode": "ambient", "istio.io/use-waypoint": "waypoint"});
            objects.push(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}));
            let listener = json!({"name": "mesh", "port": 15008, "protocol": "HBONE"});
            let spec = json!({"gatewayClassName": "istio-waypoint", "listeners": [listener]});
            objects.push(object(
                "gateway.networking.k8s.io/v1",
                "Gateway",
                name,
                "waypoint",
                "spec",
                spec,
            ));
        }
        objects.into_iter().map(Document::from).collect()
    }
}

fn identity(object: &Document) -> (&str, &str, &str, &str) {
    (
        object.group(),
        object.kind(),
        object.namespace(),
        object.name(),
    )
}
