// SPDX-License-Identifier: Apache-2.0
//! State machine for one ZDS connection: picks the next request to a ztunnel. No I/O.
//!
//! Nothing is queued. The next request is always the first difference between the desired pods and those that this
//! ztunnel has ACKed.
//!
//! ```text
//!  hello ──► Snapshot: add or keep every desired pod, then snapshot_sent ──► Live: del and add what differs,
//!                                                                            poll the pods that are draining
//! ```
//! For a ztunnel without the release extension, a pod that should drain is deleted immediately.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use capture::{Netns, NetnsId};

/// The pods that ztunnel should serve, by UID.
pub type DesiredPods = BTreeMap<String, DesiredPod>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredPod {
    pub name: String,
    pub namespace: String,
    pub service_account: String,
    /// `None` if the pod is in the mesh but its namespace is unknown. A ztunnel that already serves it keeps it.
    pub netns: Option<Netns>,
    pub intent: PodIntent,
    pub holds_syns: bool,
}

/// What ztunnel should do for a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodIntent {
    Serve,
    /// Keep proxying open connections, and serve peers that do not know yet that the pod is leaving the mesh.
    Drain,
}

/// Only the newest ztunnel gets new pods. Older ones are about to shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ZtunnelRole {
    Newest,
    Older,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ZdsRequest {
    Add {
        uid: String,
        pod: DesiredPod,
        netns: Netns,
    },
    Keep {
        uid: String,
    },
    Del {
        uid: String,
    },
    Release {
        uid: String,
    },
    SnapshotSent,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextAction {
    Send(ZdsRequest),
    /// Nothing to send until the desired pods change or this time is reached.
    Wait(Option<Instant>),
}

/// Whether a ztunnel can drain a pod that leaves the mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReleaseMode {
    Graceful,
    #[default]
    Immediate,
}

/// How often a ztunnel is polled for a pod's drain progress.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The state of one ztunnel, as derived from its ACKs.
#[derive(Debug, Default)]
pub struct ZdsSession {
    phase: Phase,
    release_mode: ReleaseMode,
    pods: BTreeMap<String, PodStatus>,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Snapshot,
    Live,
}

#[derive(Debug)]
enum PodStatus {
    Serving {
        netns: NetnsId,
        holds_syns: bool,
    },
    Draining {
        poll_at: Instant,
    },
    Kept,
    Rejected {
        netns: NetnsId,
        attempts: u32,
        retry_at: Instant,
    },
}

impl ZdsSession {
    pub fn new(release_mode: ReleaseMode) -> Self {
        Self {
            release_mode,
            ..Self::default()
        }
    }

    pub(crate) fn next_action(
        &self,
        desired: &DesiredPods,
        role: ZtunnelRole,
        now: Instant,
    ) -> NextAction {
        match self.phase {
            Phase::Snapshot => self.next_in_snapshot(desired),
            Phase::Live => self.next_when_live(desired, role, now),
        }
    }

    /// Whether this ztunnel should have the pod.
    fn should_have(&self, pod: &DesiredPod) -> bool {
        pod.intent == PodIntent::Serve || self.release_mode == ReleaseMode::Graceful
    }

    /// The snapshot lists every pod, even if a newer ztunnel has connected, because ztunnel drops any pod that it
    /// omits.
    fn next_in_snapshot(&self, desired: &DesiredPods) -> NextAction {
        let unsent = desired
            .iter()
            .find(|(uid, pod)| self.should_have(pod) && !self.pods.contains_key(*uid));
        NextAction::Send(match unsent {
            Some((uid, pod)) => match &pod.netns {
                Some(netns) => ZdsRequest::Add {
                    uid: uid.clone(),
                    pod: pod.clone(),
                    netns: netns.clone(),
                },
                None => ZdsRequest::Keep { uid: uid.clone() },
            },
            None => ZdsRequest::SnapshotSent,
        })
    }

    fn next_when_live(&self, desired: &DesiredPods, role: ZtunnelRole, now: Instant) -> NextAction {
        let is_stale = |uid: &&String| !desired.get(*uid).is_some_and(|pod| self.should_have(pod));
        if let Some(uid) = self.pods.keys().find(is_stale) {
            return NextAction::Send(ZdsRequest::Del { uid: uid.clone() });
        }
        let mut wakeup: Option<Instant> = None;
        for (uid, pod) in desired.iter().filter(|(_, pod)| self.should_have(pod)) {
            let action = match pod.intent {
                PodIntent::Serve => self.serve(uid, pod, role, now),
                PodIntent::Drain => self.drain(uid, now),
            };
            match action {
                Some(NextAction::Wait(Some(until))) => {
                    wakeup = Some(wakeup.map_or(until, |wakeup| wakeup.min(until)));
                }
                Some(NextAction::Wait(None)) | None => {}
                Some(send) => return send,
            }
        }
        NextAction::Wait(wakeup)
    }

    fn serve(
        &self,
        uid: &str,
        pod: &DesiredPod,
        role: ZtunnelRole,
        now: Instant,
    ) -> Option<NextAction> {
        let netns = pod.netns.as_ref()?;
        match self.pods.get(uid) {
            _ if role == ZtunnelRole::Older => None,
            Some(PodStatus::Serving {
                netns: served,
                holds_syns,
            }) if *served == netns.id() && *holds_syns == pod.holds_syns => None,
            Some(PodStatus::Rejected {
                netns: rejected,
                retry_at,
                ..
            }) if *rejected == netns.id() && *retry_at > now => {
                Some(NextAction::Wait(Some(*retry_at)))
            }
            _ => Some(NextAction::Send(ZdsRequest::Add {
                uid: uid.to_owned(),
                pod: pod.clone(),
                netns: netns.clone(),
            })),
        }
    }

    /// Polls every ztunnel that has the pod, including older ones. A ztunnel without the pod does not get it.
    fn drain(&self, uid: &str, now: Instant) -> Option<NextAction> {
        match self.pods.get(uid)? {
            PodStatus::Rejected { .. } => None,
            PodStatus::Draining { poll_at } if *poll_at > now => {
                Some(NextAction::Wait(Some(*poll_at)))
            }
            PodStatus::Serving { .. } | PodStatus::Kept | PodStatus::Draining { .. } => {
                let uid = uid.to_owned();
                Some(NextAction::Send(ZdsRequest::Release { uid }))
            }
        }
    }

    /// Records the ACK for `request`. An empty `error` means success.
    pub(crate) fn record_ack(&mut self, request: &ZdsRequest, error: &str, now: Instant) {
        match request {
            ZdsRequest::SnapshotSent => self.phase = Phase::Live,
            ZdsRequest::Keep { uid } => {
                self.pods.insert(uid.clone(), PodStatus::Kept);
            }
            // Treat a failed deletion as done: a retry would not help.
            ZdsRequest::Del { uid } => {
                self.pods.remove(uid);
            }
            // A failed release means that ztunnel does not have the pod.
            ZdsRequest::Release { uid } if !error.is_empty() => {
                self.pods.remove(uid);
            }
            ZdsRequest::Release { uid } => {
                let poll_at = now + RELEASE_POLL_INTERVAL;
                self.pods
                    .insert(uid.clone(), PodStatus::Draining { poll_at });
            }
            ZdsRequest::Add { uid, netns, pod } => {
                let status = if error.is_empty() {
                    PodStatus::Serving {
                        netns: netns.id(),
                        holds_syns: pod.holds_syns,
                    }
                } else {
                    let attempts = match self.pods.get(uid) {
                        Some(PodStatus::Rejected {
                            attempts,
                            netns: rejected,
                            ..
                        }) if *rejected == netns.id() => attempts + 1,
                        _ => 1,
                    };
                    PodStatus::Rejected {
                        netns: netns.id(),
                        attempts,
                        retry_at: now + backoff(attempts),
                    }
                };
                self.pods.insert(uid.clone(), status);
            }
        }
    }
}

/// 100 ms, doubled each time, up to 5 s.
fn backoff(attempts: u32) -> Duration {
    Duration::from_millis(100 << attempts.saturating_sub(1).min(6)).min(Duration::from_secs(5))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(netns: Option<Netns>) -> DesiredPod {
        DesiredPod {
            name: "web".into(),
            namespace: "shop".into(),
            service_account: "web".into(),
            netns,
            intent: PodIntent::Serve,
            holds_syns: false,
        }
    }

    fn new_netns() -> Netns {
        Netns::create().expect("creating a network namespace needs root, or `unshare -Urnm`")
    }

    /// ACKs every request until there are none left, and returns their descriptions.
    fn ack_all(session: &mut ZdsSession, desired: &DesiredPods, role: ZtunnelRole) -> Vec<String> {
        let now = Instant::now();
        let mut sent = Vec::new();
        while let NextAction::Send(request) = session.next_action(desired, role, now) {
            sent.push(match &request {
                ZdsRequest::Add { uid, .. } => format!("add {uid}"),
                ZdsRequest::Keep { uid } => format!("keep {uid}"),
                ZdsRequest::Del { uid } => format!("del {uid}"),
                ZdsRequest::Release { uid } => format!("release {uid}"),
                ZdsRequest::SnapshotSent => "snapshot".to_owned(),
            });
            session.record_ack(&request, "", now);
        }
        sent
    }

    #[test]
    fn snapshot_sends_add_and_keep_then_snapshot_sent() {
        let desired: DesiredPods = [
            ("a".into(), pod(Some(new_netns()))),
            ("b".into(), pod(None)),
        ]
        .into();
        let mut session = ZdsSession::default();
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Newest),
            ["add a", "keep b", "snapshot"]
        );
        assert_eq!(
            ack_all(
                &mut ZdsSession::default(),
                &DesiredPods::new(),
                ZtunnelRole::Newest
            ),
            ["snapshot"]
        );
    }

    #[test]
    fn changes_are_sent_once() {
        let mut desired: DesiredPods = [("a".into(), pod(Some(new_netns())))].into();
        let mut session = ZdsSession::default();
        ack_all(&mut session, &desired, ZtunnelRole::Newest);
        assert!(ack_all(&mut session, &desired, ZtunnelRole::Newest).is_empty());
        desired.remove("a");
        desired.insert("b".into(), pod(Some(new_netns())));
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Newest),
            ["del a", "add b"]
        );
        // Another sandbox of the same pod.
        desired.insert("b".into(), pod(Some(new_netns())));
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Newest),
            ["add b"]
        );
    }

    #[test]
    fn older_ztunnel_gets_only_deletions_and_catches_up_when_it_becomes_the_newest() {
        let mut desired: DesiredPods = [("a".into(), pod(Some(new_netns())))].into();
        let mut session = ZdsSession::default();
        ack_all(&mut session, &desired, ZtunnelRole::Newest);
        desired = [("b".into(), pod(Some(new_netns())))].into();
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Older),
            ["del a"]
        );
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Newest),
            ["add b"]
        );
    }

    fn draining_pod(netns: Netns) -> DesiredPod {
        DesiredPod {
            intent: PodIntent::Drain,
            ..pod(Some(netns))
        }
    }

    #[test]
    fn draining_pod_is_polled_until_it_is_deleted_or_rejoins() {
        let netns = new_netns();
        let mut desired: DesiredPods = [("a".into(), pod(Some(netns.clone())))].into();
        let mut session = ZdsSession::new(ReleaseMode::Graceful);
        ack_all(&mut session, &desired, ZtunnelRole::Newest);
        desired.insert("a".into(), draining_pod(netns.clone()));
        // Older ztunnels too, because they may still have connections of the pod.
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Older),
            ["release a"]
        );
        let now = Instant::now();
        let NextAction::Wait(Some(poll_at)) =
            session.next_action(&desired, ZtunnelRole::Newest, now)
        else {
            panic!("no poll is scheduled")
        };
        assert!(poll_at <= now + RELEASE_POLL_INTERVAL);
        let again = ZdsRequest::Release { uid: "a".into() };
        assert_eq!(
            session.next_action(&desired, ZtunnelRole::Newest, poll_at),
            NextAction::Send(again.clone())
        );
        session.record_ack(&again, "", poll_at);
        desired.insert("a".into(), pod(Some(netns.clone())));
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Newest),
            ["add a"]
        );
        desired.insert("a".into(), draining_pod(netns));
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Newest),
            ["release a"]
        );
        assert_eq!(
            ack_all(&mut session, &DesiredPods::new(), ZtunnelRole::Newest),
            ["del a"]
        );
    }

    #[test]
    fn draining_pod_is_sent_to_a_new_ztunnel() {
        let desired: DesiredPods = [("a".into(), draining_pod(new_netns()))].into();
        assert_eq!(
            ack_all(
                &mut ZdsSession::new(ReleaseMode::Graceful),
                &desired,
                ZtunnelRole::Newest
            ),
            ["add a", "snapshot", "release a"]
        );
    }

    #[test]
    fn ztunnel_without_the_release_extension_gets_a_delete() {
        let netns = new_netns();
        let mut desired: DesiredPods = [("a".into(), pod(Some(netns.clone())))].into();
        let mut session = ZdsSession::default();
        ack_all(&mut session, &desired, ZtunnelRole::Newest);
        desired.insert("a".into(), draining_pod(netns));
        assert_eq!(
            ack_all(&mut session, &desired, ZtunnelRole::Newest),
            ["del a"]
        );
        assert_eq!(
            ack_all(&mut ZdsSession::default(), &desired, ZtunnelRole::Newest),
            ["snapshot"]
        );
    }

    #[test]
    fn rejected_pod_is_retried_with_backoff_without_blocking_others() {
        let desired: DesiredPods = [
            ("a".into(), pod(Some(new_netns()))),
            ("b".into(), pod(Some(new_netns()))),
        ]
        .into();
        let mut session = ZdsSession::default();
        let now = Instant::now();
        let NextAction::Send(first) = session.next_action(&desired, ZtunnelRole::Newest, now)
        else {
            panic!("nothing to send")
        };
        session.record_ack(&first, "port 15001 is taken", now);
        for expected in ["b", "snapshot"] {
            let NextAction::Send(request) = session.next_action(&desired, ZtunnelRole::Newest, now)
            else {
                panic!("nothing for {expected}")
            };
            session.record_ack(&request, "", now);
        }
        let NextAction::Wait(Some(retry_at)) =
            session.next_action(&desired, ZtunnelRole::Newest, now)
        else {
            panic!("no retry")
        };
        assert_eq!(retry_at, now + Duration::from_millis(100));
        let NextAction::Send(again) = session.next_action(&desired, ZtunnelRole::Newest, retry_at)
        else {
            panic!("no retry")
        };
        assert_eq!(again, first);
        session.record_ack(&again, "port 15001 is taken", retry_at);
        assert_eq!(
            session.next_action(&desired, ZtunnelRole::Newest, retry_at),
            NextAction::Wait(Some(retry_at + Duration::from_millis(200)))
        );
        assert_eq!(backoff(40), Duration::from_secs(5));
    }
}
