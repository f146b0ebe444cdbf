// SPDX-License-Identifier: Apache-2.0
//! Results of the waypoint benchmark, their goals and their Markdown report. No I/O.

use std::fmt::Write as _;

use serde::Serialize;

use crate::bench::comparison::{CULVERT, ENVOY, Goal, heading};
use crate::bench::data_path::results::{Machine, median};

/// The high-concurrency case is compared with the largest case of at most this many connections.
const MAX_BASELINE_CONNECTIONS: usize = 256;

#[derive(Debug, Serialize)]
pub(super) struct Results {
    pub(super) machine: Machine,
    pub(super) rounds: usize,
    pub(super) seconds: f64,
    #[serde(rename = "crowd")]
    pub(super) peak_connections: usize,
    pub(super) routes: usize,
    pub(super) samples: Vec<Sample>,
    pub(super) memory: Vec<Memory>,
}

/// One measurement of a case, for one contestant and round.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Sample {
    pub(super) contestant: String,
    pub(super) connections: usize,
    pub(super) routes: usize,
    pub(super) round: usize,
    pub(super) requests: u64,
    pub(super) seconds: f64,
    /// Requests per second.
    pub(super) rate: f64,
    /// The contestant's CPU seconds per 10,000 requests.
    pub(super) cpu_per_10k: f64,
    pub(super) p50_us: f64,
    pub(super) p99_us: f64,
    pub(super) errors: u64,
}

/// One memory measurement of a contestant.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Memory {
    pub(super) contestant: String,
    pub(super) when: String,
    pub(super) bytes: u64,
}

impl Results {
    /// Whether Culvert had no errors and, in an optimized build, all goals are met.
    pub(super) fn passed(&self) -> bool {
        let own = self.samples.iter();
        let own = own.filter(|sample| sample.contestant == CULVERT);
        let errors: u64 = own.map(|sample| sample.errors).sum();
        let met = self.goals().iter().all(|goal| goal.met);
        errors == 0 && (met || !self.machine.is_optimized_build())
    }

    /// Returns the measured cases as (connections, routes).
    fn cases(&self) -> Vec<(usize, usize)> {
        let mut cases = Vec::new();
        for sample in &self.samples {
            let case = (sample.connections, sample.routes);
            if !cases.contains(&case) {
                cases.push(case);
            }
        }
        cases
    }

    /// Returns the median of one value over the rounds, for a contestant and case.
    fn median_of(
        &self,
        contestant: &str,
        (connections, routes): (usize, usize),
        value: impl Fn(&Sample) -> f64,
    ) -> Option<f64> {
        let own = self.samples.iter().filter(|sample| {
            sample.contestant == contestant
                && (sample.connections, sample.routes) == (connections, routes)
        });
        median(own.map(value))
    }

    fn memory(&self, contestant: &str, label: &str) -> Option<f64> {
        let mut all = self.memory.iter();
        let found = all.find(|memory| memory.contestant == contestant && memory.when == label);
        found.map(|memory| memory.bytes as f64)
    }

    fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        let mut add = |description: String, value: Option<f64>, met: fn(f64) -> bool| {
            goals.extend(Goal::check(description, value, met));
        };
        let ratio = |a: Option<f64>, b: Option<f64>| a.zip(b).map(|(a, b)| a / b);
        for case in self.cases() {
            let (connections, routes) = case;
            let title = format!("{connections} connections, {routes} routes");
            let cpu =
                |contestant: &str| self.median_of(contestant, case, |sample| sample.cpu_per_10k);
            add(
                format!("requests per CPU second relative to Envoy, at least 2 ({title})"),
                ratio(cpu(ENVOY), cpu(CULVERT)),
                |value| value >= 2.0,
            );
            let p99 = |contestant: &str| self.median_of(contestant, case, |sample| sample.p99_us);
            add(
                format!("p99 relative to Envoy, below 1 ({title})"),
                ratio(p99(CULVERT), p99(ENVOY)),
                |value| value < 1.0,
            );
        }
        let mut labels: Vec<&str> = Vec::new();
        for memory in &self.memory {
            if !labels.contains(&&*memory.when) {
                labels.push(&memory.when);
            }
        }
        for label in labels {
            add(
                format!("memory relative to Envoy, at most 0.5 ({label})"),
                ratio(self.memory(CULVERT, label), self.memory(ENVOY, label)),
                |value| value <= 0.5,
            );
        }
        let rate = |case| self.median_of(CULVERT, case, |sample| sample.rate);
        let baseline = self.cases().into_iter();
        let baseline = baseline.filter(|(connections, routes)| {
            *connections <= MAX_BASELINE_CONNECTIONS && *routes == 1
        });
        if let Some(baseline) = baseline.max_by_key(|(connections, _)| *connections) {
            add(
                format!(
                    "rate at {} connections relative to {}, at least 0.8",
                    self.peak_connections, baseline.0
                ),
                ratio(rate((self.peak_connections, 1)), rate(baseline)),
                |value| value >= 0.8,
            );
        }
        for (connections, routes) in self.cases().into_iter().filter(|(_, routes)| *routes != 1) {
            add(
                format!(
                    "rate with {routes} routes relative to one route, at least 0.95 ({connections} connections)"
                ),
                ratio(rate((connections, routes)), rate((connections, 1))),
                |value| value >= 0.95,
            );
        }
        goals
    }

    /// Renders the results as Markdown tables.
    pub(super) fn markdown(&self) -> String {
        let mut text = heading(&self.machine, self.rounds, self.seconds);
        text.push_str("| connections | routes | | requests/s | CPU per 10,000 | p50 | p99 | errors |\n|---|---|---|---|---|---|---|---|\n");
        for case in self.cases() {
            for contestant in [CULVERT, ENVOY] {
                let median_of = |value: fn(&Sample) -> f64| self.median_of(contestant, case, value);
                let Some(rate) = median_of(|sample| sample.rate) else {
                    continue;
                };
                let _ = writeln!(
                    text,
                    "| {} | {} | {contestant} | {rate:.0} | {:.3} s | {:.0} µs | {:.0} µs | {:.0} |",
                    case.0,
                    case.1,
                    median_of(|sample| sample.cpu_per_10k).unwrap_or_default(),
                    median_of(|sample| sample.p50_us).unwrap_or_default(),
                    median_of(|sample| sample.p99_us).unwrap_or_default(),
                    median_of(|sample| sample.errors as f64).unwrap_or_default(),
                );
            }
        }
        text.push_str("\n| memory | | |\n|---|---|---|\n");
        for memory in &self.memory {
            let mib = memory.bytes as f64 / f64::from(1 << 20);
            let _ = writeln!(
                text,
                "| {} | {} | {mib:.1} MiB |",
                memory.when, memory.contestant
            );
        }
        text.push('\n');
        for goal in self.goals() {
            let _ = writeln!(text, "- {goal}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(contestant: &str, (connections, routes): (usize, usize), rate: f64) -> Sample {
        Sample {
            contestant: contestant.into(),
            connections,
            routes,
            round: 0,
            requests: 1,
            seconds: 1.0,
            rate,
            cpu_per_10k: 1000.0 / rate,
            p50_us: 1.0,
            p99_us: 1e6 / rate,
            errors: 0,
        }
    }

    fn results(profile: &str, peak_rate: f64) -> Results {
        let memory = |contestant: &str, bytes| Memory {
            contestant: contestant.into(),
            when: "idle".into(),
            bytes,
        };
        Results {
            machine: Machine {
                processor: "p".into(),
                cpus: 2,
                memory_gib: 1.0,
                kernel: "k".into(),
                profile: profile.into(),
            },
            rounds: 1,
            seconds: 1.0,
            peak_connections: 15_000,
            routes: 1000,
            samples: vec![
                sample(CULVERT, (256, 1), 2000.0),
                sample(CULVERT, (2000, 1), 1900.0),
                sample(ENVOY, (256, 1), 1000.0),
                sample(CULVERT, (15_000, 1), peak_rate),
                sample(CULVERT, (256, 1000), 1950.0),
            ],
            memory: vec![memory(CULVERT, 5), memory(ENVOY, 10)],
        }
    }

    #[test]
    fn goals_compare_within_a_run_and_apply_only_to_release_builds() {
        let met = results("release", 1700.0);
        assert_eq!(met.goals().len(), 5);
        assert!(met.passed(), "{}", met.markdown());
        let missed = results("release", 1500.0);
        assert!(!missed.passed());
        assert!(
            missed.markdown().contains("at least 0.8: 0.75, missed"),
            "{}",
            missed.markdown()
        );
        assert!(results("debug", 1500.0).passed());
        let mut failed = results("debug", 1700.0);
        failed.samples[0].errors = 1;
        assert!(!failed.passed());
    }
}
