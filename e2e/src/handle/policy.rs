// SPDX-License-Identifier: Apache-2.0
//! Waits for configuration to reach a ztunnel, and checks denials.
//!
//! A denial test has two steps: wait until the config dump shows the policy, then require every attempt to be denied.
//! Policies are named by their key, `namespace/name`; pods by `namespace/name` too.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::{HANG_TIMEOUT, LabHandle, eventually};
use crate::topology::{Layout, Node};
use crate::workloads::traffic::{Outcome, Report};

/// How many attempts a denial test makes.
pub(crate) const DENIAL_ATTEMPTS: usize = 3;

/// The key of the policy that a STRICT PeerAuthentication attaches to a workload.
pub const STRICT_POLICY: &str = "istio-system/istio_converted_static_strict";

impl LabHandle {
    /// The config dump of a node's ztunnel.
    pub fn config_dump(&self, node: Node) -> Result<Value> {
        let report = self.traffic(
            &self.proxy_location(node),
            &["get", "127.0.0.1:15000", "/config_dump"],
        )?;
        ensure!(
            report.is_done(),
            "config dump of {node}: {}",
            report.outcome
        );
        serde_json::from_str(&report.response.unwrap_or_default())
            .with_context(|| format!("config dump of {node}"))
    }

    /// Waits until `check` accepts the config dump of a node's ztunnel.
    pub fn wait_for_config<T>(
        &self,
        node: Node,
        description: &str,
        mut check: impl FnMut(&Value) -> Result<T>,
    ) -> Result<T> {
        eventually(
            &format!("{node}'s ztunnel: {description}"),
            HANG_TIMEOUT,
            || check(&self.config_dump(node)?),
        )
    }

    /// Waits until the ztunnel of `node` knows `pod` and `predicate` accepts the workload's entry in the config dump.
    pub fn wait_for_workload(
        &self,
        node: Node,
        pod: &str,
        predicate: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        self.wait_for_config(node, &format!("workload {pod}"), |dump| {
            let workload = entry(dump, "workloads", pod)?;
            ensure!(predicate(workload), "it is {workload}");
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

    /// Waits until each ztunnel lists as healthy every ready pod that it receives without an on-demand subscription.
    pub fn wait_for_ready_pods(&self) -> Result<()> {
        let one_cluster = self.state().read_record()?.layout == Layout::OneCluster;
        Node::ALL.into_iter().try_for_each(|node| {
            self.wait_for_config(node, "all ready pods are healthy", |dump| {
                let whole_mesh = one_cluster
                    && ![serde_json::json!(true), serde_json::json!("true")]
                        .contains(&dump["config"]["xdsOnDemand"]);
                for pod in self.state().pods()? {
                    let ready = !pod.containers.is_empty()
                        && pod.containers.iter().all(|container| container.ready);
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
        let description = format!("policy {key} applies to {pod}");
        self.wait_for_config(self.pod(pod)?.node, &description, |dump| {
            let workload = entry(dump, "workloads", pod)?;
            let policy = entry(dump, "policies", key)?;
            ensure!(
                lists_policy(workload, key) || in_scope(policy, workload),
                "the workload is {workload}"
            );
            ensure!(current(policy), "the policy is {policy}");
            Ok(())
        })
    }

    /// Waits until the ztunnel on the pod's node no longer applies a policy to the pod.
    pub fn wait_for_no_policy(&self, pod: &str, key: &str) -> Result<()> {
        let description = format!("policy {key} no longer applies to {pod}");
        self.wait_for_config(self.pod(pod)?.node, &description, |dump| {
            let workload = entry(dump, "workloads", pod)?;
            ensure!(!lists_policy(workload, key), "the workload still lists it");
            let covered =
                entry(dump, "policies", key).is_ok_and(|policy| in_scope(policy, workload));
            ensure!(!covered, "its scope still includes the workload");
            Ok(())
        })
    }

    /// Restarts the control plane with further variables, as lines of `NAME=VALUE`.
    pub fn restart_control_plane_with(&self, variables: &str) -> Result<()> {
        let file = self.state().control_plane_environment();
        let earlier = std::fs::read_to_string(&file).unwrap_or_default();
        std::fs::write(&file, format!("{earlier}\n{variables}\n"))
            .with_context(|| format!("cannot write {}", file.display()))?;
        self.kill(self.state().cluster().daemon())
    }

    /// Restarts the control plane with NetworkPolicy enforcement, and waits until both ztunnels follow.
    pub fn enforce_network_policy(&self) -> Result<()> {
        self.restart_control_plane_with("ENFORCE_NETWORK_POLICY=true")?;
        Node::ALL.into_iter().try_for_each(|node| {
            self.wait_for_config(node, "NetworkPolicy is enforced", |dump| {
                ensure!(dump["enforcesNetworkPolicy"] == true, "it is not");
                Ok(())
            })
        })
    }

    /// Waits until both ztunnels have a NetworkPolicy.
    pub fn wait_for_network_policy(&self, key: &str) -> Result<()> {
        Node::ALL.into_iter().try_for_each(|node| {
            self.wait_for_config(node, &format!("NetworkPolicy {key}"), |dump| {
                let keys = &dump["networkPolicies"];
                let mut listed = keys.as_array().into_iter().flatten();
                ensure!(listed.any(|listed| listed == key), "it has {keys}");
                Ok(())
            })
        })
    }

    /// Waits until `pod` is ready, and both ztunnels know that it takes UDP in tunnels.
    pub fn wait_for_udp_member(&self, pod: &str) -> Result<()> {
        self.wait_ready(pod)?;
        Node::ALL.into_iter().try_for_each(|node| {
            self.wait_for_workload(node, pod, |workload| {
                workload["udpTunnel"] == true && workload["status"] == "Healthy"
            })
        })
    }

    /// Runs a traffic client [`DENIAL_ATTEMPTS`] times. Every connection must be refused, reset or closed before a byte
    /// comes back.
    pub fn require_denied(&self, location: &str, arguments: &[&str]) -> Result<Vec<Report>> {
        every_attempt(|| {
            let report = self.traffic(location, arguments)?;
            let denied = matches!(
                report.outcome,
                Outcome::Reset | Outcome::Closed | Outcome::Refused
            );
            ensure!(
                denied && report.received == 0,
                "`{}` from {location} was not denied: {report:?}",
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

/// Whether the workload lists the policy, which is how policies with a selector attach.
fn lists_policy(workload: &Value, key: &str) -> bool {
    let keys = workload["authorizationPolicies"].as_array();
    keys.into_iter().flatten().any(|listed| listed == key)
}

/// Whether the policy applies to the workload by its scope alone.
fn in_scope(policy: &Value, workload: &Value) -> bool {
    policy["scope"] == "Global"
        || policy["scope"] == "Namespace" && policy["namespace"] == workload["namespace"]
}
