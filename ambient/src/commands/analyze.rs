// SPDX-License-Identifier: Apache-2.0
//! `ambient analyze`: the control plane's findings for manifest files, with file and line, without a cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use cluster::Documents;
use model::analysis;
use model::installation::Installation;
use serde_json::json;

use crate::client::admin::Error;
use crate::client::kubectl::name;
use crate::commands::finding;
use crate::commands::finding::Finding;
use crate::output::{Output, pretty_json};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Manifest files and directories, or - for standard input
    #[arg(value_name = "FILE", required_unless_present = "filename")]
    files: Vec<PathBuf>,
    /// Same as FILE, in kubectl's syntax
    #[arg(short, long, value_name = "FILE")]
    filename: Vec<PathBuf>,
    /// The namespace for objects that do not specify one
    #[arg(short, long, value_parser = name, default_value = "default")]
    namespace: String,
    /// The namespace of the control plane
    #[arg(long, value_parser = name, default_value = "istio-system")]
    system_namespace: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

pub(crate) fn run(arguments: &Arguments) -> Result<(String, ExitCode), Error> {
    let documents = Documents::read(arguments.files.iter().chain(&arguments.filename));
    report(documents, arguments)
}

fn report(mut documents: Documents, arguments: &Arguments) -> Result<(String, ExitCode), Error> {
    if documents.objects.is_empty() && documents.problems.is_empty() {
        return Err(Error {
            target: "analyze".to_owned(),
            cause: "the input holds no object".to_owned(),
        });
    }
    analysis::set_default_namespace(&mut documents.objects, &arguments.namespace);
    // Manifests do not say whether Linkerd support and CIDR groups are on, so objects are checked as if they were.
    let has_linkerd =
        (documents.objects.iter()).any(|object| object.group().ends_with("linkerd.io"));
    let installation = Installation {
        linkerd: has_linkerd.then(linkerd_policy::Settings::default),
        cidr_groups: true,
        ..Installation::new(arguments.system_namespace.clone(), &[])
    };
    let found = analysis::findings(&documents.objects, installation).into_iter();
    let found =
        found.map(|finding| Finding::new((), finding.manifest, &finding.field, &finding.reason));
    let parse_errors = documents
        .problems
        .iter()
        .map(|problem| Finding::from_problem((), problem));
    let mut findings: Vec<Finding> = parse_errors.chain(found).collect();
    findings.sort_by(|a, b| (&a.file, a.line, a).cmp(&(&b.file, b.line, b)));
    findings.dedup();
    let objects = documents.objects.len();
    let text = match arguments.output {
        Output::Table => {
            let mut lines: Vec<_> = findings.iter().map(ToString::to_string).collect();
            lines.push(format!(
                "Objects read: {objects}. Findings: {}.\n",
                findings.len()
            ));
            lines.join("\n")
        }
        Output::Json => {
            let findings: Vec<_> = findings.iter().map(Finding::json).collect();
            pretty_json(&json!({ "objects": objects, "findings": findings }))
        }
    };
    Ok((text, finding::exit_code(&documents, &findings)))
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

    fn analyzed(manifests: &str, output: Output) -> Result<(String, ExitCode), Error> {
        let arguments = Arguments {
            files: Vec::new(),
            filename: Vec::new(),
            namespace: "shop".to_owned(),
            system_namespace: "istio-system".to_owned(),
            output,
        };
        report(
            Documents::parse("web.yaml", manifests.as_bytes()),
            &arguments,
        )
    }

    #[test]
    fn a_finding_in_a_pod_template_names_its_owner_file_and_line() {
        let misspelt = DEPLOYMENT.replace(": ambient", ": ambeint");
        let (text, code) = analyzed(&misspelt, Output::Table).unwrap();
        let location = r#"web.yaml:10: Deployment shop/web: spec.template.metadata.labels["istio.io/dataplane-mode"]: "#;
        assert!(text.starts_with(location), "{text}");
        assert_eq!(code, ExitCode::from(1));
        let (text, _) = analyzed(&misspelt, Output::Json).unwrap();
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
        let (text, _) = analyzed(&[manifests, DEPLOYMENT].concat(), Output::Table).unwrap();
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
            let (text, actual) = analyzed(manifests, Output::Table).unwrap();
            assert_eq!(actual, ExitCode::from(code), "{text}");
        }
        assert!(analyzed("# nothing\n", Output::Table).is_err());
    }
}
