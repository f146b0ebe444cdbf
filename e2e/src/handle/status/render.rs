// SPDX-License-Identifier: Apache-2.0
//! Renders a [`LabStatus`] as tables. Empty sections are omitted, and problems come last.

use super::resources::needs_attention;
use super::{LabStatus, PodStatus, ResourceStatus};
use crate::output::{Table, paragraph};

pub(crate) fn tables(status: &LabStatus) -> String {
    let mut nodes = Table::new("NODES", &["NAME", "ADDRESS", "PODS"]);
    for node in &status.nodes {
        nodes.row(&[&node.name, &node.address, &node.pods.to_string()], []);
    }
    let mut daemons = Table::new(
        "DAEMONS",
        &["NAME", "LOCATION", "PID", "RESTARTS", "HEALTH"],
    );
    for daemon in &status.daemons {
        let pid = daemon.pid.map(|pid| pid.to_string()).unwrap_or_default();
        daemons.row(
            &[
                &daemon.name,
                &daemon.location,
                &pid,
                &daemon.restarts.to_string(),
                &daemon.health,
            ],
            [],
        );
    }
    let mut workloads = Table::new("WORKLOADS", &["KIND", "NAME", "READY"]);
    for workload in &status.workloads {
        let ready = format!("{}/{}", workload.ready, workload.desired);
        workloads.row(&[&workload.kind, &workload.name, &ready], []);
    }
    let mut services = Table::new(
        "SERVICES",
        &["NAME", "ADDRESS", "PORTS", "SELECTOR", "CONDITIONS"],
    );
    for service in &status.services {
        let states = states(&service.conditions);
        let address = match &service.external_address {
            Some(external) => format!("{}, external {external}", service.address),
            None => service.address.clone(),
        };
        let cells = [
            &service.name,
            &address,
            &service.ports,
            &service.selector,
            &states,
        ];
        services.row(
            &cells.map(String::as_str),
            notes(&service.conditions, service.broken.as_deref()),
        );
    }
    let tables = [
        nodes,
        daemons,
        workloads,
        pods(&status.pods),
        services,
        resources("SERVICE ENTRIES", "HOSTS", &status.service_entries),
        resources("GATEWAYS", "CLASS", &status.gateways),
        resources("ROUTES", "FOR", &status.routes),
        resources("POLICIES", "SUMMARY", &status.policies),
    ];
    let mut text: String = tables.iter().map(Table::render).collect();
    text += if status.problems.is_empty() {
        "No problems.\n"
    } else {
        "PROBLEMS\n"
    };
    text.extend(
        status
            .problems
            .iter()
            .map(|problem| paragraph("  ", problem)),
    );
    text
}

fn pods(pods: &[PodStatus]) -> Table {
    let mut table = Table::new(
        "PODS",
        &[
            "NAME",
            "NODE",
            "ADDRESS",
            "REDIRECTION",
            "ACCOUNT",
            "STATUS",
        ],
    );
    for pod in pods {
        let redirection = if pod.redirection.is_empty() {
            "none"
        } else {
            &pod.redirection
        };
        let account = pod.identity.rsplit('/').next().unwrap_or_default();
        let mut state = if pod.ready {
            "ready".to_owned()
        } else {
            pod.phase.clone()
        };
        if !pod.stand_ins.is_empty() {
            state = format!("{state}, stand-in: {}", pod.stand_ins.join(","));
        }
        let reason = (!pod.ready).then(|| {
            pod.message
                .clone()
                .unwrap_or_else(|| "not ready".to_owned())
        });
        let notes = reason.into_iter().chain(notes(&[], pod.broken.as_deref()));
        table.row(
            &[&pod.name, &pod.node, &pod.ip, redirection, account, &state],
            notes,
        );
    }
    table
}

fn resources(title: &'static str, summary: &str, resources: &[ResourceStatus]) -> Table {
    let mut table = Table::new(title, &["KIND", "NAME", summary, "CONDITIONS"]);
    for resource in resources {
        table.row(
            &[
                &resource.kind,
                &resource.name,
                &resource.summary,
                &states(&resource.conditions),
            ],
            notes(&resource.conditions, resource.broken.as_deref()),
        );
    }
    table
}

/// `TYPE=STATUS` of each condition. Those of a listener appear only in the notes, with its name.
fn states(conditions: &[String]) -> String {
    let is_of_listener = |condition: &&String| {
        let suffix = condition.rsplit_once(" (listener ");
        suffix.is_some_and(|(_, name)| name.ends_with(')') && !name.contains(' '))
    };
    let states = conditions
        .iter()
        .filter(|condition| !is_of_listener(condition))
        .filter_map(|condition| condition.split(' ').next());
    states
        .map(|state| state.trim_start_matches("istio.io/"))
        .collect::<Vec<_>>()
        .join(" ")
}

fn notes(conditions: &[String], broken: Option<&str>) -> Vec<String> {
    let failed = conditions
        .iter()
        .filter(|condition| needs_attention(condition));
    let outdated =
        broken.map(|error| format!("last good version, as its manifest is broken: {error}"));
    failed.cloned().chain(outdated).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listeners_condition_is_shown_only_with_its_name() {
        let of_listener = "Programmed=False Invalid no certificate (listener https)";
        let conditions = ["Programmed=True Programmed", of_listener].map(str::to_owned);
        assert_eq!(states(&conditions), "Programmed=True");
        assert_eq!(notes(&conditions, None), [of_listener]);
    }
}
