// SPDX-License-Identifier: Apache-2.0
//! Runs `ambient check`: queries the cluster and the mesh's pods, and passes the responses to the checks.

use std::process::ExitCode;

use time::OffsetDateTime;

use super::{Finding, Level, control_plane, install, linkerd, nodes};
use crate::client::admin::AdminRequest;
use crate::client::response::Response;
use crate::client::ztunnels::{CONFIG_DUMP, ISTIOD_ADMIN_PORT, Pod, QueryResult, Ztunnels};
use crate::commands::{QueryArgs, cluster, ipam};
use crate::output::{Output, pretty_json};

pub(crate) fn run(args: &QueryArgs) -> (String, ExitCode) {
    render(&findings(&args.ztunnels), args.output)
}

/// The report of these findings, and the exit status.
pub(crate) fn render(findings: &[Finding], output: Output) -> (String, ExitCode) {
    let text = match output {
        Output::Table => super::table(findings),
        Output::Json => pretty_json(&super::json(findings)),
    };
    match super::is_healthy(findings) {
        true => (text, ExitCode::SUCCESS),
        false => (text, ExitCode::FAILURE),
    }
}

pub(crate) fn findings(ztunnels: &Ztunnels) -> Vec<Finding> {
    let mut findings = Vec::new();
    if ztunnels.uses_cluster() {
        let namespace = &ztunnels.system_namespace;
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
        findings.extend(check_mesh_pods(ztunnels));
        findings.extend(cluster::summary(ztunnels));
        findings.extend(ipam::summary(ztunnels));
    }
    let now = OffsetDateTime::now_utc();
    match ztunnels.query(CONFIG_DUMP) {
        Ok(responses) => {
            let evaluate = |response: QueryResult<_>| {
                super::check_ztunnel(&response.target, response.result, now)
            };
            findings.extend(responses.into_iter().flat_map(evaluate));
        }
        Err(error) => findings.push(Finding {
            category: "ztunnels".to_owned(),
            level: Level::Failure,
            message: format!("can't be queried: {error}"),
        }),
    }
    findings
}

/// Runs the checks that query the mesh's own pods. Missing pods are reported by the install check.
fn check_mesh_pods(ztunnels: &Ztunnels) -> Vec<Finding> {
    let mut pods = match ztunnels.mesh_pods() {
        Ok(pods) => pods,
        Err(error) => {
            return vec![Finding::new(
                "pods of the mesh",
                Level::Warning,
                format!("can't be listed: {error}"),
            )];
        }
    };
    let mut findings = nodes::versions(
        pods.replicas
            .iter()
            .chain(&pods.agents)
            .chain(&pods.ztunnels),
    );
    // The preflight reads the node through the DaemonSet's mounts.
    pods.agents.retain(|agent| !agent.is_bare);
    let preflights = ztunnels.exec_each(&pods.agents, &nodes::PREFLIGHT);
    findings.extend(preflights.iter().flat_map(nodes::preflight));

    let authorities = pages(ztunnels, &pods.replicas, "/debug/ca");
    findings.extend(control_plane::ca_status(&authorities));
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
    findings.extend(control_plane::configuration(&pages(
        ztunnels,
        &pods.replicas,
        "/debug/problems",
    )));
    let proxies: Vec<String> = pods.ztunnels.iter().map(|pod| pod.name.clone()).collect();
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
