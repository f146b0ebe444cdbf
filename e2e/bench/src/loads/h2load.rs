// SPDX-License-Identifier: Apache-2.0
//! Runs nghttp2's h2load in the client's pod, and reads its report.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use e2e::host::cpu_time::cpu_seconds;

use crate::comparison::Target;

/// The request that every connection repeats.
pub(super) struct Request {
    pub(super) url: String,
    pub(super) protocol: Protocol,
    pub(super) connections: usize,
    /// As `name: value`.
    pub(super) headers: Vec<String>,
    /// With a body, the method is POST.
    pub(super) body: Option<Vec<u8>>,
    pub(super) response_len: usize,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Protocol {
    Http1,
    Http2 { streams: usize },
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Pace {
    Unlimited,
    /// Unlimited, for this many requests. With a duration, h2load does not stop reconnecting.
    Count(u64),
    /// Of all connections together.
    PerSecond(f64),
}

#[derive(Debug, PartialEq)]
pub(super) struct Report {
    pub(super) succeeded: u64,
    pub(super) errors: u64,
    /// Requests per second.
    pub(super) rate: f64,
    /// Used by the proxy.
    pub(super) cpu_seconds: f64,
    /// Measured only at a fixed rate.
    pub(super) p99_us: Option<f64>,
}

impl Report {
    pub(super) fn without_errors(self) -> Result<()> {
        ensure!(self.errors == 0, "{} requests failed", self.errors);
        Ok(())
    }
}

pub(super) fn require() -> Result<()> {
    let version = Command::new("h2load").arg("--version").output();
    version.context("cannot run h2load; Debian has it in the package nghttp2-client")?;
    Ok(())
}

pub(super) fn run(
    target: &Target<'_>,
    request: &Request,
    pace: Pace,
    seconds: f64,
) -> Result<Report> {
    let dir = target.lab.state().root();
    let mut body_file = tempfile::NamedTempFile::new_in(dir)?;
    let log_file = tempfile::NamedTempFile::new_in(dir)?;

    let mut command = target
        .lab
        .command(&["exec", "bench/client", "--", "h2load"]);
    command.args([
        &request.url,
        &format!("--connect-to={}", target.address),
        &format!("--clients={}", request.connections),
        &match pace {
            Pace::Count(count) => format!("--requests={count}"),
            _ => format!("--duration={:.0}ms", seconds * 1e3),
        },
        // All proxies then use the same algorithms.
        "--tls13-ciphers=TLS_AES_128_GCM_SHA256",
        "--groups=X25519",
    ]);
    match request.protocol {
        Protocol::Http1 => command.arg("--h1"),
        Protocol::Http2 { streams } => command.arg(format!("--max-concurrent-streams={streams}")),
    };
    for header in &request.headers {
        command.arg(format!("--header={header}"));
    }
    if let Some(body) = &request.body {
        body_file.write_all(body)?;
        command.arg("--data").arg(body_file.path());
    }
    if let Pace::PerSecond(rate) = pace {
        command.arg(format!("--rps={}", rate / request.connections as f64));
        command.arg("--log-file").arg(log_file.path());
    }

    let before = cpu_seconds(target.pid)?;
    let output = command.stdin(Stdio::null()).output()?;
    let cpu_seconds = cpu_seconds(target.pid)? - before;

    let text = String::from_utf8_lossy(&output.stdout);
    let counts = Counts::parse(&text).filter(|counts| counts.succeeded > 0);
    let counts = counts.with_context(|| {
        let errors = String::from_utf8_lossy(&output.stderr);
        format!(
            "no request through {} succeeded: {text}{errors}",
            target.contestant
        )
    })?;
    Ok(Report {
        succeeded: counts.succeeded,
        errors: counts.errors(request.response_len),
        rate: counts.rate,
        cpu_seconds,
        p99_us: p99(&std::fs::read_to_string(log_file.path())?),
    })
}

/// From h2load's summary.
struct Counts {
    succeeded: u64,
    failed: u64,
    body_bytes: u64,
    rate: f64,
}

impl Counts {
    fn parse(summary: &str) -> Option<Self> {
        let number = |line: &str, label: &str| {
            let line = summary.lines().find(|text| text.starts_with(line))?;
            let (before, _) = line.split_once(label)?;
            let last = before.split_whitespace().next_back()?;
            Some(last.trim_matches(['(', ')']))
        };
        Some(Self {
            succeeded: number("requests:", " succeeded")?.parse().ok()?,
            failed: number("requests:", " failed")?.parse().ok()?,
            body_bytes: number("traffic:", " data")?.parse().ok()?,
            rate: number("finished in", " req/s")?.parse().ok()?,
        })
    }

    /// A gRPC error has the status 200 too, but no body.
    fn errors(&self, response_len: usize) -> u64 {
        let complete = self.body_bytes / response_len as u64;
        self.failed + self.succeeded.saturating_sub(complete)
    }
}

/// Each line of the log has a start time, a status and a duration in microseconds.
fn p99(log: &str) -> Option<f64> {
    let durations = log
        .lines()
        .filter_map(|line| line.split('\t').nth(2)?.parse().ok());
    let mut durations: Vec<u32> = durations.collect();
    durations.sort_unstable();
    let last = durations.len().checked_sub(1)?;
    Some(durations[last * 99 / 100].into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_without_its_body_is_an_error() {
        let summary = "finished in 1.00s, 12.00 req/s, 1.50KB/s
requests: 12 total, 20 started, 12 done, 10 succeeded, 2 failed, 0 errored, 0 timeout
status codes: 10 2xx, 0 3xx, 2 4xx, 0 5xx
traffic: 1.50KB (1540) total, 300B (300) headers (space savings 80.00%), 735B (735) data
";
        let counts = Counts::parse(summary).unwrap();
        assert_eq!(counts.succeeded, 10);
        assert_eq!(counts.errors(105), 2 + 3);
        assert_eq!(counts.errors(64), 2);
    }

    #[test]
    fn the_p99_is_read_from_the_log() {
        let log = String::from_iter((1..=200).rev().map(|time| format!("1700\t200\t{time}\n")));
        assert_eq!(p99(&log), Some(198.0));
        assert_eq!(p99(""), None);
    }
}
