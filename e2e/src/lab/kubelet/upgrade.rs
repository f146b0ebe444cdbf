// SPDX-License-Identifier: Apache-2.0
//! Hot restart of a container: starts a new process alongside the running one, like a rolling update with surge.
//!
//! ```text
//!  request ─► the new process becomes the container's; the old one hands over and exits
//!                  │ exits during the probation period
//!                  └─► the old process becomes the container's again
//! ```

use std::time::{Duration, Instant};

use tokio::process::Child;

use super::container_state::{ContainerState, INITIAL_BACKOFF};
use crate::lab::container::BinaryPaths;
use crate::lab::progress;

/// The default of ztunnel's `HANDOVER_PROBATION`.
const DEFAULT_PROBATION: Duration = Duration::from_secs(10);
/// The old process resumes if the new one exits, with any status, within the probation period plus this margin.
const START_MARGIN: Duration = Duration::from_secs(2);

impl ContainerState {
    /// Reaps old processes and starts a requested upgrade. Returns whether the state changed.
    pub(super) fn upgrade(&mut self, binaries: &BinaryPaths, netns: &std::path::Path) -> bool {
        let before = self.draining.len();
        let (name, log) = (&self.name, self.log.display());
        self.draining.retain_mut(|child| match child.try_wait() {
            Ok(Some(status)) => {
                progress(format!(
                    "old process of {name} exited: {status}; log: {log}"
                ));
                false
            }
            _ => true,
        });
        let reaped = self.draining.len() != before;
        // The request stays until the pod's record is written. Do not run it twice.
        if self.upgrade_started {
            return reaped;
        }
        let Ok(request) = std::fs::read_to_string(&self.upgrade_request) else {
            return reaped;
        };
        let mut process = self.process.clone();
        let extra = request.lines().filter_map(|line| line.split_once('='));
        process
            .environment
            .extend(extra.map(|(name, value)| (name.to_owned(), value.to_owned())));
        match process.start(binaries, netns, &self.log) {
            Ok(child) => {
                self.draining.extend(self.child.replace(child));
                self.backoff.not_before = Instant::now() + INITIAL_BACKOFF;
            }
            Err(error) => progress(format!("{}: upgrade failed: {error:#}", self.name)),
        }
        self.upgrade_started = true;
        true
    }

    /// Removes the request file of a started upgrade. The requester then looks up the new process, so the pod's record
    /// must already list it.
    pub(super) fn ack_upgrade(&mut self) {
        if !std::mem::take(&mut self.upgrade_started) {
            return;
        }
        if let Err(error) = std::fs::remove_file(&self.upgrade_request) {
            progress(format!(
                "{}: cannot remove the upgrade request: {error}",
                self.name
            ));
        }
    }

    /// Returns the old process if the new one exited during its probation period.
    pub(super) fn roll_back_upgrade(&mut self) -> Option<Child> {
        let started = self.backoff.not_before - INITIAL_BACKOFF;
        let probation = self.process.environment.get("HANDOVER_PROBATION");
        let probation = probation.and_then(|text| ops::env_vars::parse_duration(text).ok());
        let probation = probation.unwrap_or(DEFAULT_PROBATION);
        (started.elapsed() < probation + START_MARGIN)
            .then(|| self.draining.pop())
            .flatten()
    }

    /// The current and the draining processes.
    pub(super) fn children(&mut self) -> impl Iterator<Item = &mut Child> {
        self.child.iter_mut().chain(&mut self.draining)
    }
}
