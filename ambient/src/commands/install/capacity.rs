// SPDX-License-Identifier: Apache-2.0
//! Finds DaemonSets that request more than a node has, such as `100` CPUs for `100m`.
//!
//! A rollout deletes the old agent first, and a node without one starts no pods. Smaller requests are met by preemption.

use std::collections::BTreeMap;

use kinds::placement::{Node, Placement};
use kinds::quantity;
use serde::Deserialize;
use serde_json::Value;

use super::disruption::NODES;
use super::objects::Id;
use super::plan::Plan;
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::json::{parse_leniently, text};

/// A quantity is a string or a number.
type Quantities = BTreeMap<String, Value>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct SizedNode {
    #[serde(flatten)]
    node: Node,
    status: NodeStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeStatus {
    allocatable: Quantities,
}

/// One line for each such DaemonSet.
pub(super) fn oversized_requests(cluster: &Cluster, plan: &Plan) -> Result<Vec<String>, Error> {
    let nodes: Vec<SizedNode> = cluster.items(NODES)?;
    let mut harms = Vec::new();
    for object in &plan.objects {
        let id = Id::of(object);
        if id.kind != "DaemonSet" {
            continue;
        }

        let pod = &object["spec"]["template"]["spec"];
        let placement: Placement = parse_leniently(pod);
        let requests = parse_leniently(&pod["containers"][0]["resources"]["requests"]);
        let mut admitted = nodes.iter().filter(|sized| placement.admits(&sized.node));
        if let Some(shortage) = admitted.find_map(|node| node.shortage(&requests)) {
            harms.push(format!("{id} {shortage}"));
        }
    }
    Ok(harms)
}

impl SizedNode {
    fn shortage(&self, requests: &Quantities) -> Option<String> {
        requests.iter().find_map(|(resource, requested)| {
            let requested = text(requested);
            let available = text(self.status.allocatable.get(resource)?);
            let node = self.node.name();
            (quantity::parse(&requested)? > quantity::parse(&available)?).then(|| {
                format!("requests {resource} {requested}, but the node {node} has {available}")
            })
        })
    }
}
