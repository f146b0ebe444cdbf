// SPDX-License-Identifier: Apache-2.0
//! Policy dry run: reports how a policy would have affected the connections of the last few minutes. No I/O.
//!
//! Each pod keeps the policy-relevant attributes of its recent connections: peer identity, original client, source
//! address and port. They are evaluated twice, with the current policies and with the candidate enforced. The report
//! counts and lists the connections whose decision would change.

use std::collections::BTreeMap;
use std::sync::Arc;

use admin_api::dry_run::{Change, ChangedConnections, ZtunnelResult};
use mesh::policy::PolicyScope;
use mesh::{Policy, PolicySet, Workload};
use proxy_core::dry_run::keep_most_frequent;

/// The policies to evaluate in a dry run.
#[derive(Debug)]
pub(crate) enum DryRunCandidates {
    /// The policies that are marked as dry-run.
    Marked,
    /// A policy that is not installed. If it has a workload selector, `workloads` lists the selected UIDs.
    Given {
        policy: Arc<Policy>,
        workloads: Vec<String>,
    },
}

impl DryRunCandidates {
    /// The candidates that apply to a workload whose policies are `current`.
    pub(crate) fn for_workload(
        &self,
        workload: &Workload,
        current: &PolicySet,
    ) -> Vec<Arc<Policy>> {
        match self {
            Self::Marked => current.dry_run_policies().to_vec(),
            Self::Given { policy, workloads } => {
                let applies = match policy.scope {
                    PolicyScope::Global => true,
                    PolicyScope::Namespace if policy.namespace.is_empty() => true,
                    PolicyScope::Namespace => policy.namespace == workload.namespace,
                    PolicyScope::WorkloadSelector => {
                        workloads.iter().any(|uid| **uid == *workload.uid)
                    }
                };
                applies.then(|| Arc::clone(policy)).into_iter().collect()
            }
        }
    }
}

/// How a decision changes, from whether the connection is allowed now and with the candidate enforced.
pub(crate) fn change_between(current: bool, proposed: bool) -> Change {
    match (current, proposed) {
        (true, false) => Change::WouldDeny,
        (false, true) => Change::WouldAllow,
        _ => Change::None,
    }
}

/// The dry-run results, by policy "namespace/name".
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DryRunReport(BTreeMap<String, ZtunnelResult>);

impl DryRunReport {
    /// Counts one more pod and its evicted connections for a policy, and returns that policy's report.
    pub(crate) fn add_pod(&mut self, policy: &Policy, evicted: u32) -> &mut ZtunnelResult {
        let policy_report = self.0.entry(policy.key().to_string()).or_default();
        policy_report.pods += 1;
        policy_report.evicted += u64::from(evicted);
        policy_report
    }

    /// Sorts each policy's changes by frequency and keeps the most frequent.
    #[must_use]
    pub(crate) fn finish(mut self) -> BTreeMap<String, ZtunnelResult> {
        for policy_report in self.0.values_mut() {
            keep_most_frequent(&mut policy_report.changes, |group| {
                let tie_breaker = (group.pod.clone(), group.source.clone(), group.port);
                (group.count, tie_breaker)
            });
        }
        self.0
    }
}

/// Counts `count` connections, and lists them if their decision would change.
pub(crate) fn add_connections(
    result: &mut ZtunnelResult,
    change: Change,
    count: u32,
    describe: impl FnOnce() -> ChangedConnections,
) {
    let added = u64::from(count);
    result.connections += added;
    match change {
        Change::None | Change::MightDeny => return,
        Change::WouldDeny => result.would_deny += added,
        Change::WouldAllow => result.would_allow += added,
    }
    result.changes.push(describe());
}

#[cfg(test)]
mod tests {
    use mesh::policy::{Action, Enforcement};

    use super::*;

    fn policy(namespace: &str, scope: PolicyScope) -> Arc<Policy> {
        Arc::new(Policy {
            name: "p".into(),
            namespace: namespace.into(),
            scope,
            action: Action::Deny,
            rules: vec![],
            enforcement: Enforcement::Enforced,
            sources: mesh::policy::Sources::default(),
            at_waypoints: None,
            request_rules: None,
            guard: None,
            whole: None,
        })
    }

    #[test]
    fn policy_applies_according_to_its_scope() {
        let id = "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap();
        let web = Workload::new("c1//Pod/shop/web", "shop", id);
        for (namespace, scope, workloads, applies) in [
            ("root", PolicyScope::Global, &[][..], true),
            ("shop", PolicyScope::Namespace, &[], true),
            ("", PolicyScope::Namespace, &[], true),
            ("other", PolicyScope::Namespace, &[], false),
            ("shop", PolicyScope::WorkloadSelector, &[], false),
            (
                "shop",
                PolicyScope::WorkloadSelector,
                &["c1//Pod/shop/web"],
                true,
            ),
            (
                "shop",
                PolicyScope::WorkloadSelector,
                &["c1//Pod/shop/db"],
                false,
            ),
        ] {
            let given = DryRunCandidates::Given {
                policy: policy(namespace, scope),
                workloads: workloads.iter().map(ToString::to_string).collect(),
            };
            let found = given.for_workload(&web, &PolicySet::default());
            assert_eq!(
                found.len(),
                usize::from(applies),
                "{namespace} {scope:?} {workloads:?}"
            );
        }
    }

    #[test]
    fn changes_are_sorted_by_frequency_and_all_are_counted() {
        let mut report = DryRunReport::default();
        let policy_report = report.add_pod(&policy("shop", PolicyScope::Global), 3);
        for count in 1..=150 {
            let change = change_between(true, count % 2 == 0);
            add_connections(policy_report, change, count, || ChangedConnections {
                source: None,
                caller: None,
                source_ip: [10, 0, 0, 1].into(),
                pod: "shop/web".into(),
                port: 80,
                count,
                change,
                reason: "denied".into(),
            });
        }
        assert_eq!(change_between(false, true), Change::WouldAllow);
        let finished = report.finish();
        let policy_report = &finished["shop/p"];
        let (all, odd) = ((1..=150).sum::<u64>(), (1..=150).step_by(2).sum::<u64>());
        assert_eq!(
            (policy_report.connections, policy_report.would_deny),
            (all, odd)
        );
        assert_eq!((policy_report.would_allow, policy_report.evicted), (0, 3));
        assert_eq!(policy_report.changes.len(), 75);
        assert_eq!(policy_report.changes[0].count, 149);
    }
}
