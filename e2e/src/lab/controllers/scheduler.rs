// SPDX-License-Identifier: Apache-2.0
//! Chooses a node for each pod that has none. Pure. Honours `nodeSelector`; affinities, taints and resources play no part.

use serde_json::{Value, json};

use super::snapshot::{Key, Snapshot, has_labels, owner, text};

/// Spreads the pods of one owner over the nodes; a tie goes to the node with fewer pods.
pub(super) fn reconcile(snapshot: &mut Snapshot) {
    for mut pod in snapshot.list("Pod") {
        let named = text(&pod, "/spec/nodeName");
        if !named.is_empty() {
            if !snapshot.objects.contains_key(&Key::new("Node", "", named)) {
                snapshot.report(
                    &pod,
                    format_args!("spec.nodeName: there is no Node {named}"),
                );
            }
            continue;
        }
        let load = |node: &String| {
            let pods = snapshot.all("Pod").map(|(_, other)| other);
            let there: Vec<&Value> = pods
                .filter(|other| other["spec"]["nodeName"] == *node)
                .collect();
            let is_sibling = |other: &Value| owner(other).is_some() && owner(other) == owner(&pod);
            (
                there.iter().filter(|other| is_sibling(other)).count(),
                there.len(),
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
