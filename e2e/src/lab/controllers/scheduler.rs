// SPDX-License-Identifier: Apache-2.0
//! Schedules pods that have no node. No I/O. Supports `nodeSelector`; ignores affinities, taints and resources.

use serde_json::{Value, json};

use super::snapshot::{Key, Snapshot, has_labels, owner, text};

/// Spreads the pods of one owner over the nodes; a tie goes to the node with fewer pods.
pub(super) fn reconcile(snapshot: &mut Snapshot) {
    for mut pod in snapshot.list("Pod") {
        let node_name = text(&pod, "/spec/nodeName");
        if !node_name.is_empty() {
            if !snapshot
                .objects
                .contains_key(&Key::new("Node", "", node_name))
            {
                snapshot.report(
                    &pod,
                    format_args!("spec.nodeName: there is no Node {node_name}"),
                );
            }
            continue;
        }
        let load = |node: &String| {
            let pods = snapshot.all("Pod").map(|(_, other)| other);
            let on_node: Vec<&Value> = pods
                .filter(|other| other["spec"]["nodeName"] == *node)
                .collect();
            let is_sibling = |other: &Value| owner(other).is_some() && owner(other) == owner(&pod);
            (
                on_node.iter().filter(|other| is_sibling(other)).count(),
                on_node.len(),
            )
        };
        let nodes = eligible_nodes(snapshot, &pod["spec"]);
        match nodes.into_iter().min_by_key(load) {
            Some(node) if pod["spec"].is_object() => {
                pod["spec"]["nodeName"] = json!(node);
                snapshot.objects.insert(Key::of(&pod), pod);
            }
            Some(_) => snapshot.report(&pod, "spec: is required"),
            None => snapshot.report(&pod, "spec.nodeSelector: matches no node"),
        }
    }
}

/// The nodes that a pod with this spec may run on.
pub(super) fn eligible_nodes(snapshot: &Snapshot, spec: &Value) -> Vec<String> {
    let nodes = snapshot.all("Node").filter(|(key, node)| {
        // A kubelet adds these to its Node.
        let mut labels = json!({"kubernetes.io/os": "linux", "kubernetes.io/hostname": key.name});
        for (name, value) in node["metadata"]["labels"].as_object().into_iter().flatten() {
            labels[name] = value.clone();
        }
        has_labels(&labels, &spec["nodeSelector"])
    });
    nodes.map(|(key, _)| key.name.clone()).collect()
}
