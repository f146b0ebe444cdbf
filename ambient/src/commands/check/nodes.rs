// SPDX-License-Identifier: Apache-2.0
//! Node checks: each node's preflight report, where the mesh's pods run, and version skew among them. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::preflight::Report;

use super::{Finding, Level};
use crate::client::ztunnels::{MeshPods, Pod, QueryResult};

/// The command to run in a node agent's pod.
pub(crate) const PREFLIGHT: [&str; 5] = [
    "/redirect",
    "preflight",
    "--host-root=/host",
    "--in-cluster",
    "--output=json",
];

pub(crate) fn preflight(QueryResult { target, result }: &QueryResult<Report>) -> Vec<Finding> {
    let finding = |level, message| Finding::new(&format!("preflight {target}"), level, message);
    let report = match result {
        Ok(report) => report,
        // The user may lack `pods/exec`, and Istio's agent has no preflight.
        Err(error) => return vec![finding(Level::Warning, format!("can't be run: {error}"))],
    };
    let findings = report.findings.iter().map(|entry| {
        let change = entry
            .change
            .as_ref()
            .map(|change| format!("; change: {change}"));
        let message = format!(
            "{}: {}{}",
            entry.check,
            entry.message,
            change.unwrap_or_default()
        );
        finding(entry.level, message)
    });
    findings.collect()
}

/// Names the nodes whose agent or ztunnel is not ready, and warns of control plane replicas that share their node.
pub(crate) fn placement(pods: &MeshPods) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (component, pods, effect) in [
        (
            "node agent",
            &pods.agents,
            "the mesh's pods cannot start there",
        ),
        (
            "ztunnel",
            &pods.ztunnels,
            "the mesh's pods there have no connections",
        ),
    ] {
        // During an upgrade, a node has an old pod that is ready and a new one that is not.
        let unready = &nodes_of(pods.iter()) - &nodes_of(pods.iter().filter(|pod| pod.is_ready));
        findings.extend(unready.iter().map(|node| {
            let message = format!("the {component} on {node} is not ready, so {effect}");
            Finding::new("nodes", Level::Failure, message)
        }));
    }

    let used = Vec::from_iter(nodes_of(pods.replicas.iter()));
    if let [node] = used[..]
        && pods.replicas.iter().filter(|pod| pod.node == node).count() > 1
        && nodes_of(pods.agents.iter()).len() > 1
    {
        let message = format!(
            "all control plane replicas run on {node}; delete one of their pods, so that it moves to another node"
        );
        findings.push(Finding::new("nodes", Level::Warning, message));
    }
    findings
}

fn nodes_of<'p>(pods: impl Iterator<Item = &'p Pod>) -> BTreeSet<&'p str> {
    pods.map(|pod| &*pod.node)
        .filter(|node| !node.is_empty())
        .collect()
}

/// Compares image tags. An image referenced only by digest is skipped.
pub(crate) fn versions<'p>(pods: impl IntoIterator<Item = &'p Pod>) -> Vec<Finding> {
    let mut by_tag: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
    for pod in pods {
        let name = pod.image.split('@').next().unwrap_or_default();
        if let Some((_, tag)) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
            by_tag.entry(tag).or_default().push(pod);
        }
    }
    let findings = by_tag.iter().map(|(tag, pods)| {
        let message = format!("{} pods run {tag}", pods.len());
        match by_tag.len() {
            1 => Finding::new("versions", Level::Ok, message),
            _ => Finding::new(
                "versions",
                Level::Warning,
                format!("{message}, such as {}", pods[0].name),
            ),
        }
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::check::table;
    use crate::commands::check::tests::{no_response, response};

    #[test]
    fn a_nodes_findings_keep_their_level_and_the_setting_to_change() {
        let report = json!({"findings": [
            {"check": "DNS", "level": "ok", "message": "fine"},
            {"check": "Cilium", "level": "failure", "message": "renames", "change": "x=false"},
        ]});
        let expected = "preflight a\n  ok    DNS: fine\n  FAIL  Cilium: renames; change: x=false\n";
        assert_eq!(table(&preflight(&response(report))), expected);
        assert_eq!(preflight(&no_response())[0].level, Level::Warning);
    }

    /// An upper-case node has a pod that is not ready.
    fn placed(replicas: &str, agents: &str, ztunnels: &str) -> String {
        let pods = |nodes: &str| {
            Vec::from_iter(nodes.chars().map(|node| Pod {
                node: node.to_lowercase().to_string(),
                is_ready: node.is_lowercase(),
                ..Pod::default()
            }))
        };
        table(&placement(&MeshPods {
            replicas: pods(replicas),
            agents: pods(agents),
            ztunnels: pods(ztunnels),
        }))
    }

    #[test]
    fn a_node_without_a_ready_pod_of_a_component_fails() {
        assert_eq!(placed("ab", "ab", "aAb"), "");
        assert_eq!(
            placed("ab", "aB", "ab"),
            "nodes\n  FAIL  the node agent on b is not ready, so the mesh's pods cannot start there\n"
        );
        assert!(placed("ab", "ab", "Ab").contains("FAIL  the ztunnel on a "));
    }

    #[test]
    fn replicas_on_one_of_several_nodes_are_a_warning() {
        assert!(placed("aa", "ab", "ab").contains("warn  all control plane replicas run on a;"));
        assert_eq!(placed("aa", "a", "a"), "");
        assert_eq!(placed("a", "ab", "ab"), "");
    }

    #[test]
    fn several_versions_are_a_warning() {
        let output = |images: [&str; 3]| {
            table(&versions(&images.map(|image| Pod {
                name: "p".into(),
                image: image.into(),
                ..Pod::default()
            })))
        };
        let same = output(["a:1", "r:5000/b:1@sha256:0", "r:5000/c@sha256:0"]);
        assert_eq!(same, "versions\n  ok    2 pods run 1\n");
        assert!(output(["a:1", "b:1", "c:2"]).contains("warn  1 pods run 2, such as p"));
    }
}
