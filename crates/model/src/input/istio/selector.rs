// SPDX-License-Identifier: Apache-2.0
//! The workload selector of an Istio policy.

use proto::security::Scope;

use super::defects::widened;
use super::target_refs::TargetRefs;
use crate::object::{Labels, Problem};

/// The workloads that a policy applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkloadScope {
    /// All workloads in its namespace, or in the mesh if it is in the root namespace.
    All,
    /// Workloads with these labels. Never empty.
    Selected(Labels),
}

impl WorkloadScope {
    /// Empty if it covers all workloads.
    pub(crate) fn labels(&self) -> &Labels {
        static NONE: Labels = Labels::new();
        self.selector().unwrap_or(&NONE)
    }

    /// `None` if it covers all workloads.
    pub(crate) fn selector(&self) -> Option<&Labels> {
        match self {
            Self::All => None,
            Self::Selected(labels) => Some(labels),
        }
    }

    /// The scope of a ztunnel's policy in this namespace.
    pub(crate) fn to_wire(&self, namespace: &str, root_namespace: &str) -> Scope {
        match self {
            Self::Selected(_) => Scope::WorkloadSelector,
            Self::All if namespace == root_namespace => Scope::Global,
            Self::All => Scope::Namespace,
        }
    }
}

/// The scope of a resource that can have `targetRefs` instead of a selector. None if it has only those. Invalid
/// labels are left out.
pub(crate) fn gateway_scope(
    selector: Option<&kinds::Selector>,
    references: TargetRefs<'_>,
) -> Option<WorkloadScope> {
    let is_targeted = references.0.is_some() || !references.1.is_empty();
    let selector = selector.map(widened);
    (selector.is_some() || !is_targeted).then(|| parse_scope(selector.as_ref(), &mut Vec::new()))
}

/// Parses a workload selector. An empty one selects all workloads, as elsewhere in Kubernetes. Invalid parts are
/// ignored, which widens the policy's scope rather than narrowing it.
pub(crate) fn parse_scope(
    selector: Option<&kinds::Selector>,
    problems: &mut Vec<Problem>,
) -> WorkloadScope {
    let Some(selector) = selector else {
        return WorkloadScope::All;
    };
    if selector.match_labels.is_empty() {
        problems.push(Problem::new(
            "spec.selector",
            "has no labels; the policy applies to all workloads of its scope",
        ));
        return WorkloadScope::All;
    }
    WorkloadScope::Selected(selector.match_labels.clone())
}
