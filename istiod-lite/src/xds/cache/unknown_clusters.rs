// SPDX-License-Identifier: Apache-2.0
//! The remote clusters whose workloads a reconnecting client keeps, because this replica has not read them.

use std::collections::BTreeSet;

/// A set of remote clusters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UnknownClusters {
    /// These.
    Named(BTreeSet<String>),
    /// All but this replica's own, while the remote Secrets cannot be listed.
    AllExcept(String),
}

impl Default for UnknownClusters {
    fn default() -> Self {
        Self::Named(BTreeSet::new())
    }
}

impl UnknownClusters {
    /// Whether a resource is a workload of one of them, whose name is `CLUSTER/GROUP/KIND/…`.
    pub(super) fn has_workload(&self, name: &str) -> bool {
        let mut parts = name.split('/');
        parts.next().is_some_and(|cluster| self.contains(cluster))
            && matches!(
                parts.nth(1),
                Some("Pod" | "WorkloadEntry" | "EndpointSlice")
            )
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        match self {
            Self::Named(names) => Self::Named(
                names
                    .iter()
                    .filter(|name| other.contains(name))
                    .cloned()
                    .collect(),
            ),
            Self::AllExcept(_) => other.clone(),
        }
    }

    fn contains(&self, cluster: &str) -> bool {
        match self {
            Self::Named(names) => names.contains(cluster),
            Self::AllExcept(own) => own != cluster,
        }
    }
}
