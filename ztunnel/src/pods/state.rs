// SPDX-License-Identifier: Apache-2.0
//! The ZDS pod state machine: decides which pod proxies to start and stop. No I/O.
//!
//! Its inputs are the node agent's messages, in order, and the result of each start. It uses no socket and no clock;
//! `N` is a comparable handle of a network namespace.
//!
//! ```text
//!                connected            snapshot_sent
//!   Disconnected ─────────► Snapshot ───────────────► Live
//!        ▲                     │                        │
//!        └─────────────────────┴──────── disconnected ──┘      (running pods stay up throughout)
//! ```

use std::collections::{BTreeMap, BTreeSet};

use mesh::PodUid;

use crate::binding::PodInfo;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pod<N> {
    /// The pod's Kubernetes UID, which is the agent's key for it.
    pub uid: PodUid,
    pub info: PodInfo,
    pub netns: N,
    /// It changes without a restart of the pod's proxy.
    pub holds_syns: bool,
}

/// An action for the caller to execute, in order.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Action<N> {
    Stop(PodUid),
    Start(Pod<N>),
    /// The pod is already served. Cancels its release, if one is in progress.
    Stay(PodUid),
}

/// The agent sent messages out of order, so its connection must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error("pod kept after the snapshot")]
    KeepAfterSnapshot,
    #[error("second snapshot on one connection")]
    SecondSnapshot,
}

/// Why one pod cannot be served. Other pods are not affected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PodRejection {
    #[error("its network namespace belongs to pod {0}, which is still served")]
    SharedNamespace(PodUid),
    #[error("its network namespace is this proxy's own")]
    OwnNamespace,
}

/// The result of adding a pod.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AddOutcome<N> {
    /// Must be executed even if the pod is rejected: its previous proxy is obsolete.
    pub actions: Vec<Action<N>>,
    pub rejection: Option<PodRejection>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Disconnected,
    Snapshot,
    Live,
}

pub(crate) struct Pods<N> {
    /// This process's network namespace, which no pod may use.
    own_netns: Option<N>,
    phase: Phase,
    /// Whether any snapshot was completed.
    is_synced: bool,
    running: BTreeMap<PodUid, Pod<N>>,
    pending: BTreeMap<PodUid, Pod<N>>,
    /// Pods added or kept on this connection before the end of its snapshot.
    in_snapshot: BTreeSet<PodUid>,
}

impl<N: Clone + PartialEq> Pods<N> {
    pub(crate) fn new() -> Self {
        Self {
            own_netns: None,
            phase: Phase::Disconnected,
            is_synced: false,
            running: BTreeMap::new(),
            pending: BTreeMap::new(),
            in_snapshot: BTreeSet::new(),
        }
    }

    /// Like [`Self::new`], for a process that runs in this network namespace.
    pub(crate) fn with_own_netns(own_netns: N) -> Self {
        Self {
            own_netns: Some(own_netns),
            ..Self::new()
        }
    }

    /// Starts a new connection. Running pods are reconciled at the end of its snapshot.
    pub(crate) fn connected(&mut self) {
        self.phase = Phase::Snapshot;
        self.in_snapshot.clear();
        self.pending.clear();
    }

    pub(crate) fn disconnected(&mut self) {
        self.phase = Phase::Disconnected;
    }

    pub(crate) fn add(&mut self, pod: Pod<N>) -> AddOutcome<N> {
        if self.phase == Phase::Snapshot {
            self.in_snapshot.insert(pod.uid.clone());
        }
        self.pending.remove(&pod.uid);
        let mut actions = Vec::new();
        match self.running.get(&pod.uid) {
            Some(running) if running.info == pod.info && running.netns == pod.netns => {
                return AddOutcome {
                    actions: vec![Action::Stay(pod.uid)],
                    rejection: None,
                };
            }
            Some(_) => {
                self.running.remove(&pod.uid);
                actions.push(Action::Stop(pod.uid.clone()));
            }
            None => {}
        }
        let rejection = self.check_netns(&pod);
        match rejection {
            None => actions.push(Action::Start(pod)),
            // Permanent, so it is not retried.
            Some(PodRejection::OwnNamespace) => {}
            Some(PodRejection::SharedNamespace(_)) => {
                self.pending.insert(pod.uid.clone(), pod);
            }
        }
        AddOutcome { actions, rejection }
    }

    /// Two sets of listeners in one network namespace would split connections at random between two identities.
    fn check_netns(&self, pod: &Pod<N>) -> Option<PodRejection> {
        if self.own_netns.as_ref() == Some(&pod.netns) {
            return Some(PodRejection::OwnNamespace);
        }
        let mut running = self.running.values();
        let owner = running.find(|running| running.netns == pod.netns)?;
        Some(PodRejection::SharedNamespace(owner.uid.clone()))
    }

    pub(crate) fn keep(&mut self, uid: PodUid) -> Result<(), ProtocolError> {
        if self.phase != Phase::Snapshot {
            return Err(ProtocolError::KeepAfterSnapshot);
        }
        self.in_snapshot.insert(uid);
        Ok(())
    }

    /// Deletes a pod. During a snapshot, stopping it is deferred to the snapshot's end. Unknown pods are ignored.
    pub(crate) fn delete(&mut self, uid: &PodUid) -> Vec<Action<N>> {
        self.in_snapshot.remove(uid);
        self.pending.remove(uid);
        if self.phase == Phase::Live && self.running.remove(uid).is_some() {
            return vec![Action::Stop(uid.clone())];
        }
        Vec::new()
    }

    /// Stops the pods that the snapshot did not list, then retries pending pods, whose network namespace may now be
    /// free.
    pub(crate) fn snapshot_sent(&mut self) -> Result<Vec<Action<N>>, ProtocolError> {
        if self.phase != Phase::Snapshot {
            return Err(ProtocolError::SecondSnapshot);
        }
        self.phase = Phase::Live;
        self.is_synced = true;
        let in_snapshot = std::mem::take(&mut self.in_snapshot);
        let stale: Vec<PodUid> = self
            .running
            .keys()
            .filter(|uid| !in_snapshot.contains(uid))
            .cloned()
            .collect();
        for uid in &stale {
            self.running.remove(uid);
        }
        let retries = self.retry();
        Ok(stale.into_iter().map(Action::Stop).chain(retries).collect())
    }

    /// Returns starts for the pending pods, at most one per network namespace. The caller chooses when to retry.
    pub(crate) fn retry(&self) -> Vec<Action<N>> {
        let mut chosen: Vec<&Pod<N>> = Vec::new();
        for pod in self.pending.values() {
            if self.check_netns(pod).is_none()
                && !chosen.iter().any(|other| other.netns == pod.netns)
            {
                chosen.push(pod);
            }
        }
        chosen.into_iter().cloned().map(Action::Start).collect()
    }

    pub(crate) fn started(&mut self, pod: Pod<N>) {
        self.pending.remove(&pod.uid);
        self.running.insert(pod.uid.clone(), pod);
    }

    pub(crate) fn failed(&mut self, pod: Pod<N>) {
        self.pending.insert(pod.uid.clone(), pod);
    }

    /// Whether exactly this pod (UID, info and network namespace) is running.
    pub(crate) fn is_running(&self, pod: &Pod<N>) -> bool {
        self.running.get(&pod.uid) == Some(pod)
    }

    pub(crate) fn pending(&self) -> impl Iterator<Item = &Pod<N>> {
        self.pending.values()
    }

    pub(crate) fn running_count(&self) -> usize {
        self.running.len()
    }

    pub(crate) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Whether a snapshot was completed and every requested pod is served. Losing the agent does not change that: the
    /// pods are still served, and a DaemonSet rollout treats an unready pod as one that it need not keep.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_synced && self.pending.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(uid: &str, netns: u32) -> Pod<u32> {
        let info = PodInfo {
            name: uid.into(),
            namespace: "default".into(),
            service_account: "sa".into(),
        };
        Pod {
            uid: uid.into(),
            info,
            netns,
            holds_syns: false,
        }
    }

    /// Executes actions as if every start succeeded.
    fn apply(pods: &mut Pods<u32>, actions: Vec<Action<u32>>) -> Vec<String> {
        let describe = |action: Action<u32>| match action {
            Action::Stop(uid) => format!("stop {uid}"),
            Action::Start(pod) => {
                let text = format!("start {} in {}", pod.uid, pod.netns);
                pods.started(pod);
                text
            }
            Action::Stay(uid) => format!("stay {uid}"),
        };
        actions.into_iter().map(describe).collect()
    }

    fn add(pods: &mut Pods<u32>, pod: Pod<u32>) -> Vec<String> {
        let AddOutcome { actions, rejection } = pods.add(pod);
        assert_eq!(rejection, None);
        apply(pods, actions)
    }

    fn snapshot(pods: &mut Pods<u32>) -> Vec<String> {
        let actions = pods.snapshot_sent().expect("is the first snapshot");
        apply(pods, actions)
    }

    fn rejected(owner: &str) -> AddOutcome<u32> {
        AddOutcome {
            actions: vec![],
            rejection: Some(PodRejection::SharedNamespace(owner.into())),
        }
    }

    #[test]
    fn pods_start_when_added_and_readiness_waits_for_the_snapshot() {
        let mut pods = Pods::new();
        pods.connected();
        assert_eq!(add(&mut pods, pod("a", 1)), ["start a in 1"]);
        assert!(!pods.is_ready());
        assert!(snapshot(&mut pods).is_empty());
        assert!(pods.is_ready());
    }

    #[test]
    fn a_pod_added_again_with_the_same_namespace_keeps_running() {
        let mut pods = Pods::new();
        pods.connected();
        add(&mut pods, pod("a", 1));
        assert_eq!(add(&mut pods, pod("a", 1)), ["stay a"]);
    }

    #[test]
    fn a_pod_in_another_namespace_is_restarted() {
        let mut pods = Pods::new();
        pods.connected();
        add(&mut pods, pod("a", 1));
        assert_eq!(add(&mut pods, pod("a", 2)), ["stop a", "start a in 2"]);
    }

    #[test]
    fn a_pod_under_another_account_is_restarted() {
        let mut pods = Pods::new();
        pods.connected();
        add(&mut pods, pod("a", 1));
        let mut other = pod("a", 1);
        other.info.service_account = "other".into();
        assert_eq!(add(&mut pods, other), ["stop a", "start a in 1"]);
    }

    #[test]
    fn a_namespace_serves_one_pod_at_a_time() {
        let mut pods = Pods::new();
        pods.connected();
        add(&mut pods, pod("a", 1));
        snapshot(&mut pods);
        assert_eq!(pods.add(pod("b", 1)), rejected("a"));
        assert!(pods.retry().is_empty(), "the first still holds it");
        assert_eq!(pods.delete(&"a".into()), [Action::Stop("a".into())]);
        let retries = pods.retry();
        assert_eq!(apply(&mut pods, retries), ["start b in 1"]);
        assert!(pods.is_ready());
    }

    #[test]
    fn a_pod_that_moves_into_an_occupied_namespace_is_stopped() {
        let mut pods = Pods::new();
        pods.connected();
        add(&mut pods, pod("a", 1));
        add(&mut pods, pod("b", 2));
        snapshot(&mut pods);
        let AddOutcome { actions, rejection } = pods.add(pod("a", 2));
        assert_eq!(apply(&mut pods, actions), ["stop a"]);
        assert_eq!(rejection, Some(PodRejection::SharedNamespace("b".into())));
        // Its old network namespace is free again.
        assert_eq!(add(&mut pods, pod("c", 1)), ["start c in 1"]);
    }

    #[test]
    fn only_one_pod_pending_on_a_namespace_is_started() {
        let mut pods = Pods::new();
        pods.connected();
        for uid in ["a", "b", "c"] {
            let rejection = pods.add(pod(uid, 1)).rejection;
            assert_eq!(rejection.is_some(), uid != "a");
            if uid == "a" {
                pods.started(pod("a", 1));
            }
        }
        snapshot(&mut pods);
        pods.delete(&"a".into());
        let retries = pods.retry();
        assert_eq!(apply(&mut pods, retries), ["start b in 1"]);
        assert_eq!(pods.pending_count(), 1);
        assert!(pods.retry().is_empty());
    }

    #[test]
    fn a_pod_in_the_proxys_own_namespace_is_rejected() {
        let mut pods = Pods::with_own_netns(7);
        pods.connected();
        let added = pods.add(pod("a", 7));
        assert_eq!(added.rejection, Some(PodRejection::OwnNamespace));
        assert!(added.actions.is_empty());
        snapshot(&mut pods);
        assert!(pods.is_ready(), "the rejected pod is not pending");
    }

    #[test]
    fn the_snapshot_stops_unlisted_pods_and_keeps_the_rest() {
        let mut pods = Pods::new();
        pods.connected();
        for (uid, netns) in [("a", 1), ("b", 2), ("c", 3)] {
            add(&mut pods, pod(uid, netns));
        }
        snapshot(&mut pods);
        pods.disconnected();
        assert!(pods.is_ready(), "readiness does not depend on the agent");
        assert_eq!(
            pods.running_count(),
            3,
            "pods keep running without the agent"
        );

        pods.connected();
        assert_eq!(add(&mut pods, pod("a", 1)), ["stay a"]);
        pods.keep("b".into()).expect("precedes the snapshot");
        assert_eq!(snapshot(&mut pods), ["stop c"]);
    }

    #[test]
    fn a_namespace_freed_by_the_snapshot_goes_to_the_pod_that_waits_for_it() {
        let mut pods = Pods::new();
        pods.connected();
        add(&mut pods, pod("old", 1));
        snapshot(&mut pods);
        pods.disconnected();
        pods.connected();
        assert_eq!(pods.add(pod("new", 1)), rejected("old"));
        assert_eq!(snapshot(&mut pods), ["stop old", "start new in 1"]);
    }

    #[test]
    fn a_deletion_before_the_snapshot_waits_for_it() {
        let mut pods = Pods::new();
        pods.connected();
        add(&mut pods, pod("a", 1));
        assert!(pods.delete(&"a".into()).is_empty());
        assert_eq!(snapshot(&mut pods), ["stop a"]);
    }

    #[test]
    fn deleting_an_unknown_pod_does_nothing() {
        let mut pods: Pods<u32> = Pods::new();
        pods.connected();
        snapshot(&mut pods);
        assert!(pods.delete(&"nobody".into()).is_empty());
    }

    #[test]
    fn failed_starts_are_retried_until_they_succeed_or_are_deleted() {
        let mut pods = Pods::new();
        pods.connected();
        assert_eq!(pods.add(pod("a", 1)).actions.len(), 1);
        pods.failed(pod("a", 1));
        pods.snapshot_sent().expect("is the first");
        assert!(!pods.is_ready());
        assert_eq!(pods.retry(), [Action::Start(pod("a", 1))]);
        pods.delete(&"a".into());
        assert!(pods.is_ready());
        assert!(pods.retry().is_empty());
    }

    #[test]
    fn messages_out_of_order_are_protocol_errors() {
        let mut pods: Pods<u32> = Pods::new();
        pods.connected();
        snapshot(&mut pods);
        assert_eq!(pods.keep("a".into()), Err(ProtocolError::KeepAfterSnapshot));
        assert_eq!(pods.snapshot_sent(), Err(ProtocolError::SecondSnapshot));
    }

    #[test]
    fn a_new_connection_clears_pending_pods() {
        let mut pods = Pods::new();
        pods.connected();
        pods.failed(pod("a", 1));
        pods.connected();
        assert_eq!(pods.pending_count(), 0);
    }
}
