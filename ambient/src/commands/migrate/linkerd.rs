// SPDX-License-Identifier: Apache-2.0
//! `ambient migrate linkerd`: a verdict on each of Linkerd's objects, the changes in who may call, and the commands of the move.

mod callers;
mod installation;
mod matrix;
mod selectors;
mod steps;
mod takeover;
#[cfg(test)]
mod tests;
mod verdicts;
mod waypoints;
mod workloads;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use cluster::{Documents, Kind};
use linkerd_inject::CONFIG_MAP;
use model::installation::Installation;
use serde_json::json;

use self::installation::Installed;
use self::steps::Step;
use self::verdicts::{Finding, Report, Verdict};
use super::inventory::add;
use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, name};
use crate::output::{CommandResult, Output, escape};

const GUIDE: &str = "docs/guides/migrating-from-linkerd.md";

const OTHER_KINDS: [&str; 12] = [
    "poddisruptionbudgets.policy",
    "networkpolicies.networking.k8s.io",
    "pods",
    "services",
    "replicationcontrollers",
    "deployments.apps",
    "daemonsets.apps",
    "statefulsets.apps",
    "jobs.batch",
    "cronjobs.batch",
    "links.multicluster.linkerd.io",
    "trafficsplits.split.smi-spec.io",
];

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Option<takeover::Command>,
    /// A manifest file or directory to read instead of a cluster, or - for standard input; may be repeated
    #[arg(short, long, value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// The namespace for manifests that do not specify one
    #[arg(short, long, value_parser = name, default_value = "default", requires = "filename")]
    namespace: String,
    /// The namespace of Linkerd's control plane
    #[arg(long, value_parser = name, default_value = "linkerd")]
    linkerd_namespace: String,
    /// The namespace of Culvert's control plane
    #[arg(long, value_parser = name, default_value = "istio-system")]
    system_namespace: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    #[command(flatten)]
    cluster: Cluster,
}

pub(super) fn run(arguments: &Arguments) -> CommandResult {
    if let Some(command) = &arguments.command {
        return takeover::run(command);
    }

    let documents = match arguments.filename.as_slice() {
        [] => read(&arguments.cluster, &arguments.linkerd_namespace)?,
        paths => Documents::read(paths),
    };
    report(documents, arguments)
}

/// A kind that cannot be listed becomes a problem, and the others are still read.
fn read(cluster: &Cluster, linkerd_namespace: &str) -> Result<Documents, Error> {
    let mut documents = Documents::default();
    add(&mut documents, Ok(cluster.list(&["namespaces"])?));
    let gateway_api = Kind::ALL
        .iter()
        .filter(|kind| kind.group().starts_with("gateway."));
    let kinds = Kind::LINKERD.iter().chain(gateway_api);
    let resources = kinds.map(|kind| format!("{}.{}", kind.plural(), kind.group()));
    for resource in resources.chain(OTHER_KINDS.map(str::to_owned)) {
        add(
            &mut documents,
            cluster.list(&[&resource, "--all-namespaces"]),
        );
    }
    let path = format!("/api/v1/namespaces/{linkerd_namespace}/configmaps");
    add(
        &mut documents,
        cluster.find(&path, CONFIG_MAP).map(Vec::from_iter),
    );
    Ok(documents)
}

fn report(mut documents: Documents, arguments: &Arguments) -> CommandResult {
    if documents.objects.is_empty() && documents.problems.is_empty() {
        return Err(Error {
            target: "migrate linkerd".to_owned(),
            cause: "the input holds no object".to_owned(),
        });
    }
    model::analysis::set_default_namespace(&mut documents.objects, &arguments.namespace);
    let namespace = &arguments.linkerd_namespace;
    let installed = Installed::find(&documents, namespace)?;
    let Installed {
        values, settings, ..
    } = &installed;
    let uses_defaults = installed.config.is_none();
    let installation = Installation {
        linkerd: Some(settings.clone()),
        ..Installation::new(arguments.system_namespace.clone(), &[])
    };
    let mut report = verdicts::collect(&documents, &installation, namespace);
    report
        .findings
        .extend(installed.obstacles(&arguments.system_namespace));
    report.findings.extend(installed.notes());
    report.findings.sort();
    report.findings.dedup();

    let steps = steps::plan(
        &report,
        settings,
        &values.text("clusterDomain"),
        &arguments.system_namespace,
    );
    let objects = documents.objects.len();
    let text = match arguments.output {
        Output::Table if uses_defaults => format!(
            "The ConfigMap {namespace}/{CONFIG_MAP} was not read, so Linkerd's default values are assumed.\n{}",
            table(objects, &report, &steps)
        ),
        Output::Table => table(objects, &report, &steps),
        format @ (Output::Json | Output::Yaml) => {
            let findings = report.findings.iter().map(Finding::json_with_effect);
            let steps = steps
                .iter()
                .map(|step| json!({"title": step.title, "commands": step.commands}));
            format.data(&json!({
                "objects": objects,
                "defaultValues": uses_defaults,
                "findings": Vec::from_iter(findings),
                "accessChanges": report.differences,
                "steps": Vec::from_iter(steps),
            }))
        }
    };
    let code = match report.findings.iter().map(|finding| finding.effect).min() {
        Some(Verdict::NotChecked) => 2,
        Some(Verdict::Unsupported | Verdict::NeedsWaypoint) => 1,
        Some(Verdict::Works) | None => u8::from(!report.differences.is_empty()),
    };
    Ok((text, ExitCode::from(code)))
}

fn table(objects: usize, report: &Report<'_>, steps: &[Step]) -> String {
    let mut text = format!("Objects read: {objects}.\n");
    for group in report.findings.chunk_by(|a, b| a.effect == b.effect) {
        text += match group[0].effect {
            Verdict::NotChecked => "\nNot checked\n",
            Verdict::Unsupported => "\nUnsupported or invalid\n",
            Verdict::NeedsWaypoint => "\nNeeds a waypoint\n",
            Verdict::Works => "\nWorks as it is\n",
        };
        for finding in group {
            text += &format!("  {finding}\n");
        }
    }
    text += &matrix::table(&report.differences);
    text += &format!("\nSteps (how to check and roll back each one: {GUIDE})\n");
    for (number, step) in (1..).zip(steps) {
        text += &format!("  {number}. {}\n", step.title);
        if step.commands.is_empty() {
            text += "     # Nothing to do.\n";
        }
        for command in &step.commands {
            text += &format!("     {}\n", escape(command));
        }
    }
    text
}
