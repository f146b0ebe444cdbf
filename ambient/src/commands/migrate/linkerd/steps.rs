// SPDX-License-Identifier: Apache-2.0
//! The steps of the move, as shell commands. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use linkerd_policy::Settings;
use serde_json::json;

use super::matrix::title;
use super::verdicts::Report;
use super::waypoints::Traffic;
use super::workloads::Workload;
use crate::output::escape;

const DEPLOYMENTS: &str = "deployment linkerd-destination linkerd-identity linkerd-proxy-injector";

pub(super) struct Step {
    pub(super) title: &'static str,
    /// A line that starts with `#` describes what no command can do.
    pub(super) commands: Vec<String>,
}

/// The steps have the guide's titles and numbers, so some may have no commands.
pub(super) fn plan(
    report: &Report<'_>,
    settings: &Settings,
    cluster_domain: &str,
    system: &str,
) -> Vec<Step> {
    let linkerd = format!("kubectl --namespace {}", settings.namespace);
    let helm = format!("culvert deploy/chart --namespace {system}");
    let install = vec![
        "kubectl apply --filename deploy/base/namespace.yaml".to_owned(),
        format!(
            "helm install {helm} --wait --set-json {}",
            quote(&chart_values(settings, cluster_domain))
        ),
        "ambient check".to_owned(),
    ];
    let takeover = format!(
        "ambient migrate linkerd takeover --linkerd-namespace {} --system-namespace {system}",
        settings.namespace
    );
    let waypoints = report.waypoints.iter().map(|(name, traffic)| {
        let apply = format!(
            "ambient waypoint apply --namespace {} --enroll-namespace --wait",
            quote(name)
        );
        match traffic {
            Traffic::Services => apply,
            Traffic::All => format!("{apply} --for all"),
        }
    });
    let mut moves = Vec::new();
    if report
        .differences
        .iter()
        .any(|one| one.allowed.needs_caller_first())
    {
        moves.push("# Keep this order: a sidecar cannot call a moved pod by its address if the pod's Server has routes.".to_owned());
    }
    moves.extend(callers_first(report, settings));
    let remove = vec![
        "# Continue only when no pod has a sidecar.".to_owned(),
        format!("helm upgrade {helm} --reset-then-reuse-values --wait --set linkerd.injectEnrols=true"),
        format!("{linkerd} delete {DEPLOYMENTS}"),
        "# Do not run `linkerd uninstall` or `helm uninstall`: Culvert still reads Linkerd's CRDs, values, issuer and trust anchors.".to_owned(),
    ];
    let steps = [
        ("Install Culvert", install),
        (
            "Take over the control plane",
            vec![format!("{takeover} --dry-run"), takeover],
        ),
        ("Add waypoints", waypoints.collect()),
        ("Move the workloads", moves),
        ("Remove Linkerd's control plane", remove),
    ];
    steps
        .map(|(title, commands)| Step { title, commands })
        .into()
}

/// Moves each workload after the callers that would lose access to it. In a cycle, one of them does.
fn callers_first(report: &Report<'_>, settings: &Settings) -> Vec<String> {
    let mut waits_for = BTreeMap::<&str, BTreeSet<&str>>::new();
    for difference in report
        .differences
        .iter()
        .filter(|one| one.allowed.needs_caller_first())
    {
        let callers = difference.callers.iter().map(String::as_str);
        waits_for
            .entry(&difference.workload)
            .or_default()
            .extend(callers);
    }

    let workloads = report.workloads.iter().filter(|one| !one.has_moved());
    let mut pending =
        Vec::from_iter(workloads.map(|one| (one, one.caller(settings).name, title(one.document))));
    let mut commands = Vec::new();
    while !pending.is_empty() {
        let is_free = pending.iter().position(|(_, _, own)| {
            waits_for.get(own.as_str()).is_none_or(|callers| {
                pending
                    .iter()
                    .all(|(_, account, other)| other == own || !callers.contains(account.as_str()))
            })
        });
        let (workload, _, title) = pending.remove(is_free.unwrap_or(0));
        if is_free.is_none() {
            commands.push(escape(&format!("# No order helps here, because the callers form a cycle: calls to the address of {title} fail until their caller has moved too.")));
        }
        commands.extend(move_workload(workload));
    }
    commands
}

/// The argument of Helm's `--set-json`. The control plane reads the other settings from Linkerd.
fn chart_values(settings: &Settings, cluster_domain: &str) -> String {
    let mut linkerd = json!({"enabled": true});
    if settings.namespace != Settings::default().namespace {
        linkerd["namespace"] = settings.namespace.as_str().into();
    }
    match cluster_domain {
        "cluster.local" => format!("linkerd={linkerd}"),
        _ => format!("linkerd={linkerd},clusterDomain={}", json!(cluster_domain)),
    }
}

fn move_workload(workload: &Workload<'_>) -> Vec<String> {
    let document = workload.document;
    let kind = document.kind();
    let object = quote(&format!("{}/{}", kind.to_lowercase(), document.name()));
    let namespace = quote(document.namespace());
    let kubectl = format!("kubectl --namespace {namespace}");
    let patch = format!(
        "{kubectl} patch {object} --patch {}",
        quote(&workload.patch().to_string())
    );
    let manual = |action: &str| escape(&format!("# {object} in {namespace}: {action}"));
    match kind {
        _ if workload.is_ingress() => vec![manual(
            "keep its sidecar until it no longer needs ingress mode",
        )],
        _ if !workload.awaiting_containers().is_empty() => {
            vec![manual("keep its sidecar until it no longer waits for it")]
        }
        "Pod" | "Job" => vec![manual(
            "create it again without a sidecar, with the annotation linkerd.io/inject=enabled and the pod label istio.io/dataplane-mode=ambient",
        )],
        "CronJob" => vec![patch],
        _ if kind.starts_with("Replica")
            || document.text("/spec/updateStrategy/type") == "OnDelete" =>
        {
            vec![patch, manual("delete its pods, one at a time")]
        }
        _ => vec![patch, format!("{kubectl} rollout status {object}")],
    }
}

/// Makes text one word of a shell command.
fn quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-./".contains(c);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
