// SPDX-License-Identifier: Apache-2.0
//! Runs `redirect preflight` on every node, in a temporary DaemonSet with the node agent's image, mounts and capabilities.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use admin_api::preflight::{CNI_CONFIGURATION, Report};
use chart::NAMESPACE;
use kinds::placement::Placement;
use serde_json::{Value, json};

use super::disruption::NODES;
use super::objects::{self, Id};
use super::plan::Plan;
use super::rollout::{self, POLL_INTERVAL, Rollout};
use crate::client::admin::Error;
use crate::client::concurrently;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::client::ztunnels::QueryResult;
use crate::commands::check::{self, Finding, Level};
use crate::json::{extended, parse_leniently};
use crate::kubernetes::{Node, Pod};
use crate::output::note;

const NAME: &str = "culvert-preflight";
const RBAC: &str = "rbac.authorization.k8s.io/v1";

/// The temporary objects, which an interrupted run leaves behind.
pub(super) fn ids() -> [Id; 4] {
    [
        Id::new("v1", "ServiceAccount", NAMESPACE, NAME),
        Id::new(RBAC, "ClusterRole", "", NAME),
        Id::new(RBAC, "ClusterRoleBinding", "", NAME),
        Id::new("apps/v1", "DaemonSet", NAMESPACE, NAME),
    ]
}

/// The warnings and failures.
pub(super) fn run(
    cluster: &Cluster,
    plan: &Plan,
    timeout: Duration,
) -> Result<Vec<Finding>, Error> {
    if let Some(failure) = nodes_down(cluster, plan)? {
        return Ok(vec![failure]);
    }

    note(
        "running the preflight on the nodes; if you interrupt it, its pods stay until the next run",
    );
    objects::delete(cluster, &ids(), timeout)?;
    let findings =
        objects::apply(cluster, &manifests(plan)).and_then(|()| collect(cluster, plan, timeout));
    if let Err(error) = objects::delete(cluster, &ids(), timeout) {
        note(error);
    }
    findings
}

/// No DaemonSet completes while one of its nodes is down, and each such node counts against `maxUnavailable`.
fn nodes_down(cluster: &Cluster, plan: &Plan) -> Result<Option<Finding>, Error> {
    let placement: Placement = parse_leniently(&pod(plan)["spec"]);
    let nodes: Vec<Node> = cluster.items(NODES)?;
    let down = Vec::from_iter(
        nodes
            .iter()
            .filter(|node| node.status.is_down() && placement.admits(&node.node))
            .map(|node| node.node.name()),
    );

    let message = format!(
        "these nodes are down: {}; start or delete them, or add: --skip-preflight --no-wait --set cni.updateStrategy.rollingUpdate.maxUnavailable={}",
        down.join(", "),
        down.len() + 1
    );
    Ok((!down.is_empty()).then(|| Finding::new("preflight", Level::Failure, message)))
}

fn collect(cluster: &Cluster, plan: &Plan, timeout: Duration) -> Result<Vec<Finding>, Error> {
    let [.., daemon_set] = ids();
    let has_run = |rollout: &Rollout| {
        rollout.has_all_pods()
            && rollout
                .pods
                .iter()
                .all(|pod| pod.is_ready() || pod.is_unschedulable())
    };
    let mut rollout = rollout::watch(cluster, &daemon_set, timeout, |rollout| {
        has_run(rollout) || rollout.pods.iter().any(rollout::is_stuck)
    })?;
    if !has_run(&rollout) {
        rollout.pods.retain(|pod| !pod.is_unschedulable());
        return Ok(rollout.failures(cluster, "preflight"));
    }
    if rollout.pods.is_empty() {
        let message = "no node would run a node agent; check cni.nodeSelector, cni.affinity and cni.tolerations";
        return Ok(vec![Finding::new(
            "preflight",
            Level::Failure,
            message.to_owned(),
        )]);
    }

    rollout.pods.retain(Pod::is_ready);
    let mut findings = Vec::from_iter(unchecked_nodes(cluster, &rollout.pods)?);
    for (pod, report) in rollout.pods.iter().zip(concurrently(&rollout.pods, |pod| {
        report(cluster, pod, timeout)
    })) {
        let mut report = report?;
        if has_pod_network(plan) {
            // The install itself brings the primary CNI plugin.
            report
                .findings
                .retain(|finding| finding.check != CNI_CONFIGURATION);
        }
        findings.extend(check::preflight(&QueryResult {
            target: pod.spec.node_name.clone(),
            result: Ok(report),
        }));
    }

    findings.retain(|finding| finding.level != Level::Ok);
    if check::is_healthy(&findings) {
        findings.iter().for_each(|finding| {
            note(format_args!(
                "warning: {}: {}",
                finding.category, finding.message
            ))
        });
        note(format_args!(
            "the preflight passed on {} nodes",
            rollout.pods.len()
        ));
    }
    Ok(findings)
}

/// A warning that names the nodes without one of these pods.
fn unchecked_nodes(cluster: &Cluster, pods: &[Pod]) -> Result<Option<Finding>, Error> {
    let checked = BTreeSet::from_iter(pods.iter().map(|pod| &*pod.spec.node_name));
    let nodes: Vec<Node> = cluster.items(NODES)?;
    let unchecked = Vec::from_iter(
        nodes
            .iter()
            .map(|node| node.node.name())
            .filter(|name| !checked.contains(name)),
    );

    let message = format!(
        "these nodes are unchecked, because they are full or run no node agent: {}",
        unchecked.join(", ")
    );
    Ok((!unchecked.is_empty()).then(|| Finding::new("preflight", Level::Warning, message)))
}

/// The pod's log is empty until its checks have ended.
fn report(cluster: &Cluster, pod: &Pod, timeout: Duration) -> Result<Report, Error> {
    let start = Instant::now();
    loop {
        match cluster.get(&format!(
            "{NAMESPACES}/{NAMESPACE}/pods/{}/log",
            pod.metadata.name
        )) {
            Err(error) if !error.is_forbidden() && start.elapsed() < timeout => {
                std::thread::park_timeout(POLL_INTERVAL)
            }
            result => return result,
        }
    }
}

fn has_pod_network(plan: &Plan) -> bool {
    plan.record.has("DaemonSet", "ipam-agent")
}

fn manifests(plan: &Plan) -> [Value; 4] {
    let rule = |group, resource, name, verb| json!({"apiGroups": [group], "resources": [resource], "resourceNames": [name], "verbs": [verb]});
    let mut rules = vec![
        rule("", "configmaps", "cilium-config", "get"),
        rule("apps", "daemonsets", "calico-node", "get"),
        rule(
            "crd.projectcalico.org",
            "felixconfigurations",
            "default",
            "get",
        ),
    ];
    if plan.settings.openshift {
        rules.push(rule(
            "security.openshift.io",
            "securitycontextconstraints",
            "privileged",
            "use",
        ));
    }
    let grant = json!({
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": NAME},
        "subjects": [{"kind": "ServiceAccount", "namespace": NAMESPACE, "name": NAME}],
    });
    let spec = json!({"selector": {"matchLabels": {"app": NAME}}, "template": pod(plan)});

    let [account, role, binding, daemon_set] = ids().map(|id| id.manifest());
    [
        account,
        extended(role, json!({"rules": rules})),
        extended(binding, grant),
        extended(daemon_set, json!({"spec": spec})),
    ]
}

fn pod(plan: &Plan) -> Value {
    let mut arguments = vec![
        "preflight",
        "--host-root=/host",
        "--cni-bin-dir=/opt/cni/bin",
        "--agent-settings",
        "--output=json",
        "--keep-running",
    ];
    arguments.push(if has_pod_network(plan) {
        "--pod-network"
    } else {
        "--in-cluster"
    });

    let mut pod = plan.agent_command(NAME, &arguments);
    pod["spec"]["serviceAccountName"] = NAME.into();
    pod
}
