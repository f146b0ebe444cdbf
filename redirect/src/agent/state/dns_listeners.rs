// SPDX-License-Identifier: Apache-2.0
//! Tracks which pods have a DNS listener. No I/O.
//!
//! Redirecting DNS to a closed port would break name resolution, and not every ztunnel has a DNS proxy: it may be
//! disabled, or the version may differ. So DNS is captured only after a listener is seen. The check runs when a ztunnel
//! ACKs the pod, and with each rule check. A listener that was seen may be missing for 30 s, so a brief ztunnel outage changes
//! nothing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use capture::NetnsId;

use crate::rules::plan::Dns;

/// How long a listener may be missing before DNS capture is disabled.
const MISSING_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The ZDS connection whose ztunnel ACKed the pod, if any.
pub(super) type AckConnection = Option<u64>;

#[derive(Debug, Default)]
pub(super) struct DnsListeners(BTreeMap<String, ListenerCheck>);

#[derive(Debug)]
struct ListenerCheck {
    netns: NetnsId,
    acked_by: AckConnection,
    is_outdated: bool,
    missing_since: Option<Instant>,
    verdict: Dns,
}

impl DnsListeners {
    /// Whether to check now: before the first rules are applied, for each new ztunnel or sandbox, and after [`Self::expire`].
    pub(super) fn needs_check(&self, uid: &str, netns: NetnsId, acked_by: AckConnection) -> bool {
        self.0
            .get(uid)
            .is_none_or(|last| last.netns != netns || last.acked_by != acked_by || last.is_outdated)
    }

    /// Has every pod checked again.
    pub(super) fn expire(&mut self) {
        self.0.values_mut().for_each(|last| last.is_outdated = true);
    }

    /// Records the result of a check. Returns the DNS capture mode if it has changed.
    pub(super) fn record(
        &mut self,
        uid: &str,
        netns: NetnsId,
        acked_by: AckConnection,
        listening: bool,
        now: Instant,
    ) -> Option<Dns> {
        let before = self.0.get(uid).map(|last| last.verdict);
        let previous = self
            .0
            .remove(uid)
            .filter(|last| last.netns == netns && last.acked_by == acked_by);
        let missing_since = match (&previous, listening) {
            (_, true) => None,
            (Some(last), false) => Some(last.missing_since.unwrap_or(now)),
            (None, false) => Some(now),
        };
        let verdict = match (&previous, missing_since) {
            (_, None) => Dns::Captured,
            (Some(last), Some(since)) if now < since + MISSING_GRACE_PERIOD => last.verdict,
            // ztunnel ACKs only after binding its listeners, so one that is missing then will not appear later.
            _ => Dns::Untouched,
        };
        let check = ListenerCheck {
            netns,
            acked_by,
            is_outdated: false,
            missing_since,
            verdict,
        };
        self.0.insert(uid.to_owned(), check);
        Some(verdict).filter(|verdict| before != Some(*verdict))
    }

    /// Whether queries of the pod may be captured.
    pub(super) fn verdict(&self, uid: &str, netns: NetnsId) -> Dns {
        let last = self.0.get(uid).filter(|last| last.netns == netns);
        last.map_or(Dns::Untouched, |last| last.verdict)
    }

    pub(super) fn remove(&mut self, uid: &str) {
        self.0.remove(uid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NETNS: NetnsId = NetnsId { dev: 4, ino: 1 };

    /// Runs checks at the given seconds, and returns the verdict after each.
    fn verdicts(checks: &[(u64, AckConnection, bool)]) -> Vec<Dns> {
        let start = Instant::now();
        let mut listeners = DnsListeners::default();
        checks
            .iter()
            .map(|(seconds, acked_by, listening)| {
                let now = start + Duration::from_secs(*seconds);
                listeners.record("a", NETNS, *acked_by, *listening, now);
                listeners.verdict("a", NETNS)
            })
            .collect()
    }

    #[test]
    fn dns_is_not_captured_until_a_listener_is_seen() {
        use Dns::{Captured, Untouched};
        assert_eq!(verdicts(&[(0, None, false)]), [Untouched]);
        assert_eq!(
            verdicts(&[(0, Some(1), false), (15, Some(1), false)]),
            [Untouched; 2]
        );
        assert_eq!(
            verdicts(&[(0, Some(1), false), (15, Some(1), true)]),
            [Untouched, Captured]
        );
    }

    #[test]
    fn a_listener_may_be_missing_for_a_moment() {
        use Dns::{Captured, Untouched};
        let missing = |seconds| (seconds, Some(1), false);
        assert_eq!(
            verdicts(&[(0, Some(1), true), missing(15), missing(30), missing(46)]),
            [Captured, Captured, Captured, Untouched]
        );
        assert_eq!(
            verdicts(&[
                (0, Some(1), true),
                missing(15),
                (30, Some(1), true),
                missing(46)
            ]),
            [Captured; 4]
        );
    }

    #[test]
    fn new_ztunnel_gets_no_grace_period() {
        use Dns::{Captured, Untouched};
        assert_eq!(
            verdicts(&[(0, Some(1), true), (1, Some(2), false), (2, Some(3), true)]),
            [Captured, Untouched, Captured]
        );
    }

    #[test]
    fn pod_is_checked_on_change_and_periodically() {
        let start = Instant::now();
        let mut listeners = DnsListeners::default();
        assert!(listeners.needs_check("a", NETNS, None));
        listeners.record("a", NETNS, None, true, start);
        assert!(!listeners.needs_check("a", NETNS, None));
        assert!(listeners.needs_check("a", NETNS, Some(1)));
        assert!(listeners.needs_check("a", NetnsId { dev: 4, ino: 2 }, None));
        listeners.expire();
        assert!(listeners.needs_check("a", NETNS, None));
        assert_eq!(
            listeners.verdict("a", NetnsId { dev: 4, ino: 2 }),
            Dns::Untouched
        );
    }
}
