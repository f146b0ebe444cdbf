// SPDX-License-Identifier: Apache-2.0
//! `ambient migrate istio`: what would change if a mesh moved from Istio to Culvert, and the steps of the move.
//!
//! It reads a cluster or manifest files, and changes nothing. [`linkerd`] does the same for Linkerd.

mod envoy_filters;
mod findings;
mod ingress;
mod inventory;
mod linkerd;
mod plugins;
mod policies;
mod settings;
mod swap;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Subcommand};
use cluster::Documents;
use serde_json::{Value, json};

use self::findings::{Effect, Finding};
use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, name};
use crate::output::Output;

const GUIDE: &str = "docs/guides/migrating-from-istio.md";

/// The headings of the guide's steps.
const STEPS: &[&str] = &[
    "Install Culvert beside Istio",
    "Make Istio's DaemonSets follow node labels",
    "Move the node agent, node by node",
    "Move the ztunnel, node by node",
    "Move the waypoints",
    "Remove Istio and its webhooks",
    "Make Culvert the default",
];

#[derive(Debug, Subcommand)]
pub(crate) enum Source {
    /// Lists what would stop working or behave differently after a migration from Istio, and the steps
    #[command(
        after_help = "Examples:\n  ambient migrate istio --context staging\n  ambient migrate istio -f manifests/ --output json\n\nIt changes nothing. The exit status is 1 if there are findings, and 2 if the input could not be read."
    )]
    Istio(Istio),
    /// Says of each Linkerd object whether it works as it is, needs a waypoint or is unsupported, and prints the steps
    #[command(
        after_help = "Examples:\n  ambient migrate linkerd --context staging\n  ambient migrate linkerd -f manifests/ --namespace shop --output json\n\nWithout a subcommand it changes nothing. The exit status is 1 if an object needs a waypoint or is unsupported, or if a step changes who may call a workload, and 2 if the input could not be read."
    )]
    Linkerd(Box<linkerd::Arguments>),
}

#[derive(Debug, Args)]
pub(crate) struct Istio {
    /// A manifest file or directory to read instead of a cluster, or - for standard input; may be repeated
    #[arg(short, long, value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// The namespace of Istio's control plane
    #[arg(long, value_parser = name, default_value = "istio-system")]
    system_namespace: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    #[command(flatten)]
    cluster: Cluster,
}

pub(crate) fn run(source: &Source) -> Result<(String, ExitCode), Error> {
    let arguments = match source {
        Source::Istio(arguments) => arguments,
        Source::Linkerd(arguments) => return linkerd::run(arguments),
    };
    let namespace = &arguments.system_namespace;
    let documents = match arguments.filename.as_slice() {
        [] => inventory::read(&arguments.cluster, namespace)?,
        paths => Documents::read(paths),
    };
    if documents.objects.is_empty() && documents.problems.is_empty() {
        return Err(Error {
            target: "migrate istio".to_owned(),
            cause: "the input holds no object".to_owned(),
        });
    }
    let findings = findings::collect(&documents, namespace);
    let text = match arguments.output {
        Output::Table => report(documents.objects.len(), &findings),
        format @ (Output::Json | Output::Yaml) => {
            format.data(&report_json(documents.objects.len(), &findings))
        }
    };
    Ok((
        text,
        crate::commands::finding::exit_code(&documents, &findings),
    ))
}

fn report(objects: usize, findings: &[Finding]) -> String {
    let mut text = format!("Objects read: {objects}. Findings: {}.\n", findings.len());
    for group in findings.chunk_by(|a, b| a.effect == b.effect) {
        text += match group[0].effect {
            Effect::NotChecked => "\nNot checked\n",
            Effect::StopsWorking => "\nStops working\n",
            Effect::BecomesPublic => "\nMay become public\n",
            Effect::DecidesDifferently => "\nDecides differently\n",
            Effect::Unsupported => "\nUnsupported or invalid settings\n",
        };
        for finding in group {
            text += &format!("  {finding}\n");
        }
    }
    text += &format!("\nSteps (the commands, and how to roll back each step: {GUIDE})\n");
    for (number, step) in (1..).zip(STEPS) {
        text += &format!("  {number}. {step}\n");
    }
    text
}

fn report_json(objects: usize, findings: &[Finding]) -> Value {
    let findings = findings.iter().map(Finding::json_with_effect);
    json!({ "objects": objects, "findings": findings.collect::<Vec<_>>(), "steps": STEPS })
}
