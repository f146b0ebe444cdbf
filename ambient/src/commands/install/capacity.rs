// SPDX-License-Identifier: Apache-2.0
//! Finds DaemonSets that request more than a node has, such as `100` CPUs for `100m`.
//!
//! A rollout deletes the old agent first, and a node without one starts no pods. Smaller requests are met by preemption.

use std::collections::BTreeMap;

use kinds::placement::Placement;
use kinds::quantity;
use serde_json::Value;

use super::disruption::NODES;
use super::objects::Id;
use super::plan::Plan;
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::json::{parse_leniently, text};
use crate::kubernetes::Node;

/// A quantity is a string or a number.
type Quantities = BTreeMap<String, Value>;

/// One line for each such DaemonSet.
pub(super) fn oversized_requests(cluster: &Cluster, plan: &Plan) -> Result<Vec<String>, Error> {
    let nodes: Vec<Node> = cluster.items(NODES)?;
    let mut harms = Vec::new();
    for object in &plan.objects {
        let id = Id::of(object);
        if id.kind != "DaemonSet" {
            continue;
        }

        let pod = &object["spec"]["template"]["spec"];
        let placement: Placement = parse_leniently(pod);
        let requests = parse_leniently(&pod["containers"][0]["resources"]["requests"]);
        let mut admitted = nodes.iter().filter(|node| placement.admits(&node.node));
        if let Some(shortage) = admitted.find_map(|node| shortage(node, &requests)) {
            harms.push(format!("{id} {shortage}"));
        }
    }
    Ok(harms)
}

fn shortage(node: &Node, requests: &Quantities) -> Option<String> {
    requests.iter().find_map(|(resource, requested)| {
        let requested = text(requested);
        let available = text(node.status.allocatable.get(resource)?);
        let node = node.node.name();
        (quantity::parse(&requested)? > quantity::parse(&available)?).then(|| {
            format!("requests {resource} {requested}, but the node {node} has {available}")
        })
    })
}
