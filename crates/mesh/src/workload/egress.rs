// SPDX-License-Identifier: Apache-2.0
//! What a pod may reach outside the cluster.

use serde::Serialize;

/// What happens to a connection that no ServiceEntry allows. Later variants are stricter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum EgressMode {
    Allow,
    /// It is allowed, and reported.
    Audit,
    Deny,
}

/// The egress modes that apply to a pod.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct EgressPolicy {
    /// The operator's. Only the objects of `entry_namespaces` count for it.
    pub mesh: EgressMode,
    /// That of the pod's namespace, whose own objects count for it too.
    pub namespace: EgressMode,
    pub entry_namespaces: Vec<String>,
    /// MeshConfig's `REGISTRY_ONLY`. It denies, and every object that the pod can see counts for it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub registry_only: bool,
}
