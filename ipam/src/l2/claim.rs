// SPDX-License-Identifier: Apache-2.0
//! Whether this node answers for one address on one interface. No I/O.
//!
//! A holder that cannot renew its Lease does not know whether the API server is down for all nodes, or another node has
//! taken over. So it asks the segment, with a probe in each retry period:
//!
//! ```text
//!             no renewal within the renew deadline                another host advertises the address
//!  confirmed ──────────────────────────────────────► unconfirmed ─────────────────────────────────────► yielded
//!  (answers) ◄─────────────── renewal ────────────── (answers while its probes get no answer)           (silent)
//!      ▲                                                                                                   │
//!      └─────────────────────────────────────────── renewal ───────────────────────────────────────────────┘
//! ```
//! Any announcer answers a probe like another request, so this needs nothing from the new holder. The result of a probe
//! expires, so a process that was suspended or restarted is silent until it has probed again.

use std::time::Duration;

use cluster::lease::LeaseTimes;
use ipam_core::neighbor::Mac;
use tokio::time::Instant;

/// What this node knows about its hold on a Lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tenure {
    /// The Lease is free or another node's.
    NotHolder,
    /// This node holds it, and no other can take it before this time. Afterwards it is unconfirmed.
    ConfirmedUntil(Instant),
    /// This node was the holder when it last knew.
    Unconfirmed,
}

impl Tenure {
    pub(super) fn is_holder(self) -> bool {
        self != Self::NotHolder
    }

    pub(super) fn is_confirmed(self, now: Instant) -> bool {
        matches!(self, Self::ConfirmedUntil(until) if now < until)
    }
}

/// The frames to send about an address now, in this order.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Frames {
    pub(super) advertisement: bool,
    pub(super) probe: bool,
}

/// How often a new address is advertised, in case a frame is lost.
const UNSOLICITED_ROUNDS: u8 = 3;

#[derive(Debug)]
pub(super) struct Claim {
    /// The least time between two rounds of frames. It is half of the retry period, so that no tick is skipped.
    spacing: Duration,
    /// How long a confirmation or an unanswered probe counts.
    validity: Duration,
    /// Until when no other host is assumed to answer.
    uncontested_until: Option<Instant>,
    last_probe: Option<Instant>,
    last_advertisement: Option<Instant>,
    advertisements: u8,
    has_yielded: bool,
}

impl Claim {
    pub(super) fn new(times: LeaseTimes) -> Self {
        Self {
            spacing: times.retry_period / 2,
            // One period until the next probe, one for its answer, and one to spare.
            validity: times
                .renew_deadline
                .max(times.retry_period.saturating_mul(3)),
            uncontested_until: None,
            last_probe: None,
            last_advertisement: None,
            advertisements: 0,
            has_yielded: false,
        }
    }

    /// Advances to `now`. Call it at least once in each retry period.
    pub(super) fn tick(&mut self, tenure: Tenure, now: Instant) -> Frames {
        let spacing = self.spacing;
        let is_due = |last: Option<Instant>| last.is_none_or(|last| now >= last + spacing);
        let mut frames = Frames::default();

        if tenure.is_confirmed(now) {
            // Neighbors have learnt the other host's address.
            if std::mem::take(&mut self.has_yielded) {
                self.advertisements = 0;
            }
            self.uncontested_until = Some(now + self.validity);
            self.last_probe = None;
        } else if tenure.is_holder() && !self.has_yielded && is_due(self.last_probe) {
            let previous = self.last_probe.replace(now);
            if previous.is_some_and(|sent| now < sent + self.validity) {
                self.uncontested_until = Some(now + self.validity);
            }
            frames.probe = true;
        }

        let wants_round =
            self.advertisements < UNSOLICITED_ROUNDS && is_due(self.last_advertisement);
        if wants_round && self.answers(tenure, now) {
            self.advertisements += 1;
            self.last_advertisement = Some(now);
            frames.advertisement = true;
        }
        frames
    }

    /// Whether this node answers a request now.
    pub(super) fn answers(&self, tenure: Tenure, now: Instant) -> bool {
        let is_uncontested = self.uncontested_until.is_some_and(|until| now < until);
        tenure.is_confirmed(now) || tenure.is_holder() && !self.has_yielded && is_uncontested
    }

    /// Whether this node answers another host's probe now. Of two unconfirmed holders only the one with the lower MAC
    /// address does, or both could yield at once.
    pub(super) fn answers_probe(
        &self,
        tenure: Tenure,
        now: Instant,
        own: Mac,
        prober: Mac,
    ) -> bool {
        tenure.is_confirmed(now) || tenure.is_holder() && !self.has_yielded && own < prober
    }

    /// Another host has advertised the address. Returns whether that makes this node yield.
    pub(super) fn contest(&mut self, tenure: Tenure, now: Instant) -> bool {
        !tenure.is_confirmed(now) && !std::mem::replace(&mut self.has_yielded, true)
    }

    pub(super) fn has_yielded(&self) -> bool {
        self.has_yielded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOW: Mac = [2, 0, 0, 0, 0, 1];
    const HIGH: Mac = [2, 0, 0, 0, 0, 2];

    /// A claim with the default timers, and its clock.
    struct Holder {
        claim: Claim,
        tenure: Tenure,
        now: Instant,
    }

    impl Holder {
        fn restarted() -> Self {
            let times = LeaseTimes {
                duration: Duration::from_secs(15),
                renew_deadline: Duration::from_secs(5),
                retry_period: Duration::from_secs(2),
            };
            Self {
                claim: Claim::new(times),
                tenure: Tenure::Unconfirmed,
                now: Instant::now(),
            }
        }

        fn confirmed() -> Self {
            let mut holder = Self::restarted();
            holder.renew();
            holder
        }

        fn unconfirmed() -> Self {
            let mut holder = Self::confirmed();
            for _ in 0..5 {
                holder.tick();
            }
            holder
        }

        fn renew(&mut self) -> Frames {
            self.tenure = Tenure::ConfirmedUntil(self.now + Duration::from_secs(5));
            self.claim.tick(self.tenure, self.now)
        }

        fn tick(&mut self) -> Frames {
            self.now += Duration::from_secs(2);
            self.claim.tick(self.tenure, self.now)
        }

        fn answers(&self) -> bool {
            self.claim.answers(self.tenure, self.now)
        }

        fn contest(&mut self) -> bool {
            self.claim.contest(self.tenure, self.now)
        }
    }

    #[test]
    fn a_holder_answers_without_a_gap_through_an_outage() {
        let mut holder = Holder::confirmed();
        for round in 1..1000 {
            let next_tick = holder.now + Duration::from_secs(2);
            assert!(
                holder.claim.answers(holder.tenure, next_tick),
                "round {round}"
            );
            let expected = Frames {
                advertisement: round < 3,
                probe: round >= 3,
            };
            assert_eq!(holder.tick(), expected, "round {round}");
        }
    }

    #[test]
    fn a_confirmed_holder_never_yields() {
        let mut holder = Holder::confirmed();
        assert!(!holder.contest());
        assert!(holder.answers());
        assert!(
            holder
                .claim
                .answers_probe(holder.tenure, holder.now, HIGH, LOW)
        );
    }

    #[test]
    fn an_unconfirmed_holder_yields_until_its_next_renewal() {
        let mut holder = Holder::unconfirmed();
        assert!(holder.contest());
        for _ in 0..100 {
            assert!(!holder.answers());
            assert!(
                !holder
                    .claim
                    .answers_probe(holder.tenure, holder.now, LOW, HIGH)
            );
            assert_eq!(holder.tick(), Frames::default());
        }

        assert!(holder.renew().advertisement);
        assert!(holder.answers());
    }

    #[test]
    fn of_two_unconfirmed_holders_one_answers_the_others_probe() {
        let Holder { claim, tenure, now } = Holder::unconfirmed();
        assert!(claim.answers_probe(tenure, now, LOW, HIGH));
        assert!(!claim.answers_probe(tenure, now, HIGH, LOW));
    }

    #[test]
    fn a_restarted_or_suspended_holder_probes_before_it_answers() {
        let mut suspended = Holder::unconfirmed();
        suspended.now += Duration::from_secs(15);
        for mut holder in [Holder::restarted(), suspended] {
            assert!(!holder.answers());
            assert_eq!(
                holder.tick(),
                Frames {
                    advertisement: false,
                    probe: true
                }
            );
            // Another event does not shorten the wait for an answer.
            assert_eq!(
                holder.claim.tick(holder.tenure, holder.now),
                Frames::default()
            );
            assert!(!holder.answers());
            holder.tick();
            assert!(holder.answers());
        }
    }

    #[test]
    fn a_node_that_has_lost_its_lease_is_silent_at_once() {
        let mut holder = Holder::confirmed();
        holder.tenure = Tenure::NotHolder;
        assert!(!holder.answers());
        assert_eq!(holder.tick(), Frames::default());
    }
}
