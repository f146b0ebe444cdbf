// SPDX-License-Identifier: Apache-2.0
//! The steps of the move, as shell commands. No I/O.

use linkerd_policy::Settings;
use serde_json::json;

use super::verdicts::Report;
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
    let waypoints = report.waypoints.iter().flat_map(|name| {
        let apply = format!("ambient waypoint apply --namespace {} --enroll-namespace --wait", quote(name));
        if !report.with_server_routes.contains(name.as_str()) {
            return vec![apply];
        }
        let order = format!("# A sidecar cannot call a moved pod of {name} by its address. In step 4, move such callers, as scrapers, first.");
        vec![format!("{apply} --for all"), escape(&order)]
    });
    let pending = report
        .workloads
        .iter()
        .filter(|workload| !workload.has_moved());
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
        (
            "Move the workloads",
            pending.flat_map(move_workload).collect(),
        ),
        ("Remove Linkerd's control plane", remove),
    ];
    steps
        .map(|(title, commands)| Step { title, commands })
        .into()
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
