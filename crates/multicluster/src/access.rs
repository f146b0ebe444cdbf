// SPDX-License-Identifier: Apache-2.0
//! Istio's names for remote Secrets, and the rights that their credentials need.

use std::collections::{BTreeMap, BTreeSet};

use model::index::remote::KINDS;
use serde_json::{Value, json};

/// With the value `true`, this label marks a remote Secret.
pub const SECRET_LABEL: &str = cluster::kinds::Secret::REMOTE_LABEL;
/// The annotation of a remote Secret that names its cluster. Only tools read it.
pub const CLUSTER_ANNOTATION: &str = "networking.istio.io/cluster";
/// By convention, a remote Secret's name is this and the cluster's name.
pub const SECRET_PREFIX: &str = "istio-remote-secret-";
/// The service account with which other clusters read this one.
pub const READER_ACCOUNT: &str = "istio-reader-service-account";

/// The rules of the reader's ClusterRole.
pub fn reader_rules() -> Vec<Value> {
    let mut groups: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    let mut definitions = BTreeSet::new();
    for kind in KINDS {
        groups
            .entry(kind.group())
            .or_default()
            .insert(kind.plural());
        if !matches!(kind.group(), "" | "discovery.k8s.io") {
            definitions.insert(format!("{}.{}", kind.plural(), kind.group()));
        }
    }
    let watch = |(group, resources)| json!({"apiGroups": [group], "resources": resources, "verbs": ["list", "watch"]});
    let mut rules: Vec<Value> = groups.into_iter().map(watch).collect();
    // A kind whose CRD is not installed counts as empty.
    rules.push(json!({
        "apiGroups": ["apiextensions.k8s.io"], "resources": ["customresourcedefinitions"],
        "resourceNames": definitions, "verbs": ["get"],
    }));
    // To check that the clusters share a root.
    rules.push(json!({
        "apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["istio-ca-root-cert"], "verbs": ["get"],
    }));
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_installed_role_has_exactly_these_rules() {
        let manifest = include_str!("../../../deploy/multi-cluster/rbac.yaml");
        let mut objects = manifest
            .split("\n---\n")
            .map(|text| serde_saphyr::from_str::<Value>(text).unwrap());
        let role = objects.find(|object| {
            object["kind"] == "ClusterRole"
                && object["metadata"]["name"] == "istio-reader-clusterrole-istio-system"
        });
        assert_eq!(role.unwrap()["rules"], json!(reader_rules()));
    }
}
