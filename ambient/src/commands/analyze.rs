// SPDX-License-Identifier: Apache-2.0
//! `ambient analyze`: the control plane's findings for manifest files, for a cluster, or for both together.

mod ca_secret;
mod with_cluster;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::str::FromStr;

use clap::{Args, ValueEnum};
use cluster::{Document, Documents};
use model::analysis::{self, Deployed, ManifestFinding};
use model::finding::{Code, Severity};
use model::installation::Installation;
use serde::Serialize;
use serde_json::json;

use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, name};
use crate::commands::finding;
use crate::json::extended;
use crate::output::{CommandResult, Output};
use crate::spelling::suggestion;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Manifest files and directories, or - for standard input. Without any, the cluster is analyzed
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Same as FILE, in kubectl's syntax
    #[arg(short, long, value_name = "FILE")]
    filename: Vec<PathBuf>,
    /// Analyze the cluster as it would be after the files are applied. --context, --kubeconfig and --lab imply it
    #[arg(long = "cluster", alias = "use-kube")]
    uses_cluster: bool,
    /// Limits the cluster's own findings to this namespace. Also the namespace of manifests that have none [default: default]
    #[arg(short, long, value_parser = name)]
    namespace: Option<String>,
    /// The cluster's findings in all namespaces. With files, the default is only what they cause
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// The lowest severity to report
    #[arg(long, value_enum, default_value_t = Level::Warning)]
    level: Level,
    /// Leave out a code, or a code of the objects that match a pattern such as 'Service shop/*'; may be repeated
    #[arg(short = 'S', long, value_name = "CODE[=OBJECT]")]
    suppress: Vec<Suppression>,
    /// The namespace of the control plane
    #[arg(long, value_parser = name, default_value = "istio-system")]
    system_namespace: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Level {
    Info,
    Warning,
    Error,
}

type Finding = finding::Finding<Class>;

/// As text, because a newer control plane may have other codes.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Class {
    code: String,
    severity: String,
    fix: String,
}

impl Class {
    fn level(&self) -> Level {
        Level::from_str(&self.severity, true).unwrap_or(Level::Warning)
    }
}

impl From<Code> for Class {
    fn from(code: Code) -> Self {
        Self {
            code: code.name().to_owned(),
            severity: code.severity().as_str().to_owned(),
            fix: code.fix().to_owned(),
        }
    }
}

#[derive(Debug, Clone)]
struct Suppression {
    codes: Vec<&'static str>,
    objects: regex::Regex,
}

impl FromStr for Suppression {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (entry, pattern) = text.split_once('=').unwrap_or((text, "*"));
        let codes = Vec::from_iter(
            Code::ALL
                .iter()
                .filter(|code| code.is_named_by(entry))
                .map(|code| code.name()),
        );
        // Some of Istio's codes are about sidecars.
        if codes.is_empty() && !entry.starts_with("IST") {
            return Err(format!(
                "there is no such code{}",
                suggestion(entry, Code::ALL.iter().map(|code| code.name()))
            ));
        }
        let objects = format!("^{}$", regex::escape(pattern).replace(r"\*", ".*")).parse();
        Ok(Self {
            codes,
            objects: objects.map_err(|_| "the pattern is too long")?,
        })
    }
}

impl Suppression {
    fn covers(&self, finding: &Finding) -> bool {
        self.codes.contains(&&*finding.effect.code)
            && self
                .objects
                .is_match(finding.object.as_deref().unwrap_or_default())
    }
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let paths = Vec::from_iter(arguments.files.iter().chain(&arguments.filename));
    if paths.is_empty() {
        return Ok(render(
            with_cluster::current(arguments)?,
            &Documents::default(),
            arguments,
        ));
    }
    report(Documents::read(paths), arguments)
}

fn report(mut documents: Documents, arguments: &Arguments) -> CommandResult {
    if documents.objects.is_empty() && documents.problems.is_empty() {
        return Err(Error::new("analyze", "the input holds no object"));
    }
    analysis::set_default_namespace(
        &mut documents.objects,
        arguments.namespace.as_deref().unwrap_or("default"),
    );
    let objects = &documents.objects;
    let uses_cluster = arguments.uses_cluster || arguments.cluster.is_given();
    let mut findings = if uses_cluster {
        with_cluster::after_applying(objects, arguments)?
    } else {
        findings_of(objects, installation(objects, arguments))
    };
    let active_roots = || uses_cluster.then(|| with_cluster::roots(arguments))?;
    let check_ca = |object| ca_secret::check(object, &arguments.system_namespace, active_roots);
    findings.extend(objects.iter().filter_map(check_ca));
    Ok(render(findings, &documents, arguments))
}

/// Manifests do not say whether Linkerd support and CIDR groups are on, so objects are checked as if they were.
fn installation(objects: &[Document], arguments: &Arguments) -> Installation {
    let has_linkerd = objects
        .iter()
        .any(|object| object.group().ends_with("linkerd.io"));
    Installation {
        linkerd: has_linkerd.then(linkerd_policy::Settings::default),
        cidr_groups: true,
        ..Installation::new(arguments.system_namespace.clone(), &[])
    }
}

fn findings_of(objects: &[Document], installation: Installation) -> Vec<Finding> {
    let deployed = Deployed::new(objects, installation);
    let changes = deployed.enforcement_changes();
    let found = deployed.findings(Severity::Info).into_iter().chain(changes);
    found.map(|found| from_manifest(&found)).collect()
}

fn from_manifest(found: &ManifestFinding<'_>) -> Finding {
    Finding::new(
        found.code.into(),
        found.manifest,
        &found.field,
        &found.reason,
    )
}

fn render(
    mut findings: Vec<Finding>,
    documents: &Documents,
    arguments: &Arguments,
) -> (String, ExitCode) {
    findings.retain(|finding| {
        finding.effect.level() >= arguments.level
            && !arguments.suppress.iter().any(|rule| rule.covers(finding))
    });
    findings.extend(
        documents
            .problems
            .iter()
            .map(|problem| Finding::from_problem(Code::InvalidField.into(), problem)),
    );
    findings.sort_by(|a, b| (&a.file, a.line, &a.object, a).cmp(&(&b.file, b.line, &b.object, b)));
    findings.dedup();

    let objects = documents.objects.len();
    let text = match arguments.output {
        Output::Table => {
            let mut lines = Vec::from_iter(findings.iter().map(|finding| {
                format!(
                    "{finding} [{} {}]",
                    finding.effect.severity, finding.effect.code
                )
            }));
            let classes = BTreeSet::from_iter(
                findings
                    .iter()
                    .map(|finding| &finding.effect)
                    .filter(|class| !class.fix.is_empty()),
            );
            lines.extend(
                classes
                    .iter()
                    .map(|class| format!("Fix for {}: {}.", class.code, class.fix)),
            );
            let read = if objects + documents.problems.len() > 0 {
                format!("Objects read: {objects}. ")
            } else {
                String::new()
            };
            lines.push(format!("{read}Findings: {}.\n", findings.len()));
            lines.join("\n")
        }
        format => {
            let findings = Vec::from_iter(
                findings
                    .iter()
                    .map(|finding| extended(finding.json(), json!(finding.effect))),
            );
            format.data(&json!({"objects": objects, "findings": findings}))
        }
    };
    findings.retain(|finding| finding.effect.level() > Level::Info);
    (text, finding::exit_code(documents, &findings))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEPLOYMENT: &str = "apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata:
      labels:
        app: web
        istio.io/dataplane-mode: ambient
";

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn analyzed(manifests: &str, options: &[&str]) -> CommandResult {
        let command: Command =
            clap::Parser::parse_from(["analyze", "-n", "shop"].iter().chain(options));
        report(
            Documents::parse("web.yaml", manifests.as_bytes()),
            &command.arguments,
        )
    }

    #[test]
    fn a_suppression_needs_the_code_and_the_object() {
        let misspelt = DEPLOYMENT.replace(": ambient", ": ambeint");
        for (suppression, code) in [
            ("*=Deployment shop/*", 0),
            ("*=Deployment shop/we", 1),
            ("NoWaypoint", 1),
        ] {
            assert_eq!(
                analyzed(&misspelt, &["-S", suppression]).unwrap().1,
                ExitCode::from(code),
                "{suppression}"
            );
        }
    }

    #[test]
    fn a_finding_in_a_pod_template_names_its_owner_file_and_line() {
        let misspelt = DEPLOYMENT.replace(": ambient", ": ambeint");
        let (text, code) = analyzed(&misspelt, &[]).unwrap();
        let location = r#"web.yaml:10: Deployment shop/web: spec.template.metadata.labels["istio.io/dataplane-mode"]: "#;
        assert!(text.starts_with(location), "{text}");
        assert_eq!(code, ExitCode::from(1));
        let (text, _) = analyzed(&misspelt, &["-ojson"]).unwrap();
        let report: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(report["findings"][0]["line"], 10);
    }

    #[test]
    fn an_ingress_gateway_counts_as_deployed() {
        let manifests = "{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: edge},
  spec: {gatewayClassName: istio, infrastructure: {labels: {istio: edge}}, listeners: [{name: a, port: 80, protocol: HTTP}]}}
---
{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: web},
  spec: {selector: {matchLabels: {app: web}}, rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/edge-istio]}}]}]}}
---
{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: edge},
  spec: {selector: {matchLabels: {istio: edge}}, rules: [{to: [{operation: {paths: [/]}}]}]}}
---
";
        let (text, _) = analyzed(&[manifests, DEPLOYMENT].concat(), &[]).unwrap();
        assert_eq!(text, "Objects read: 4. Findings: 0.\n");
    }

    #[test]
    fn the_exit_status_distinguishes_clean_invalid_and_unreadable_input() {
        for (manifests, code) in [
            (DEPLOYMENT, 0),
            (
                "{apiVersion: networking.istio.io/v1, kind: VirtualServce, metadata: {name: a}}",
                1,
            ),
            (
                "{apiVersion: apps/v1, kind: Deployment, metadata: 7, spec: {template: []}}",
                1,
            ),
            ("a: [", 2),
        ] {
            let (text, actual) = analyzed(manifests, &[]).unwrap();
            assert_eq!(actual, ExitCode::from(code), "{text}");
        }
        assert!(analyzed("# nothing\n", &[]).is_err());
    }
}
