// SPDX-License-Identifier: Apache-2.0
//! State machine for gracefully removing a running pod from the mesh. No I/O.
//!
//! ztunnel's drain reports and the time determine the stage, which decides what is still captured and whether ztunnel
//! keeps the pod. Open connections keep working, and inbound policy is enforced until the control plane marks the pod
//! as plaintext:
//!
//! ```text
//!  label removed ─► Waiting: new outbound connections bypass ztunnel; ztunnel is notified, then the annotation is removed
//!                     │ ztunnel learned from the control plane that the pod is plaintext
//!                     ▼
//!                   Draining: new inbound connections bypass it too; open connections and tunnels of late peers continue
//!                     │ no connection is open, or the deadline has passed
//!                     ▼
//!                   Done: ztunnel removes the pod, then the rules are removed
//! ```

use std::time::{Duration, Instant};

use crate::zds::server::DrainReport;

/// How long to wait for an unresponsive ztunnel. ztunnel must close connections while the rules still exist: without
/// them its resets do not reach the application, whose next bytes would be sent in plaintext.
pub(super) const ZTUNNEL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long ztunnel keeps accepting tunnels after the control plane marks the pod as plaintext. Some peers receive that
/// update slightly later.
const PEER_GRACE_PERIOD: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReleaseStage {
    Waiting,
    Draining,
    Done,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PodRelease {
    since: Instant,
    stage: ReleaseStage,
    /// Since when there has been no report from ztunnel.
    silent_since: Option<Instant>,
    /// The latest report has no open connections.
    empty: bool,
    plaintext_since: Option<Instant>,
    done_since: Option<Instant>,
}

impl PodRelease {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            stage: ReleaseStage::Waiting,
            silent_since: Some(now),
            empty: false,
            plaintext_since: None,
            done_since: None,
        }
    }

    /// Advances the stage. `served` is true if a ztunnel has ACKed the pod and not removed it yet.
    pub(super) fn update(
        &mut self,
        served: bool,
        report: Option<DrainReport>,
        deadline: Duration,
        now: Instant,
    ) {
        match report {
            Some(report) => {
                self.silent_since = None;
                self.empty = report.open == 0;
                if report.plaintext {
                    self.plaintext_since.get_or_insert(now);
                }
            }
            None => {
                self.silent_since.get_or_insert(now);
            }
        }
        if self.stage == ReleaseStage::Done {
            return;
        }
        let has_passed = |at: Option<Instant>| at.is_some_and(|at| at <= now);
        self.stage = if !served || self.end_deadlines(deadline).any(|at| has_passed(Some(at))) {
            self.done_since = Some(now);
            ReleaseStage::Done
        } else if self.plaintext_since.is_some() {
            ReleaseStage::Draining
        } else {
            ReleaseStage::Waiting
        };
    }

    pub(super) fn stage(&self) -> ReleaseStage {
        self.stage
    }

    /// Whether the annotation may be removed: ztunnel knows about the release, or no ztunnel serves the pod.
    pub(super) fn is_notified(&self) -> bool {
        self.stage != ReleaseStage::Waiting || self.silent_since.is_none()
    }

    /// The rules stay until ztunnel has removed the pod, or for at most [`ZTUNNEL_TIMEOUT`].
    pub(super) fn may_remove_rules(&self, served: bool, now: Instant) -> bool {
        self.done_since
            .is_some_and(|since| !served || now >= since + ZTUNNEL_TIMEOUT)
    }

    /// The times at which a timeout expires.
    pub(super) fn wakeups(&self, deadline: Duration) -> impl Iterator<Item = Instant> {
        let done = self.done_since.map(|since| since + ZTUNNEL_TIMEOUT);
        let ends = self
            .end_deadlines(deadline)
            .filter(move |_| self.done_since.is_none());
        done.into_iter().chain(ends)
    }

    /// The deadlines that end the drain. The earliest one applies.
    fn end_deadlines(&self, deadline: Duration) -> impl Iterator<Item = Instant> {
        let silence_end = self.silent_since.map(|since| since + ZTUNNEL_TIMEOUT);
        let grace_end = self
            .plaintext_since
            .filter(|_| self.empty)
            .map(|since| since + PEER_GRACE_PERIOD);
        [silence_end, grace_end, Some(self.since + deadline)]
            .into_iter()
            .flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEADLINE: Duration = Duration::from_secs(300);

    /// The time in seconds, whether the pod is served, and the report as (open connections, plaintext).
    type Observation = (u64, bool, Option<(u64, bool)>);

    /// Feeds in the observations and asserts the stage after each.
    fn check(observations: &[Observation], expected: &[ReleaseStage]) {
        let start = Instant::now();
        let mut release = PodRelease::new(start);
        let stages: Vec<_> = observations
            .iter()
            .map(|&(second, served, report)| {
                let report = report.map(|(open, plaintext)| DrainReport { open, plaintext });
                release.update(
                    served,
                    report,
                    DEADLINE,
                    start + Duration::from_secs(second),
                );
                release.stage()
            })
            .collect();
        assert_eq!(stages, expected, "{observations:?}");
    }

    #[test]
    fn pod_drains_from_the_plaintext_report_until_no_connection_is_open() {
        use ReleaseStage::{Done, Draining, Waiting};
        check(
            &[
                (0, true, None),
                (1, true, Some((2, false))),
                (100, true, Some((2, false))),
                (101, true, Some((2, true))),
                (200, true, Some((1, true))),
                (201, true, Some((0, true))),
            ],
            &[Waiting, Waiting, Waiting, Draining, Draining, Done],
        );
        // Late peers get the grace period even if no connection is open.
        check(
            &[
                (1, true, Some((0, true))),
                (3, true, Some((0, true))),
                (4, true, Some((0, true))),
            ],
            &[Draining, Draining, Done],
        );
    }

    #[test]
    fn deadline_ends_the_release_in_any_stage() {
        use ReleaseStage::{Done, Draining, Waiting};
        check(
            &[
                (1, true, Some((7, true))),
                (299, true, Some((7, true))),
                (300, true, Some((7, true))),
            ],
            &[Draining, Draining, Done],
        );
        check(
            &[
                (1, true, Some((7, false))),
                (299, true, Some((7, false))),
                (300, true, Some((7, false))),
            ],
            &[Waiting, Waiting, Done],
        );
    }

    #[test]
    fn release_ends_if_the_pod_is_not_served_or_ztunnel_is_silent() {
        use ReleaseStage::{Done, Draining, Waiting};
        check(&[(0, false, None)], &[Done]);
        check(
            &[(0, true, None), (4, true, None), (5, true, None)],
            &[Waiting, Waiting, Done],
        );
        // A ztunnel that restarts during the drain may report again in time.
        check(
            &[
                (10, true, Some((3, true))),
                (11, true, None),
                (15, true, None),
                (15, true, Some((0, true))),
            ],
            &[Draining, Draining, Draining, Done],
        );
        check(
            &[
                (10, true, Some((3, true))),
                (11, true, None),
                (16, true, None),
            ],
            &[Draining, Draining, Done],
        );
    }

    #[test]
    fn annotation_stays_until_ztunnel_reports_and_rules_until_it_removes_the_pod() {
        let start = Instant::now();
        let mut release = PodRelease::new(start);
        release.update(true, None, DEADLINE, start);
        assert!(!release.is_notified());
        let report = DrainReport {
            open: 1,
            plaintext: false,
        };
        release.update(true, Some(report), DEADLINE, start);
        assert!(release.is_notified());
        let end = start + DEADLINE;
        assert_eq!(release.wakeups(DEADLINE).min(), Some(end));
        release.update(true, Some(report), DEADLINE, end);
        assert_eq!(release.stage(), ReleaseStage::Done);
        assert!(!release.may_remove_rules(true, end));
        assert!(release.may_remove_rules(false, end));
        assert_eq!(release.wakeups(DEADLINE).min(), Some(end + ZTUNNEL_TIMEOUT));
        assert!(release.may_remove_rules(true, end + ZTUNNEL_TIMEOUT));
    }
}
