// SPDX-License-Identifier: Apache-2.0
//! This node's part in the election for one Service's Lease.
//!
//! The holder sends one request in each retry period. The others send none: a watch shows them the renewals, and they
//! read the Lease only if it seems free or expired. The watch is only a hint, so a broken one costs one read in each
//! lease duration.

use std::pin::pin;
use std::time::Duration;

use cluster::RequestError;
use cluster::lease::{LeaseAction, LeaseClient, LeaseRecord, LeaseSpec, ObservedLease};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use super::claim::Tenure;

pub(super) struct Election {
    client: LeaseClient,
    spec: LeaseSpec,
    watched: watch::Receiver<Option<LeaseRecord>>,
    tenure: watch::Sender<Tenure>,
    /// The result of this node's last write, while it is the holder.
    held: Option<LeaseRecord>,
    observed: ObservedLease,
    is_failing: bool,
}

impl Election {
    pub(super) fn new(
        client: cluster::Client,
        spec: LeaseSpec,
        watched: watch::Receiver<Option<LeaseRecord>>,
        tenure: watch::Sender<Tenure>,
    ) -> Self {
        Self {
            client: LeaseClient::new(client, spec.clone()),
            spec,
            watched,
            tenure,
            held: None,
            observed: ObservedLease::default(),
            is_failing: false,
        }
    }

    /// Runs until `stop`, then releases the Lease. Calls `changed` when the announcer has to act on the tenure.
    pub(super) async fn run(mut self, stop: impl Future<Output = ()>, changed: impl Fn()) {
        let mut stop = pin!(stop);
        loop {
            let before = *self.tenure.borrow();
            let pause = self.attempt().await;
            let after = *self.tenure.borrow();

            let now = Instant::now();
            if before.is_holder() != after.is_holder() {
                let (is_leader, name) = (after.is_holder(), &self.spec.identity);
                info!(
                    is_leader,
                    name,
                    lease = self.spec.name,
                    "leadership changed"
                );
                changed();
            } else if after.is_confirmed(now) && !before.is_confirmed(now) {
                changed();
            }

            tokio::select! {
                biased;
                () = &mut stop => break,
                () = self.wait(pause) => {}
            }
        }

        if self.tenure.send_replace(Tenure::NotHolder).is_holder() {
            // If the release fails, other nodes wait for the Lease to expire.
            let release = self.client.release();
            let _best_effort = tokio::time::timeout(self.spec.times.duration, release).await;
        }
    }

    /// Makes one attempt, and returns the time until the next.
    async fn attempt(&mut self) -> Duration {
        let times = self.spec.times;
        // A holder keeps answering meanwhile, so a slow API server gets as long as is of any use.
        let result = tokio::time::timeout(times.duration, self.try_acquire()).await;
        let timed_out = |_| Err(RequestError::Transport("request timed out".to_owned()));
        let error = match result.unwrap_or_else(timed_out) {
            Ok(pause) => {
                self.is_failing = false;
                return pause;
            }
            Err(error) => error,
        };

        if !std::mem::replace(&mut self.is_failing, true) {
            warn!(lease = self.spec.name, %error, "failed to acquire or renew a Lease");
        }
        // The holder may be failing too. It gets a whole duration after the API server is back.
        self.observed = ObservedLease::default();
        let is_anothers = self
            .watched
            .borrow()
            .as_ref()
            .is_some_and(|record| !record.holder.is_empty());
        if is_anothers && !self.tenure.borrow().is_holder() {
            times.duration
        } else {
            times.retry_period
        }
    }

    async fn try_acquire(&mut self) -> Result<Duration, RequestError> {
        let started = Instant::now();
        let retry_period = self.spec.times.retry_period;
        // After any failure, the next attempt reads the Lease first.
        let record = match self.held.take() {
            Some(record) => Some(record),
            None => self.client.get().await?,
        };

        let action = self
            .observed
            .decide(&self.spec.identity, record.as_ref(), Instant::now());
        let written = match (action, &record) {
            (LeaseAction::Renew, Some(record)) => {
                // A write that timed out may have made this node the holder. The previous one is silent by now.
                if !self.tenure.borrow().is_holder() {
                    self.tenure.send_replace(Tenure::Unconfirmed);
                }
                self.client.renew(record).await
            }
            (LeaseAction::Acquire { transitions }, record) => {
                self.client.acquire(record.as_ref(), transitions).await
            }
            (_, record) => {
                self.tenure.send_replace(Tenure::NotHolder);
                return Ok(record
                    .as_ref()
                    .map_or(retry_period, |record| record.duration.max(retry_period)));
            }
        };

        match written {
            Ok(record) => {
                // Others count the duration from when they saw the write, which was after its start.
                let until = (started + record.duration)
                    .min(Instant::now() + self.spec.times.renew_deadline);
                self.tenure.send_replace(Tenure::ConfirmedUntil(until));
                self.held = Some(record);
            }
            // Another node was faster, or the Lease was deleted.
            Err(error) if matches!(error.code(), Some(404 | 409)) => {}
            Err(error) => return Err(error),
        }
        Ok(retry_period)
    }

    /// Waits for `pause`, or less if the watch shows a reason to read the Lease. Each renewal by another node starts the
    /// wait again.
    async fn wait(&mut self, pause: Duration) {
        let mut deadline = Instant::now() + pause;
        loop {
            tokio::select! {
                () = tokio::time::sleep_until(deadline) => return,
                Ok(()) = self.watched.changed() => {}
            }

            let record = self.watched.borrow_and_update().clone();
            let now = Instant::now();
            let action = self
                .observed
                .decide(&self.spec.identity, record.as_ref(), now);
            let is_holder = self.tenure.borrow().is_holder();
            match (action, record) {
                (LeaseAction::Renew, _) if is_holder => {}
                (LeaseAction::Wait, Some(record)) if !is_holder => {
                    deadline = now + record.duration.max(self.spec.times.retry_period);
                }
                // The event may be older than this node's last write, so only a read decides.
                _ => {
                    self.held = None;
                    return;
                }
            }
        }
    }
}
