// SPDX-License-Identifier: Apache-2.0
//! Removes the CNI plugin from the nodes whose agent cannot. Left there, it would keep new pods from starting.
//!
//! A ready agent cleans its node when it exits. Each other node gets a pod that runs `redirect uninstall`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use chart::NAMESPACE;
use kinds::placement::{Node, Placement};
use serde_json::{Value, json};

use super::disruption::NODES;
use super::objects::{self, Id};
use super::plan::Plan;
use super::record::Record;
use super::rollout::{POLL_INTERVAL, is_stuck};
use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::commands::check::{Finding, Level};
use crate::json::{extended, parse_leniently};
use crate::kubernetes::Pod;
use crate::output::note;

const NAME: &str = "culvert-cleanup";

pub(super) struct NodeCleanup {
    /// The pod that runs on each of the nodes.
    template: Value,
    pub(super) nodes: Vec<String>,
}

impl NodeCleanup {
    /// Finds the nodes that have no ready agent. `None` if there is none.
    pub(super) fn plan(cluster: &Cluster, record: &Record) -> Result<Option<Self>, Error> {
        let mut recorded = record.objects.iter().map(|entry| &entry.id);
        let Some(agent) =
            recorded.find(|id| id.is_workload() && id.name.starts_with("istio-cni-node"))
        else {
            return Ok(None);
        };
        let agents = pods(cluster, "k8s-app", &agent.name)?;
        let served = BTreeSet::from_iter(
            agents
                .iter()
                .filter(|pod| pod.is_ready())
                .map(|pod| &*pod.spec.node_name),
        );
        let mut nodes: Vec<Node> = cluster.items(NODES)?;
        nodes.retain(|node| !served.contains(node.name()));
        if nodes.is_empty() {
            return Ok(None);
        }

        // From the recorded values, because an edit of the DaemonSet may be what has broken the agent.
        let plan = Plan::of_record(cluster, record)?;
        let placement: Placement = parse_leniently(&plan.agent_template()["spec"]);
        nodes.retain(|node| placement.admits(node));

        let mut template =
            plan.agent_command(NAME, &["uninstall", "--cni-net-dir=/host/etc/cni/net.d"]);
        template["spec"]["restartPolicy"] = "Never".into();
        template["spec"]["automountServiceAccountToken"] = false.into();
        let nodes = Vec::from_iter(nodes.iter().map(|node| node.name().to_owned()));
        Ok((!nodes.is_empty()).then_some(Self { template, nodes }))
    }

    /// Returns a failure for each node that is not cleaned.
    pub(super) fn run(&self, cluster: &Cluster, timeout: Duration) -> Result<Vec<Finding>, Error> {
        note(format_args!(
            "cleaning {} nodes that had no ready node agent",
            self.nodes.len()
        ));
        objects::delete(cluster, &leftovers(cluster)?, timeout)?;
        let manifests = self
            .nodes
            .iter()
            .enumerate()
            .map(|(index, node)| self.pod(index, node));
        objects::apply(cluster, &Vec::from_iter(manifests))?;

        let start = Instant::now();
        let ended = loop {
            let pods = pods(cluster, "app", NAME)?;
            if pods.iter().all(|pod| pod.has_ended() || is_stuck(pod)) || start.elapsed() >= timeout
            {
                break pods;
            }
            std::thread::park_timeout(POLL_INTERVAL);
        };

        let failures = self.nodes.iter().filter_map(|node| {
            let pod = ended.iter().find(|pod| pod.spec.node_name == *node);
            let cause = match pod {
                Some(pod) if pod.status.phase == "Succeeded" => return None,
                Some(pod) => failure_cause(cluster, pod),
                None => "its pod was deleted".to_owned(),
            };
            Some(Finding::new(
                "nodes",
                Level::Failure,
                format!("{node} is not cleaned: {cause}"),
            ))
        });
        let failures = failures.collect();
        objects::delete(cluster, &leftovers(cluster)?, timeout)?;
        Ok(failures)
    }

    fn pod(&self, index: usize, node: &str) -> Value {
        let mut pod = extended(
            self.template.clone(),
            json!({"apiVersion": "v1", "kind": "Pod"}),
        );
        pod["metadata"]["namespace"] = NAMESPACE.into();
        pod["metadata"]["name"] = format!("{NAME}-{index}").into();
        pod["spec"]["nodeName"] = node.into();
        pod
    }
}

/// The pods of this run or of an interrupted one.
pub(super) fn leftovers(cluster: &Cluster) -> Result<Vec<Id>, Error> {
    let id = |pod: &Pod| Id::new("v1", "Pod", NAMESPACE, &pod.metadata.name);
    Ok(pods(cluster, "app", NAME)?.iter().map(id).collect())
}

fn pods(cluster: &Cluster, label: &str, value: &str) -> Result<Vec<Pod>, Error> {
    cluster.items(&format!(
        "{NAMESPACES}/{NAMESPACE}/pods?labelSelector={label}%3D{value}"
    ))
}

fn failure_cause(cluster: &Cluster, pod: &Pod) -> String {
    if let Some(state) = pod.waiting() {
        return format!("{}: {}", state.reason, state.message);
    }
    if !pod.has_ended() {
        return "its pod has not run; check that the node is up".to_owned();
    }
    let log = cluster.text(&[
        "logs",
        "--namespace",
        NAMESPACE,
        "--tail=1",
        &pod.metadata.name,
    ]);
    log.unwrap_or_else(|error| error.cause).trim().to_owned()
}
