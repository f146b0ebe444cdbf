// SPDX-License-Identifier: Apache-2.0
//! Results of the waypoint benchmark, their goals and their Markdown report. No I/O.

use std::fmt::Write as _;

use serde::Serialize;

use super::fixture::{BASELINE, DETOUR};
use super::linkerd::LINKERD;
use crate::comparison::{CULVERT, ENVOY, Goal, heading};
use crate::data_path::results::{Machine, median};

/// The high-concurrency case is compared with the largest case of at most this many connections.
const MAX_BASELINE_CONNECTIONS: usize = 256;

/// Below this share of the baseline's requests per CPU second, a case has regressed.
const MIN_OF_BASELINE: f64 = 0.95;

/// A number of connections and a number of routes.
type Case = (usize, usize);

#[derive(Debug, Serialize)]
pub(super) struct Results {
    pub(super) machine: Machine,
    pub(super) rounds: usize,
    pub(super) seconds: f64,
    #[serde(rename = "crowd")]
    pub(super) peak_connections: usize,
    pub(super) routes: usize,
    /// The Wasm module that every proxy ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) plugin: Option<String>,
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
    /// Whether Culvert had no errors and no regression from the baseline. The other goals are only reported.
    pub(super) fn passed(&self) -> bool {
        let own = self.samples.iter();
        let own = own.filter(|sample| [CULVERT, DETOUR].contains(&&*sample.contestant));
        let errors: u64 = own.map(|sample| sample.errors).sum();
        let mut ratios = self
            .cases()
            .into_iter()
            .filter_map(|case| self.of_baseline(case));
        errors == 0 && ratios.all(|ratio| ratio >= MIN_OF_BASELINE)
    }

    /// Requests per CPU second, relative to the baseline.
    fn of_baseline(&self, case: Case) -> Option<f64> {
        self.ratio((BASELINE, case), (CULVERT, case), |sample| {
            sample.cpu_per_10k
        })
    }

    fn cases(&self) -> Vec<Case> {
        let mut cases = Vec::new();
        for sample in &self.samples {
            let case = (sample.connections, sample.routes);
            if !cases.contains(&case) {
                cases.push(case);
            }
        }
        cases
    }

    fn samples_of(&self, contestant: &str, case: Case) -> impl Iterator<Item = &Sample> {
        self.samples.iter().filter(move |sample| {
            sample.contestant == contestant && (sample.connections, sample.routes) == case
        })
    }

    /// Returns the median over the rounds of one contestant's value in one case, divided by another's in the same round.
    fn ratio(
        &self,
        dividend: (&str, Case),
        divisor: (&str, Case),
        value: fn(&Sample) -> f64,
    ) -> Option<f64> {
        let dividends = self.samples_of(dividend.0, dividend.1);
        let rounds = dividends.zip(self.samples_of(divisor.0, divisor.1));
        median(rounds.map(|(dividend, divisor)| value(dividend) / value(divisor)))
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
        for case in self.cases() {
            let (connections, routes) = case;
            let title = format!("{connections} connections, {routes} routes");
            let (culvert, envoy) = ((CULVERT, case), (ENVOY, case));
            let (factor, met): (u8, fn(f64) -> bool) = match case {
                (..=MAX_BASELINE_CONNECTIONS, 1) if self.plugin.is_none() => {
                    (3, |value| value >= 3.0)
                }
                _ => (2, |value| value >= 2.0),
            };
            add(
                format!("requests per CPU second relative to Envoy, at least {factor} ({title})"),
                self.ratio(envoy, culvert, |sample| sample.cpu_per_10k),
                met,
            );
            add(
                format!("p99 relative to Envoy, below 1 ({title})"),
                self.ratio(culvert, envoy, |sample| sample.p99_us),
                |value| value < 1.0,
            );
            add(
                format!("requests per CPU second relative to Linkerd, above 1 ({title})"),
                self.ratio((LINKERD, case), culvert, |sample| sample.cpu_per_10k),
                |value| value > 1.0,
            );
            add(
                format!(
                    "rate with a detour relative to a call through the waypoint, at least 0.5 ({title})"
                ),
                self.ratio((DETOUR, case), culvert, |sample| sample.rate),
                |value| value >= 0.5,
            );
            add(
                format!("p99 relative to Linkerd, below 1 ({title})"),
                self.ratio(culvert, (LINKERD, case), |sample| sample.p99_us),
                |value| value < 1.0,
            );
            add(
                format!(
                    "requests per CPU second relative to the baseline, at least {MIN_OF_BASELINE} ({title})"
                ),
                self.of_baseline(case),
                |value| value >= MIN_OF_BASELINE,
            );
        }
        let mut labels: Vec<&str> = Vec::new();
        for memory in &self.memory {
            if !labels.contains(&&*memory.when) {
                labels.push(&memory.when);
            }
        }
        for label in labels {
            let both = self.memory(CULVERT, label).zip(self.memory(ENVOY, label));
            add(
                format!("memory relative to Envoy, at most 0.5 ({label})"),
                both.map(|(culvert, envoy)| culvert / envoy),
                |value| value <= 0.5,
            );
        }
        let rate_ratio =
            |case, baseline| self.ratio((CULVERT, case), (CULVERT, baseline), |sample| sample.rate);
        let baseline = self.cases().into_iter();
        let baseline = baseline.filter(|(connections, routes)| {
            *connections <= MAX_BASELINE_CONNECTIONS && *routes == 1
        });
        if let Some(baseline) = baseline.max_by_key(|(connections, _)| *connections) {
            add(
                format!(
                    "rate at {} connections relative to {}, at least 0.85",
                    self.peak_connections, baseline.0
                ),
                rate_ratio((self.peak_connections, 1), baseline),
                |value| value >= 0.85,
            );
        }
        for (connections, routes) in self.cases().into_iter().filter(|(_, routes)| *routes != 1) {
            add(
                format!(
                    "rate with {routes} routes relative to one route, at least 0.95 ({connections} connections)"
                ),
                rate_ratio((connections, routes), (connections, 1)),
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
            for contestant in [CULVERT, BASELINE, ENVOY, LINKERD, DETOUR] {
                let median_of = |value: fn(&Sample) -> f64| {
                    median(self.samples_of(contestant, case).map(value))
                };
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
            plugin: None,
            samples: vec![
                sample(CULVERT, (256, 1), 2000.0),
                sample(CULVERT, (2000, 1), 1900.0),
                sample(ENVOY, (256, 1), 390.0),
                sample(CULVERT, (15_000, 1), peak_rate),
                sample(CULVERT, (256, 1000), 1950.0),
            ],
            memory: vec![memory(CULVERT, 5), memory(ENVOY, 10)],
        }
    }

    #[test]
    fn a_missed_goal_is_reported_and_an_error_fails_the_run() {
        let met = results("release", 1750.0);
        assert_eq!(met.goals().len(), 5);
        assert!(met.passed(), "{}", met.markdown());
        let missed = results("release", 1500.0);
        assert!(missed.passed());
        assert!(
            missed.markdown().contains("at least 0.85: 0.75, missed"),
            "{}",
            missed.markdown()
        );
        let mut failed = results("debug", 1700.0);
        failed.samples[0].errors = 1;
        assert!(!failed.passed());
    }

    #[test]
    fn a_plugin_and_a_baseline_have_their_own_goals() {
        let mut results = results("release", 0.0);
        results.plugin = Some("plugin.wasm".into());
        let rates = [(CULVERT, 900.0), (BASELINE, 1000.0), (ENVOY, 300.0)];
        results.samples = rates.map(|(name, rate)| sample(name, (16, 1), rate)).into();
        let report = results.markdown();
        for goal in [
            "Envoy, at least 2 (16 connections, 1 routes): 3.00, met",
            "baseline, at least 0.95 (16 connections, 1 routes): 0.90, missed",
        ] {
            assert!(report.contains(goal), "{report}");
        }
        assert!(!results.passed());
    }

    #[test]
    fn ratios_are_computed_per_round_before_the_median() {
        let mut results = results("release", 0.0);
        // The medians are 600 and 100, and the ratios within the rounds are 4, 4.5 and 10.
        let rounds = [(400.0, 100.0), (900.0, 200.0), (600.0, 60.0)].into_iter();
        let rounds = rounds.flat_map(|(culvert, envoy)| {
            [
                sample(CULVERT, (16, 1), culvert),
                sample(ENVOY, (16, 1), envoy),
            ]
        });
        results.samples = rounds.collect();
        let report = results.markdown();
        let goal = "at least 3 (16 connections, 1 routes): 4.50, met";
        assert!(report.contains(goal), "{report}");
    }
}
