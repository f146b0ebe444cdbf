// SPDX-License-Identifier: Apache-2.0
//! Background traffic for tests, and its analysis.
//!
//! Runs [`crate::workloads::traffic::load`] inside a pod and collects its events in a [`LoadReport`], which reports corrupted
//! data, failures, latency and recovery time.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Stdio};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};

use crate::handle::{HANG_TIMEOUT, LabHandle};
pub use crate::workloads::traffic::load::{Event, LoadEventKind, TrafficKind, now};
use crate::workloads::traffic::{Outcome, Report};

/// The amount of traffic. The default is enough to detect any fault without saturating a small machine.
#[derive(Debug, Clone)]
pub struct LoadProfile {
    pub transfers: u32,
    /// Bytes per second of each transfer, in each direction.
    pub rate: u64,
    pub keepalives: u32,
    /// Requests per second on each keep-alive connection.
    pub request_rate: u32,
    /// New connections per second.
    pub connection_rate: u32,
    /// An active connection counts as broken after this long without data.
    pub stall_timeout: Duration,
}

impl LoadProfile {
    pub const DEFAULT: Self = Self {
        transfers: 2,
        rate: 512 << 10,
        keepalives: 2,
        request_rate: 20,
        connection_rate: 20,
        stall_timeout: Duration::from_secs(60),
    };
}

impl Default for LoadProfile {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Running background traffic. Dropping it kills the generator without a report.
pub struct BackgroundLoad {
    process: Child,
    collector: Arc<EventCollector>,
}

#[derive(Default)]
struct EventCollector {
    state: Mutex<CollectorState>,
    changed: Condvar,
}

#[derive(Default)]
struct CollectorState {
    events: Vec<Event>,
    /// The generator's final report.
    report: Option<Report>,
    finished: bool,
}

impl BackgroundLoad {
    /// Starts traffic from a pod to echo servers. Waits until every long-lived connection and one new connection have
    /// worked.
    pub fn start(
        lab: &LabHandle,
        pod: &str,
        targets: &[SocketAddr],
        profile: &LoadProfile,
        marker: &str,
    ) -> Result<Self> {
        let mut arguments: Vec<String> = vec!["traffic".into(), "load".into()];
        arguments.extend(targets.iter().map(ToString::to_string));
        for (flag, value) in [
            ("--transfers", u64::from(profile.transfers)),
            ("--rate", profile.rate),
            ("--talks", u64::from(profile.keepalives)),
            ("--requests", u64::from(profile.request_rate)),
            ("--visits", u64::from(profile.connection_rate)),
            ("--stall", profile.stall_timeout.as_secs()),
        ] {
            arguments.extend([flag.to_owned(), value.to_string()]);
        }
        arguments.extend(["--marker".to_owned(), marker.to_owned()]);
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let mut process = lab
            .exec_command(pod, &arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot run e2e exec")?;
        let output = process.stdout.take().context("no stdout pipe")?;
        let collector = Arc::new(EventCollector::default());
        std::thread::spawn({
            let collector = Arc::clone(&collector);
            move || collector.collect(output)
        });
        let load = Self { process, collector };
        let wanted = [
            (TrafficKind::Transfer, profile.transfers),
            (TrafficKind::KeepAlive, profile.keepalives),
            (TrafficKind::NewConnection, profile.connection_rate.min(1)),
        ];
        for (kind, count) in wanted {
            load.wait(
                HANG_TIMEOUT,
                &format!("{count} {kind:?} connections work"),
                |events| {
                    let good = events.iter().filter(|event| event.is_success(kind));
                    (count_connections(good) >= count as usize).then_some(())
                },
            )
            .with_context(|| format!("traffic from {pod} to {targets:?}"))?;
        }
        Ok(load)
    }

    /// Returns the events so far.
    pub fn snapshot(&self) -> LoadReport {
        LoadReport {
            events: self.collector.lock().events.clone(),
        }
    }

    /// Waits until `check` returns a value for the events. On timeout, the error lists the latest events.
    pub fn wait<T>(
        &self,
        timeout: Duration,
        condition: &str,
        mut check: impl FnMut(&[Event]) -> Option<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + timeout;
        let mut state = self.collector.lock();
        loop {
            if let Some(value) = check(&state.events) {
                return Ok(value);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() || state.finished {
                let last: Vec<String> = state
                    .events
                    .iter()
                    .rev()
                    .take(6)
                    .map(|event| format!("  {event:?}"))
                    .collect();
                bail!(
                    "within {timeout:?}: {condition}; the last of {} events, newest first:\n{}",
                    state.events.len(),
                    last.join("\n")
                );
            }
            state = self
                .collector
                .changed
                .wait_timeout(state, left)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
    }

    /// Waits until the latest `in_a_row` new connections started after `since` have all succeeded.
    pub fn wait_for_new_connections(
        &self,
        since: u64,
        in_a_row: usize,
        timeout: Duration,
    ) -> Result<()> {
        self.wait(timeout, "new connections succeed", |events| {
            let mut attempts = ConnectAttempt::from_events(events, since);
            attempts.sort_by_key(|attempt| attempt.started);
            let good = attempts
                .iter()
                .rev()
                .take_while(|attempt| attempt.succeeded);
            (good.count() >= in_a_row).then_some(())
        })
    }

    /// Waits until both kinds of long-lived connection have made progress after `since`.
    pub fn wait_for_connections(&self, since: u64, timeout: Duration) -> Result<()> {
        self.wait(
            timeout,
            "transfers and keep-alive connections make progress",
            |events| {
                let works = |kind| {
                    events
                        .iter()
                        .any(|event| event.at > since && event.is_success(kind))
                };
                (works(TrafficKind::Transfer) && works(TrafficKind::KeepAlive)).then_some(())
            },
        )
    }

    /// Waits until `count` new connections started after this call have finished. Returns how many succeeded.
    pub fn next_new_connections(&self, count: usize) -> Result<usize> {
        let since = now();
        self.wait(
            HANG_TIMEOUT,
            &format!("{count} more new connections"),
            |events| {
                let recent = events.partition_point(|event| event.at < since);
                let attempts = ConnectAttempt::from_events(&events[recent..], since);
                let succeeded = attempts
                    .iter()
                    .take(count)
                    .filter(|attempt| attempt.succeeded);
                (attempts.len() >= count).then(|| succeeded.count())
            },
        )
    }

    /// Waits until `count` transfers have each received more than `min_bytes`.
    pub fn wait_for_bytes(&self, count: usize, min_bytes: u64) -> Result<()> {
        let condition = format!("{count} transfers have received {min_bytes} bytes");
        self.wait(HANG_TIMEOUT, &condition, |events| {
            let far_enough = events
                .iter()
                .filter(|event| matches!(event.kind, LoadEventKind::Progress { bytes } if bytes > min_bytes));
            (count_connections(far_enough) >= count).then_some(())
        })
    }

    /// Lets the traffic run for `duration`. Use it to time a fault, never to wait for a condition.
    pub fn run_for(&self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while let Some(left) = deadline
            .checked_duration_since(Instant::now())
            .filter(|left| !left.is_zero())
        {
            std::thread::park_timeout(left);
        }
    }

    /// Stops the traffic gracefully and returns all events.
    pub fn stop(mut self) -> Result<LoadReport> {
        drop(self.process.stdin.take());
        let deadline = Instant::now() + HANG_TIMEOUT;
        let mut state = self.collector.lock();
        while !state.finished {
            let left = deadline.saturating_duration_since(Instant::now());
            ensure!(
                !left.is_zero(),
                "the traffic did not end within {HANG_TIMEOUT:?}"
            );
            state = self
                .collector
                .changed
                .wait_timeout(state, left)
                .unwrap_or_else(PoisonError::into_inner)
                .0;
        }
        ensure!(
            state.report.is_some(),
            "the traffic ended without its report"
        );
        Ok(LoadReport {
            events: std::mem::take(&mut state.events),
        })
    }
}

impl Drop for BackgroundLoad {
    fn drop(&mut self) {
        let _already_gone = self.process.kill();
        let _reaped = self.process.wait();
    }
}

impl EventCollector {
    fn lock(&self) -> std::sync::MutexGuard<'_, CollectorState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn collect(&self, output: ChildStdout) {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            let mut state = self.lock();
            if let Ok(event) = serde_json::from_str(&line) {
                state.events.push(event);
            } else if let Ok(report) = serde_json::from_str(&line) {
                state.report = Some(report);
            }
            drop(state);
            self.changed.notify_all();
        }
        self.lock().finished = true;
        self.changed.notify_all();
    }
}

impl Event {
    /// Whether this event shows that traffic of this kind works.
    fn is_success(&self, kind: TrafficKind) -> bool {
        self.traffic == kind
            && matches!(
                self.kind,
                LoadEventKind::Progress { .. } | LoadEventKind::Succeeded { .. }
            )
    }

    fn failure(&self) -> Option<&Outcome> {
        match &self.kind {
            LoadEventKind::Failed { outcome, .. } | LoadEventKind::Ended { outcome, .. }
                if *outcome != Outcome::Done =>
            {
                Some(outcome)
            }
            _ => None,
        }
    }
}

/// Counts the connections that these events are about.
fn count_connections<'a>(events: impl Iterator<Item = &'a Event>) -> usize {
    let ends = events.map(|event| (event.connection, event.target));
    ends.collect::<BTreeSet<_>>().len()
}

/// One short-lived connection, with its start time.
#[derive(Debug, Clone, Copy)]
struct ConnectAttempt {
    started: u64,
    micros: u64,
    succeeded: bool,
}

impl ConnectAttempt {
    fn from_events(events: &[Event], since: u64) -> Vec<Self> {
        let attempts = events
            .iter()
            .filter(|event| event.traffic == TrafficKind::NewConnection);
        let attempts = attempts.filter_map(|event| {
            let (micros, succeeded) = match &event.kind {
                LoadEventKind::Succeeded { micros } => (*micros, true),
                LoadEventKind::Failed { micros, .. } => (*micros, false),
                LoadEventKind::Progress { .. } | LoadEventKind::Ended { .. } => return None,
            };
            Some(Self {
                started: event.at.saturating_sub(micros),
                micros,
                succeeded,
            })
        });
        attempts
            .filter(|attempt| attempt.started >= since)
            .collect()
    }
}

/// All events of a traffic run.
#[derive(Debug, Clone, Default)]
pub struct LoadReport {
    pub events: Vec<Event>,
}

/// Latency statistics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Latency {
    pub count: usize,
    pub median: Duration,
    pub p99: Duration,
    pub longest: Duration,
}

impl std::fmt::Display for Latency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self {
            count,
            median,
            p99,
            longest,
        } = self;
        write!(
            f,
            "{count} responses, median {median:?}, p99 {p99:?}, longest {longest:?}"
        )
    }
}

impl LoadReport {
    /// Returns the events in `since..until`.
    pub fn between(&self, since: u64, until: u64) -> Self {
        let inside = |event: &&Event| (since..until).contains(&event.at);
        Self {
            events: self.events.iter().filter(inside).cloned().collect(),
        }
    }

    /// Returns corrupted data and truncation that looked like a clean close: failures that an application could not
    /// detect by itself. Resets do not count.
    pub fn integrity_errors(&self) -> Vec<String> {
        let errors = self.events.iter().filter(|event| {
            matches!(
                event.failure(),
                Some(Outcome::Corrupted(_) | Outcome::Closed)
            )
        });
        errors.map(|event| format!("{event:?}")).collect()
    }

    /// Returns the failures of one kind of traffic.
    pub fn failed(&self, kind: TrafficKind) -> Vec<&Event> {
        let failed = |event: &&Event| event.traffic == kind && event.failure().is_some();
        self.events.iter().filter(failed).collect()
    }

    /// Returns all failures.
    pub fn failures(&self) -> Vec<&Event> {
        self.events
            .iter()
            .filter(|event| event.failure().is_some())
            .collect()
    }

    /// Counts the successful requests or new connections of one kind of traffic.
    pub fn successes(&self, kind: TrafficKind) -> usize {
        let successes = |event: &&Event| {
            event.traffic == kind && matches!(event.kind, LoadEventKind::Succeeded { .. })
        };
        self.events.iter().filter(successes).count()
    }

    /// Returns the verified bytes echoed on connections that have ended.
    pub fn bytes(&self) -> u64 {
        let received = self.events.iter().map(|event| match event.kind {
            LoadEventKind::Ended { received, .. } => received,
            _ => 0,
        });
        received.sum()
    }

    /// Returns the time from `fault` to the start of the first good new connection after the last failed or slow one,
    /// or zero if none failed or was slow.
    pub fn recovery(&self, fault: u64, slow: Duration) -> Result<Duration> {
        let mut attempts = ConnectAttempt::from_events(&self.events, fault);
        attempts.sort_by_key(|attempt| attempt.started);
        let good = |attempt: &ConnectAttempt| {
            attempt.succeeded && Duration::from_micros(attempt.micros) <= slow
        };
        let Some(last_bad) = attempts.iter().rposition(|attempt| !good(attempt)) else {
            ensure!(
                !attempts.is_empty(),
                "there was no new connection after the fault"
            );
            return Ok(Duration::ZERO);
        };
        let first_good = attempts.get(last_bad + 1).with_context(|| {
            format!(
                "new connections never worked again: {:?}",
                attempts[last_bad]
            )
        })?;
        Ok(Duration::from_micros(
            first_good.started.saturating_sub(fault),
        ))
    }

    /// Returns the longest time in which no transfer made progress.
    pub fn longest_stall(&self) -> Duration {
        let progress = self
            .events
            .iter()
            .filter(|event| event.is_success(TrafficKind::Transfer));
        let times: Vec<u64> = progress.map(|event| event.at).collect();
        let gaps = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0]));
        Duration::from_micros(gaps.max().unwrap_or_default())
    }

    /// Returns the latency of one kind of traffic, or `None` if nothing succeeded.
    pub fn latency(&self, kind: TrafficKind) -> Option<Latency> {
        let mut micros: Vec<u64> = self
            .events
            .iter()
            .filter(|event| event.traffic == kind)
            .filter_map(|event| match event.kind {
                LoadEventKind::Succeeded { micros } => Some(micros),
                _ => None,
            })
            .collect();
        micros.sort_unstable();
        let percentile = |percent: usize| {
            let index = (micros.len() * percent / 100).min(micros.len().saturating_sub(1));
            micros.get(index).copied().map(Duration::from_micros)
        };
        Some(Latency {
            count: micros.len(),
            median: percentile(50)?,
            p99: percentile(99)?,
            longest: percentile(100)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(started: u64, micros: u64, outcome: Outcome) -> Event {
        let kind = match outcome {
            Outcome::Done => LoadEventKind::Succeeded { micros },
            outcome => LoadEventKind::Failed {
                outcome,
                micros,
                local: None,
            },
        };
        Event {
            at: started + micros,
            traffic: TrafficKind::NewConnection,
            kind,
            connection: None,
            target: None,
        }
    }

    fn ended(at: u64, outcome: Outcome) -> Event {
        Event {
            at,
            connection: None,
            target: None,
            traffic: TrafficKind::Transfer,
            kind: LoadEventKind::Ended {
                outcome,
                local: None,
                sent: 10,
                received: 10,
            },
        }
    }

    const SLOW: Duration = Duration::from_micros(50);

    #[test]
    fn recovery_ends_at_first_good_connection_after_last_bad_one() {
        let check = |events: &[Event], expected: Option<u64>| {
            let report = LoadReport {
                events: events.to_vec(),
            };
            let recovery = report.recovery(100, SLOW).ok();
            assert_eq!(recovery, expected.map(Duration::from_micros), "{events:?}");
        };
        let good = |started| attempt(started, 5, Outcome::Done);
        let bad = |started| attempt(started, 5, Outcome::Reset);
        check(&[good(90), good(110), good(120)], Some(0));
        check(&[bad(50), good(110)], Some(0));
        check(&[good(105), bad(110), good(130)], Some(30));
        // A slow connection is reported when it finishes, long after later ones.
        check(&[good(130), attempt(110, 900, Outcome::Done)], Some(30));
        check(&[bad(110)], None);
        check(&[good(90)], None);
    }

    #[test]
    fn reset_is_a_failure_and_truncation_is_an_integrity_error() {
        let report = LoadReport {
            events: vec![
                ended(1, Outcome::Done),
                ended(2, Outcome::Reset),
                ended(3, Outcome::Closed),
                ended(4, Outcome::Corrupted("x".into())),
            ],
        };
        assert_eq!(report.failed(TrafficKind::Transfer).len(), 3);
        assert_eq!(report.integrity_errors().len(), 2);
        assert_eq!(report.bytes(), 40);
        assert_eq!(report.between(2, 3).failures().len(), 1);
    }

    #[test]
    fn connections_from_one_port_to_two_servers_count_as_two() {
        let progress = |server: &str| -> Event {
            let event = serde_json::json!({
                "at": 1, "line": "transfer", "what": {"kind": "moved", "bytes": 1},
                "connection": "10.0.0.1:40000", "target": server,
            });
            serde_json::from_value(event).unwrap()
        };
        let events = ["10.0.0.2:9000", "10.0.0.2:9000", "10.0.0.3:9000"].map(progress);
        assert_eq!(count_connections(events[..2].iter()), 1);
        assert_eq!(count_connections(events.iter()), 2);
    }

    #[test]
    fn latency_is_computed_from_successes() {
        let events = (1..=100).map(|n| attempt(1000, n, Outcome::Done)).collect();
        let latency = LoadReport { events }
            .latency(TrafficKind::NewConnection)
            .unwrap();
        assert_eq!(latency.count, 100);
        assert_eq!(latency.median, Duration::from_micros(51));
        assert_eq!(latency.longest, Duration::from_micros(100));
        assert_eq!(
            LoadReport::default().latency(TrafficKind::NewConnection),
            None
        );
    }
}
