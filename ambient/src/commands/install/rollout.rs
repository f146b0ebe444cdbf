// SPDX-License-Identifier: Apache-2.0
//! Waits until Deployments and DaemonSets run their current template, and says what holds them up.

use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::Value;

use super::objects::Id;
use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::commands::check::{Finding, Level};
use crate::kubernetes::{Controller, Pod};
use crate::output::note;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A container that waits for one of these reasons will not start by itself.
const STUCK: [&str; 4] = [
    "ImagePullBackOff",
    "ErrImageNeverPull",
    "InvalidImageName",
    "CrashLoopBackOff",
];

pub(super) struct Rollout {
    controller: Controller,
    pub(super) pods: Vec<Pod>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Event {
    message: String,
}

impl Rollout {
    pub(super) fn read(cluster: &Cluster, id: &Id) -> Result<Self, Error> {
        let controller: Controller = cluster.get(&format!(
            "/apis/apps/v1/namespaces/{}/{}s/{}",
            id.namespace,
            id.kind.to_lowercase(),
            id.name
        ))?;
        let labels = controller.spec.selector.match_labels.iter();
        let selector =
            Vec::from_iter(labels.map(|(key, value)| format!("{key}%3D{value}"))).join(",");
        let mut pods: Vec<Pod> = cluster.items(&format!(
            "{NAMESPACES}/{}/pods?labelSelector={selector}",
            id.namespace
        ))?;
        pods.retain(|pod| !pod.has_ended());
        Ok(Self { controller, pods })
    }

    /// It grows while the rollout advances.
    pub(super) fn progress(&self) -> u64 {
        let status = &self.controller.status;
        if self.is_observed() {
            status.updated() + status.ready()
        } else {
            0
        }
    }

    fn is_observed(&self) -> bool {
        self.controller.status.observed_generation >= self.controller.metadata.generation
    }

    /// Whether the DaemonSet leaves it to the operator to replace its pods.
    fn is_on_delete(&self) -> bool {
        self.controller.spec.update_strategy.kind == "OnDelete"
    }

    /// An old ztunnel still holds connections, so its pod must be gone too.
    pub(super) fn is_complete(&self) -> bool {
        self.has_all_pods() && self.pods.iter().all(is_settled)
    }

    /// Whether it has the desired number of pods, of the current template.
    pub(super) fn has_all_pods(&self) -> bool {
        let status = &self.controller.status;
        let desired = self
            .controller
            .spec
            .replicas
            .unwrap_or(status.desired_number_scheduled);
        self.is_observed()
            && (status.updated() == desired || self.is_on_delete())
            && self.pods.len() as u64 == desired
    }

    /// At least one failure.
    pub(super) fn failures(&self, cluster: &Cluster, category: &str) -> Vec<Finding> {
        let namespace = &self.controller.metadata.namespace;
        let last_warning = |uid: &str| {
            let path = format!(
                "{NAMESPACES}/{namespace}/events?fieldSelector=type%3DWarning,involvedObject.uid%3D{uid}"
            );
            Some(cluster.items::<Event>(&path).ok()?.pop()?.message)
        };
        let describe = |pod: &Pod| {
            let waiting = pod
                .waiting()
                .filter(|state| !state.message.is_empty())
                .map(|state| format!("{}: {}", state.reason, state.message));
            let cause = waiting
                .or_else(|| last_warning(&pod.metadata.uid))
                .unwrap_or_else(|| "check that its node is up".to_owned());
            let node = if pod.spec.node_name.is_empty() {
                "no node"
            } else {
                &pod.spec.node_name
            };
            let state = if pod.metadata.deletion_timestamp.is_some() {
                "does not terminate"
            } else {
                "is not ready"
            };
            format!("the pod {} on {node} {state}: {cause}", pod.metadata.name)
        };

        let mut messages = Vec::from_iter(
            self.pods
                .iter()
                .filter(|pod| !is_settled(pod))
                .map(describe),
        );
        if messages.is_empty() {
            let cause = last_warning(&self.controller.metadata.uid)
                .unwrap_or_else(|| format!("see the events of {namespace}"));
            messages.push(format!("some pods are missing or out of date: {cause}"));
        }
        messages
            .into_iter()
            .map(|message| Finding::new(category, Level::Failure, message))
            .collect()
    }
}

pub(super) fn is_stuck(pod: &Pod) -> bool {
    pod.waiting()
        .is_some_and(|state| STUCK.contains(&&*state.reason))
}

fn is_settled(pod: &Pod) -> bool {
    pod.is_ready() && pod.metadata.deletion_timestamp.is_none()
}

/// The last state: one that `is_final`, or the one after `timeout` without progress.
pub(super) fn watch(
    cluster: &Cluster,
    id: &Id,
    timeout: Duration,
    is_final: impl Fn(&Rollout) -> bool,
) -> Result<Rollout, Error> {
    let mut best = 0;
    let mut since = Instant::now();
    loop {
        let state = Rollout::read(cluster, id);
        if let Ok(rollout) = &state
            && rollout.progress() > best
        {
            best = rollout.progress();
            since = Instant::now();
        }
        if state.as_ref().is_ok_and(&is_final) || since.elapsed() >= timeout {
            return state;
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// Empty once all workloads among the objects are rolled out.
pub(super) fn wait(cluster: &Cluster, objects: &[Value], mut timeout: Duration) -> Vec<Finding> {
    let mut findings = Vec::new();
    for id in objects.iter().map(Id::of).filter(Id::is_workload) {
        note(format_args!("waiting for {id}"));
        match watch(cluster, &id, timeout, Rollout::is_complete) {
            Ok(rollout) if rollout.is_complete() => {
                let outdated =
                    (rollout.pods.len() as u64).saturating_sub(rollout.controller.status.updated());
                if outdated > 0 {
                    note(format_args!(
                        "{id} has the strategy OnDelete: {outdated} pods keep their version until you delete them"
                    ));
                }
                continue;
            }
            Ok(rollout) => findings.extend(rollout.failures(cluster, &id.to_string())),
            Err(error) => findings.push(Finding::new(
                &id.to_string(),
                Level::Failure,
                error.to_string(),
            )),
        }
        // The others have had as long, and one of them may be the cause.
        timeout = Duration::ZERO;
    }
    findings
}
