// SPDX-License-Identifier: Apache-2.0
//! `ambient ipam`, and the part of `ambient check` about address management.
//!
//! [`inventory`] reads the cluster and the agents. The rest is pure: [`status`] formats what was read, [`pod_checks`],
//! [`object_checks`], [`network_checks`] and [`service_checks`] look for faults in it, and [`plan`] needs no cluster.

pub(super) mod inventory;
mod network_checks;
mod object_checks;
mod plan;
mod pod_checks;
mod service_checks;
mod status;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::process::ExitCode;

use clap::{Args, Subcommand};

use self::inventory::Inventory;
use crate::client::kubectl::{self, Cluster};
use crate::client::ztunnels::Ztunnels;
use crate::commands::check::{Finding, Level};
use crate::output::{CommandResult, Output, escape, note};

/// Per category. One cause can affect every node or pod.
const MAX_FINDINGS: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Lists the address pools, the nodes' blocks and the owner of each address
    #[command(
        after_help = "Examples:\n  ambient ipam status\n  ambient ipam status --node node-a --output json\n\nThe exit status is 2 if an agent or a kind could not be read; the rest is still listed."
    )]
    Status(StatusArgs),
    /// Computes how many nodes and pods fit into a pool, without a cluster
    #[command(
        after_help = "Examples:\n  ambient ipam plan 10.244.0.0/16 --mask-size 26\n  ambient ipam plan 10.0.0.0/16 10.1.0.0/16 --mask-size 24 --nodes 400 --pods-per-node 110\n\nThe figures are for one block per node. The exit status is 1 if --nodes or --pods-per-node do not fit, and 2 if the pool is invalid."
    )]
    Plan(plan::Arguments),
}

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Only list this node and its addresses
    #[arg(long, value_parser = kubectl::name)]
    node: Option<String>,
    /// The namespace of the agents
    #[arg(long, value_parser = kubectl::name, default_value = "istio-system")]
    system_namespace: String,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    #[command(flatten)]
    cluster: Cluster,
}

pub(crate) fn run(action: &Action) -> CommandResult {
    let args = match action {
        Action::Plan(args) => return plan::run(args),
        Action::Status(args) => args,
    };
    let components = inventory::components(&args.cluster, &args.system_namespace)?;
    if components.is_empty() {
        note(format_args!(
            "address management is not installed in the namespace {}",
            args.system_namespace
        ));
    }
    let inventory = Inventory::read(&args.cluster, components, args.node.as_deref());
    let status = status::Status::new(&inventory, args.node.as_deref());
    status.errors.iter().for_each(note);
    let text = match args.output {
        Output::Table => status.table(),
        format @ (Output::Json | Output::Yaml) => format.data(&serde_json::json!(status)),
    };
    Ok((
        text,
        ExitCode::from(if status.errors.is_empty() { 0 } else { 2 }),
    ))
}

/// The findings for `ambient check`. There are none unless Culvert's own operator or agents are seen to be installed.
pub(crate) fn summary(ztunnels: &Ztunnels) -> Vec<Finding> {
    let components =
        inventory::components(&ztunnels.cluster, &ztunnels.system_namespace).unwrap_or_default();
    if components.is_empty() {
        return Vec::new();
    }
    let mut inventory = Inventory::read(&ztunnels.cluster, components, ztunnels.node.as_deref());
    inventory.read_users(&ztunnels.cluster);
    let replicas = ztunnels.mesh_pods().into_iter().flat_map(|it| it.replicas);
    inventory.control_plane = replicas.map(|pod| pod.variables).collect();
    findings(&inventory)
}

fn findings(inventory: &Inventory) -> Vec<Finding> {
    let mut findings = category(
        "ipam",
        pod_checks::components(inventory),
        "all components are ready",
    );
    if inventory.manages_pods() {
        let problems = [
            pod_checks::nodes(inventory),
            pod_checks::pools(inventory),
            object_checks::pods(inventory),
        ]
        .concat();
        findings.extend(category(
            "ipam pod addresses",
            problems,
            "no pool or node is exhausted or in conflict",
        ));
        let problems = [
            network_checks::probes(inventory),
            network_checks::policies(inventory),
            network_checks::tunnels(inventory),
        ]
        .concat();
        findings.extend(category(
            "ipam pod network",
            problems,
            "no probe between nodes fails",
        ));
    }
    if !inventory.bgp_configs.is_empty() {
        findings.extend(category(
            "ipam bgp",
            network_checks::bgp(inventory),
            "all sessions are established",
        ));
    }
    findings.extend(category(
        "ipam service addresses",
        service_checks::all(inventory),
        "no pool or Service reports a problem",
    ));
    findings
}

/// The most severe problems, or `healthy`.
fn category(name: &str, mut problems: Vec<(Level, String)>, healthy: &str) -> Vec<Finding> {
    problems.sort_by_key(|(level, _)| Reverse(*level));
    if let Some(&(level, _)) = problems.get(MAX_FINDINGS) {
        let omitted = problems.drain(MAX_FINDINGS..).count();
        problems.push((level, format!("and {omitted} more")));
    }
    if problems.is_empty() {
        problems.push((Level::Ok, healthy.to_owned()));
    }
    problems
        .into_iter()
        .map(|(level, message)| Finding::new(name, level, one_line(&message)))
        .collect()
}

/// Joins the lines of a message, without those that only point at a column.
fn one_line(message: &str) -> String {
    let lines = message.lines().map(str::trim);
    let lines = lines.filter(|line| line.chars().any(|c| c != '^'));
    escape(&lines.collect::<Vec<_>>().join(" "))
}
