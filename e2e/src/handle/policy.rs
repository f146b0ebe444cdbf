// SPDX-License-Identifier: Apache-2.0
//! Waits for configuration to reach a ztunnel, and checks denials.
//!
//! A denial test has two steps: wait until the config dump shows the policy, then require every attempt to be denied.
//! Policies are named by their key, `namespace/name`; pods by `namespace/name` too.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{Access, HANG_TIMEOUT, eventually};
use crate::topology::{Layout, Node};
use crate::traffic::{Outcome, Report};

/// How many attempts a denial test makes.
pub const DENIAL_ATTEMPTS: usize = 3;

/// The key of the policy that a STRICT PeerAuthentication attaches to a workload.
pub const STRICT_POLICY: &str = "istio-system/istio_converted_static_strict";

impl Access {
    /// The config dump of a node's ztunnel.
    pub fn config_dump(&self, node: Node) -> Result<Value> {
        let report = self.traffic(node.name(), &["get", "127.0.0.1:15000", "/config_dump"])?;
        ensure!(
            report.is_done(),
            "config dump of {node}: {}",
            report.outcome
        );
        serde_json::from_str(&report.answer.unwrap_or_default())
            .with_context(|| format!("config dump of {node}"))
    }

    /// Waits until `check` accepts the config dump of a node's ztunnel.
    pub fn wait_for_config<T>(
        &self,
        node: Node,
        what: &str,
        mut check: impl FnMut(&Value) -> Result<T>,
    ) -> Result<T> {
        eventually(&format!("{node}'s ztunnel: {what}"), HANG_TIMEOUT, || {
            check(&self.config_dump(node)?)
        })
    }

    /// Waits until the ztunnel of `node` knows `pod` and `wanted` accepts the workload's entry in the config dump.
    pub fn wait_for_workload(
        &self,
        node: Node,
        pod: &str,
        wanted: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        self.wait_for_config(node, &format!("workload {pod}"), |dump| {
            let workload = entry(dump, "workloads", pod)?;
            ensure!(wanted(workload), "it is {workload}");
            Ok(())
        })
    }

    /// Waits until the ztunnel of `node` no longer knows `pod`.
    pub fn wait_for_no_workload(&self, node: Node, pod: &str) -> Result<()> {
        self.wait_for_config(node, &format!("workload {pod} is gone"), |dump| {
            ensure!(entry(dump, "workloads", pod).is_err(), "it is still known");
            Ok(())
        })
    }

    /// Waits until both ztunnels of a single cluster know that `pod` accepts HBONE. A ztunnel that does not know it yet
    /// sends plaintext.
    pub fn wait_for_mesh_member(&self, pod: &str) -> Result<()> {
        Node::ALL.into_iter().try_for_each(|node| {
            self.wait_for_workload(node, pod, |workload| workload["protocol"] == "HBONE")
        })
    }

    /// Waits until each ztunnel lists as healthy every ready pod that the control plane pushes to it unasked.
    pub fn wait_for_ready_pods(&self) -> Result<()> {
        let one_cluster = self.state().read_record()?.layout == Layout::OneCluster;
        Node::ALL.into_iter().try_for_each(|node| {
            self.wait_for_config(node, "all ready pods are healthy", |dump| {
                let whole_mesh = one_cluster && dump["config"]["xdsOnDemand"] != "true";
                for pod in self.state().pods()? {
                    let ready =
                        !pod.containers.is_empty() && pod.containers.iter().all(|it| it.ready);
                    if ready && !pod.host_network && (whole_mesh || pod.node == node) {
                        let workload = entry(dump, "workloads", &pod.pod.to_string())?;
                        ensure!(workload["status"] == "Healthy", "{workload}");
                    }
                }
                Ok(())
            })
        })
    }

    /// Waits until the ztunnel on the pod's node has a new policy and applies it to the pod.
    pub fn wait_for_policy(&self, pod: &str, key: &str) -> Result<()> {
        self.wait_for_policy_matching(pod, key, |_| true)
    }

    /// As [`Self::wait_for_policy`], for a changed policy: `current` recognises the new form in the config dump.
    pub fn wait_for_policy_matching(
        &self,
        pod: &str,
        key: &str,
        current: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        let what = format!("policy {key} applies to {pod}");
        self.wait_for_config(self.pod(pod)?.node, &what, |dump| {
            let workload = entry(dump, "workloads", pod)?;
            let policy = entry(dump, "policies", key)?;
            ensure!(
                names(workload, key) || covers(policy, workload),
                "the workload is {workload}"
            );
            ensure!(current(policy), "the policy is {policy}");
            Ok(())
        })
    }

    /// Waits until the ztunnel on the pod's node no longer applies a policy to the pod.
    pub fn wait_for_no_policy(&self, pod: &str, key: &str) -> Result<()> {
        let what = format!("policy {key} no longer applies to {pod}");
        self.wait_for_config(self.pod(pod)?.node, &what, |dump| {
            let workload = entry(dump, "workloads", pod)?;
            ensure!(!names(workload, key), "the workload still names it");
            let covered = entry(dump, "policies", key).is_ok_and(|policy| covers(policy, workload));
            ensure!(!covered, "its scope still includes the workload");
            Ok(())
        })
    }

    /// Runs a traffic client [`DENIAL_ATTEMPTS`] times. Every connection must be refused, reset or closed before a byte
    /// comes back.
    pub fn require_denied(&self, place: &str, arguments: &[&str]) -> Result<Vec<Report>> {
        every_attempt(|| {
            let report = self.traffic(place, arguments)?;
            let ended = matches!(
                report.outcome,
                Outcome::Reset | Outcome::Closed | Outcome::Refused
            );
            ensure!(
                ended && report.received == 0,
                "`{}` from {place} was not denied: {report:?}",
                arguments.join(" ")
            );
            Ok(report)
        })
    }
}

/// Runs a check [`DENIAL_ATTEMPTS`] times; the first failure is the error.
pub fn every_attempt<T>(mut check: impl FnMut() -> Result<T>) -> Result<Vec<T>> {
    (1..=DENIAL_ATTEMPTS)
        .map(|number| check().with_context(|| format!("attempt {number} of {DENIAL_ATTEMPTS}")))
        .collect()
}

/// The entry `namespace/name` in one of the dump's lists.
fn entry<'a>(dump: &'a Value, list: &str, key: &str) -> Result<&'a Value> {
    let (namespace, name) = key
        .split_once('/')
        .with_context(|| format!("`{key}` is not namespace/name"))?;
    let mut entries = dump[list].as_array().into_iter().flatten();
    entries
        .find(|entry| entry["namespace"] == namespace && entry["name"] == name)
        .with_context(|| format!("{key} is not among its {list}"))
}

/// Whether the workload lists the policy, as it does those that have a selector.
fn names(workload: &Value, key: &str) -> bool {
    let keys = workload["authorizationPolicies"].as_array();
    keys.into_iter().flatten().any(|named| named == key)
}

/// Whether the policy applies to the workload by its scope alone.
fn covers(policy: &Value, workload: &Value) -> bool {
    policy["scope"] == "Global"
        || policy["scope"] == "Namespace" && policy["namespace"] == workload["namespace"]
}
