// SPDX-License-Identifier: Apache-2.0
//! The workload selector of an Istio policy.

use crate::object::{Labels, Problem};

/// The workloads that a policy applies to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WorkloadScope {
    /// All workloads in its namespace, or in the mesh if it is in the root namespace.
    All,
    /// Workloads with these labels. Never empty.
    Selected(Labels),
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
