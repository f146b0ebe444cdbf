// SPDX-License-Identifier: Apache-2.0
//! Runs `ambient check`: queries the cluster and the mesh's pods, and passes the responses to the checks.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use time::OffsetDateTime;

use super::egress::StrictestMode;
use super::{
    Finding, Level, control_plane, gateway_certificates, held_syns, install, linkerd, nodes,
    older_connections,
};
use crate::client::admin::AdminRequest;
use crate::client::kubectl::NAMESPACES;
use crate::client::response::{ConfigDump, Response};
use crate::client::ztunnels::{
    CONFIG_DUMP, ISTIOD_ADMIN_PORT, MeshPods, Pod, QueryResult, Ztunnels,
};
use crate::commands::{QueryArgs, Scope, cluster, duration, ipam};
use crate::kubernetes::Object;
use crate::output::{CommandResult, Output, note};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Repeat the checks until none fails, for at most this time. Default: 5m
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "5m", value_parser = duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    args: QueryArgs,
}

pub(crate) fn run(Arguments { wait, scope, args }: &Arguments) -> CommandResult {
    scope.check(&args.ztunnels)?;
    let start = Instant::now();
    let mut awaited = String::new();
    loop {
        let findings = findings(&args.ztunnels, scope);
        let failure = findings
            .iter()
            .find(|finding| finding.level == Level::Failure);
        let Some(failure) = failure.filter(|_| wait.is_some_and(|limit| start.elapsed() < limit))
        else {
            return Ok(render(&findings, args.output));
        };

        if awaited != failure.message {
            note(format_args!(
                "waiting for {}: {}",
                failure.category, failure.message
            ));
            awaited.clone_from(&failure.message);
        }
        std::thread::park_timeout(RETRY_INTERVAL);
    }
}

/// The report of these findings, and the exit status.
pub(crate) fn render(findings: &[Finding], output: Output) -> (String, ExitCode) {
    let text = match output {
        Output::Table => super::table(findings) + "\n" + &super::verdict(findings),
        Output::Json | Output::Yaml => output.data(&super::json(findings)),
    };
    match super::is_healthy(findings) {
        true => (text, ExitCode::SUCCESS),
        false => (text, ExitCode::FAILURE),
    }
}

pub(crate) fn findings(ztunnels: &Ztunnels, scope: &Scope) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut hold_labels = None;
    let mut egress = StrictestMode::default();
    if ztunnels.uses_cluster() {
        let namespace = &ztunnels.system_namespace;
        if let Err(error) = ztunnels.cluster.find::<Object>(NAMESPACES, namespace)
            && !error.is_forbidden()
        {
            // kubectl logs each attempt before its message.
            let cause = error.cause.lines().last().unwrap_or_default();
            return vec![Finding::new(
                "cluster",
                Level::Failure,
                format!("can't be queried: {cause}"),
            )];
        }

        for component in install::components(namespace, |component| ztunnels.name_of(component)) {
            let checked = component.read(&ztunnels.cluster);
            let is_missing = checked
                .as_ref()
                .is_err_and(|error| error.cause.contains("(NotFound)"));
            let label = component.label.filter(|_| is_missing);
            match label.and_then(|label| component.check_bare(&ztunnels.bare_pods(label))) {
                Some(finding) => findings.push(finding),
                None => findings.extend(component.findings(checked)),
            }
        }
        let pods = ztunnels.mesh_pods();
        // A user who may not list these gets only the reasons that ztunnel knows.
        let labelled = |kind, label| {
            let path = format!("/api/v1/{kind}?labelSelector={label}");
            ztunnels.cluster.items(&path).ok()
        };
        let both = labelled("namespaces", held_syns::LABEL).zip(labelled("pods", held_syns::LABEL));
        hold_labels = both.map(|(namespaces, pods)| held_syns::Labelled { namespaces, pods });
        egress = StrictestMode::new(
            pods.iter()
                .find_map(|pods| pods.control_variable("EGRESS_MODE")),
            &labelled("namespaces", model::wellknown::EGRESS).unwrap_or_default(),
        );

        findings.extend(match pods {
            Ok(pods) => check_mesh_pods(ztunnels, pods, scope),
            Err(error) => {
                let message = format!("can't be listed: {error}");
                vec![Finding::new("pods of the mesh", Level::Warning, message)]
            }
        });
        findings.extend(cluster::summary(ztunnels));
        findings.extend(ipam::summary(ztunnels));
    }
    let now = OffsetDateTime::now_utc();
    match ztunnels.query(CONFIG_DUMP) {
        Ok(responses) => {
            let evaluate = |QueryResult::<ConfigDump> { target, result }| {
                let mut ignored = Vec::new();
                if let Ok(ConfigDump { state, .. }) = &result {
                    ignored = held_syns::check(&target, state, hold_labels.as_ref());
                    ignored.extend(egress.check(&target, state));
                    ignored.extend(older_connections::check(&target, state));
                }
                super::check_ztunnel(&target, result, scope, now)
                    .into_iter()
                    .chain(ignored)
            };
            findings.extend(responses.into_iter().flat_map(evaluate));
        }
        Err(error) => findings.push(Finding::new(
            "ztunnels",
            Level::Failure,
            format!("can't be queried: {error}"),
        )),
    }
    findings
}

/// Runs the checks that query the mesh's own pods. Missing pods are reported by the install check.
fn check_mesh_pods(ztunnels: &Ztunnels, mut pods: MeshPods, scope: &Scope) -> Vec<Finding> {
    let mut findings = nodes::versions(
        pods.replicas
            .iter()
            .chain(&pods.agents)
            .chain(&pods.ztunnels),
    );
    findings.extend(nodes::placement(&pods));
    // The preflight reads the node through the DaemonSet's mounts.
    pods.agents.retain(|agent| !agent.is_bare);
    let preflights = ztunnels.exec_each(&pods.agents, &nodes::PREFLIGHT);
    findings.extend(preflights.iter().flat_map(nodes::preflight));

    let authorities = pages(ztunnels, &pods.replicas, "/debug/ca");
    findings.extend(control_plane::ca_status(&authorities));
    if authorities
        .iter()
        .any(|replica| replica.result.as_ref().is_ok_and(|ca| ca.external))
    {
        findings.extend(gateway_certificates::query(ztunnels, scope));
    }
    findings.extend(linkerd::trust(&authorities, OffsetDateTime::now_utc()));
    if authorities
        .iter()
        .any(|replica| replica.result.as_ref().is_ok_and(|ca| ca.linkerd.is_some()))
    {
        findings.extend(linkerd::settings(&pages(
            ztunnels,
            &pods.replicas,
            "/debug/linkerd",
        )));
    }
    findings.extend(control_plane::configuration(
        &pages(ztunnels, &pods.replicas, "/debug/problems"),
        scope,
    ));
    // The others are reported with their phase.
    let running = pods.ztunnels.iter().filter(|pod| pod.phase == "Running");
    let proxies: Vec<String> = running.map(|pod| pod.name.clone()).collect();
    findings.extend(control_plane::sync(
        &pages(ztunnels, &pods.replicas, "/debug/connections"),
        &proxies,
    ));
    findings
}

/// GETs a debug page of each control plane replica.
fn pages<T: Response>(ztunnels: &Ztunnels, replicas: &[Pod], path: &str) -> Vec<QueryResult<T>> {
    ztunnels.query_each(replicas, ISTIOD_ADMIN_PORT, AdminRequest::Get(path))
}
