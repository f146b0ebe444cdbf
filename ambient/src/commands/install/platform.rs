// SPDX-License-Identifier: Apache-2.0
//! Recognizes the Kubernetes distribution from its version and its nodes. Pure.

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::kubernetes::Object;

pub(super) type Node = Object<IgnoredAny, NodeStatus>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct NodeStatus {
    node_info: NodeInfo,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct NodeInfo {
    container_runtime_version: String,
}

/// The chart's `platform`. `None` where the default directories apply.
pub(super) fn detect(version: &str, node: &Node) -> Option<&'static str> {
    let has_label = |key| node.metadata.label(key).is_some();
    // With another CNI, k3s uses the default directories. So does minikube with another runtime.
    let is_k3s = version.contains("+k3s")
        && node
            .metadata
            .annotation("flannel.alpha.coreos.com/backend-type")
            .is_some();
    let uses_docker = node
        .status
        .node_info
        .container_runtime_version
        .starts_with("docker:");

    let signs = [
        ("openshift", has_label("node.openshift.io/os_id")),
        ("gke", version.contains("-gke")),
        ("eks", version.contains("-eks-")),
        ("aks", has_label("kubernetes.azure.com/cluster")),
        ("k3d", is_k3s && node.metadata.name.starts_with("k3d-")),
        ("k3s", is_k3s),
        ("microk8s", has_label("microk8s.io/cluster")),
        ("minikube", has_label("minikube.k8s.io/name") && uses_docker),
    ];
    signs
        .into_iter()
        .find_map(|(platform, matches)| matches.then_some(platform))
}

/// Major, minor and patch of a version such as `v1.34.3+k3s1`. A missing one is 0.
pub(super) fn version_numbers(version: &str) -> [u32; 3] {
    let mut numbers = version
        .trim_start_matches('v')
        .split(['.', '-', '+'])
        .map_while(|number| number.parse().ok());
    std::array::from_fn(|_| numbers.next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::parse_leniently;

    #[test]
    fn distributions_are_recognized() {
        let flannel = json!({"flannel.alpha.coreos.com/backend-type": "vxlan"});
        for (version, metadata, expected) in [
            ("v1.34.3", json!({"annotations": flannel}), None),
            ("v1.33.5-gke.1080000", json!({}), Some("gke")),
            ("v1.33.5-eks-113cf36", json!({}), Some("eks")),
            ("v1.33.5+k3s1", json!({"annotations": flannel}), Some("k3s")),
            (
                "v1.33.5+k3s1",
                json!({"annotations": flannel, "name": "k3d-a-server-0"}),
                Some("k3d"),
            ),
            ("v1.33.5+k3s1", json!({}), None),
            (
                "v1.32.9",
                json!({"labels": {"node.openshift.io/os_id": "rhel"}}),
                Some("openshift"),
            ),
            (
                "v1.34.0",
                json!({"labels": {"minikube.k8s.io/name": "minikube"}}),
                None,
            ),
        ] {
            assert_eq!(
                detect(version, &parse_leniently(&json!({"metadata": metadata}))),
                expected,
                "{version} {metadata}"
            );
        }
    }
}
