// SPDX-License-Identifier: Apache-2.0
//! Cases and results of the gateway benchmark, their goals and their Markdown report. No I/O.

use std::fmt::{self, Write as _};

use serde::{Deserialize, Serialize};

use crate::comparison::{CULVERT, ENVOY, Goal, heading};
use crate::data_path::results::{Machine, median};

/// A listener, a response size and an upstream transport.
#[derive(Debug, Clone, Copy)]
pub(super) struct Case {
    pub(super) tls: bool,
    pub(super) large: bool,
    pub(super) backend: Backend,
}

/// A server, named for the transport that reaches it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Backend {
    Hbone,
    Plain,
}

impl Backend {
    pub(super) const ALL: [Self; 2] = [Self::Hbone, Self::Plain];

    /// The name of its pod, Service and route.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Hbone => "hbone",
            Self::Plain => "plain",
        }
    }

    /// The hostname of its route.
    pub(super) fn host(self) -> String {
        format!("{}.bench.example", self.name())
    }
}

impl Case {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let loads = [(false, false), (true, false), (false, true), (true, true)];
        let cases = move |backend| {
            loads.map(|(tls, large)| Self {
                tls,
                large,
                backend,
            })
        };
        Backend::ALL.into_iter().flat_map(cases)
    }

    pub(super) fn connections(self) -> usize {
        if self.large { 16 } else { 64 }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listener = if self.tls { "tls" } else { "http" };
        let body = if self.large { "1MiB" } else { "64B" };
        write!(f, "{listener}-{body}-{}", self.backend.name())
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Results {
    pub(super) machine: Machine,
    pub(super) rounds: usize,
    pub(super) seconds: f64,
    pub(super) samples: Vec<Sample>,
    pub(super) many_routes: Option<ManyRoutes>,
}

/// One measurement of a case, for one contestant and round.
#[derive(Debug, Serialize)]
pub(super) struct Sample {
    pub(super) case: String,
    pub(super) contestant: &'static str,
    pub(super) round: usize,
    /// Requests per second.
    pub(super) rate: f64,
    /// Requests per CPU second of the contestant.
    pub(super) per_cpu_second: f64,
    pub(super) p99_us: f64,
    pub(super) errors: u64,
}

/// Culvert's gateway with many routes.
#[derive(Debug, Serialize)]
pub(super) struct ManyRoutes {
    pub(super) routes: usize,
    /// The proxy's resident memory once it has the routes, and after the changes.
    pub(super) loaded_rss_mib: f64,
    pub(super) changed_rss_mib: f64,
    pub(super) new_routes: Vec<Propagation>,
    pub(super) changes: Changes,
}

/// The timing of one write of a route.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Propagation {
    /// The duration of the request to the API server.
    pub(super) write_ms: f64,
    /// From the API server's response to the first successful response through the route.
    pub(super) serving_ms: f64,
}

/// The requests through a route while it changed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Changes {
    pub(super) count: usize,
    pub(super) requests: u64,
    pub(super) failed: u64,
}

impl ManyRoutes {
    fn slowest_ms(&self) -> f64 {
        let times = self.new_routes.iter().map(|route| route.serving_ms);
        times.fold(0.0, f64::max)
    }
}

impl Results {
    /// Whether no request through Culvert failed. Goals are only reported.
    pub(super) fn passed(&self) -> bool {
        let own = self
            .samples
            .iter()
            .filter(|sample| sample.contestant == CULVERT);
        let changes = self.many_routes.iter().map(|many| many.changes.failed);
        own.map(|sample| sample.errors).chain(changes).sum::<u64>() == 0
    }

    fn samples_of(&self, case: Case, contestant: &str) -> impl Iterator<Item = &Sample> {
        let name = case.to_string();
        let samples = self.samples.iter();
        samples.filter(move |sample| sample.case == name && sample.contestant == contestant)
    }

    /// Returns the median over the rounds of Culvert's value divided by Envoy's.
    fn ratio(&self, case: Case, value: fn(&Sample) -> f64) -> Option<f64> {
        let rounds = self
            .samples_of(case, CULVERT)
            .zip(self.samples_of(case, ENVOY));
        median(rounds.map(|(culvert, envoy)| value(culvert) / value(envoy)))
    }

    fn goals(&self) -> Vec<Goal> {
        let mut goals = Vec::new();
        let mut add = |description: String, value: Option<f64>, met: fn(f64) -> bool| {
            goals.extend(Goal::check(description, value, met));
        };
        for case in Case::all() {
            add(
                format!("requests per CPU second relative to Envoy, at least 2.5 ({case})"),
                self.ratio(case, |sample| sample.per_cpu_second),
                |value| value >= 2.5,
            );
            add(
                format!("p99 relative to Envoy, below 1 ({case})"),
                self.ratio(case, |sample| sample.p99_us),
                |value| value < 1.0,
            );
        }
        if let Some(many) = &self.many_routes {
            add(
                format!("MiB resident with {} routes, below 40", many.routes),
                Some(many.loaded_rss_mib.max(many.changed_rss_mib)),
                |value| value < 40.0,
            );
            add(
                "ms until the slowest new route serves, at most 30".into(),
                Some(many.slowest_ms()),
                |value| value <= 30.0,
            );
        }
        goals
    }

    /// Renders the results as Markdown.
    pub(super) fn markdown(&self) -> String {
        let mut text = heading(&self.machine, self.rounds, self.seconds);
        text.push_str(
            "| case | | requests/s | per CPU second | p99 | errors |\n|---|---|---|---|---|---|\n",
        );
        for case in Case::all() {
            for contestant in [CULVERT, ENVOY] {
                let samples = || self.samples_of(case, contestant);
                let median_of = |value: fn(&Sample) -> f64| median(samples().map(value));
                let Some(rate) = median_of(|sample| sample.rate) else {
                    continue;
                };
                let _ = writeln!(
                    text,
                    "| {case} | {contestant} | {rate:.0} | {:.0} | {:.1} ms | {} |",
                    median_of(|sample| sample.per_cpu_second).unwrap_or_default(),
                    median_of(|sample| sample.p99_us / 1e3).unwrap_or_default(),
                    samples().map(|sample| sample.errors).sum::<u64>(),
                );
            }
        }
        if let Some(many) = &self.many_routes {
            let median_of = |value: fn(&Propagation) -> f64| {
                median(many.new_routes.iter().map(value)).unwrap_or_default()
            };
            let Changes {
                count,
                requests,
                failed,
            } = many.changes;
            let _ = writeln!(
                text,
                "\n| with {} routes | |\n|---|---|\n\
                 | resident memory | {:.1} MiB; {:.1} MiB after the changes |\n\
                 | a new route serves after | {:.1} ms; the slowest of {} after {:.1} ms |\n\
                 | the API server's write before that | {:.1} ms |\n\
                 | {count} changes under load | {failed} of {requests} requests failed |",
                many.routes,
                many.loaded_rss_mib,
                many.changed_rss_mib,
                median_of(|route| route.serving_ms),
                many.new_routes.len(),
                many.slowest_ms(),
                median_of(|route| route.write_ms),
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

    fn results(rates: [(f64, f64); 3]) -> Results {
        let rounds = rates.into_iter().enumerate();
        let samples = rounds.flat_map(|(round, (culvert, envoy))| {
            [(CULVERT, culvert), (ENVOY, envoy)].map(|(contestant, rate)| Sample {
                case: "tls-64B-hbone".into(),
                contestant,
                round,
                rate,
                per_cpu_second: rate,
                p99_us: 1e6 / rate,
                errors: 0,
            })
        });
        Results {
            machine: Machine {
                processor: "p".into(),
                cpus: 2,
                memory_gib: 1.0,
                kernel: "k".into(),
                profile: "release".into(),
            },
            rounds: 3,
            seconds: 1.0,
            samples: samples.collect(),
            many_routes: None,
        }
    }

    #[test]
    fn goals_use_the_median_of_the_ratios_within_each_round() {
        // The ratio of the medians is 2 in the first run, and 3 in the second.
        let met = results([(30.0, 10.0), (40.0, 20.0), (90.0, 30.0)]);
        assert!(met.markdown().contains("(tls-64B-hbone): 3.00, met"));
        let missed = results([(20.0, 10.0), (60.0, 20.0), (70.0, 30.0)]);
        assert!(missed.markdown().contains("(tls-64B-hbone): 2.33, missed"));
    }

    #[test]
    fn with_many_routes_a_missed_goal_is_reported_and_a_failed_request_fails_the_run() {
        for (changed_rss_mib, serving_ms, failed, is_met) in [
            (39.0, 30.0, 0, true),
            (40.0, 30.0, 0, false),
            (39.0, 31.0, 0, false),
            (39.0, 30.0, 1, true),
        ] {
            let mut results = results([(3.0, 1.0); 3]);
            let new_routes = [1.0, serving_ms, 1.0].map(|serving_ms| Propagation {
                write_ms: 1.0,
                serving_ms,
            });
            results.many_routes = Some(ManyRoutes {
                routes: 5000,
                loaded_rss_mib: 20.0,
                changed_rss_mib,
                new_routes: new_routes.into(),
                changes: Changes {
                    count: 1000,
                    requests: 9,
                    failed,
                },
            });
            let report = results.markdown();
            assert_eq!(!report.contains(", missed"), is_met, "{report}");
            assert_eq!(results.passed(), failed == 0, "{report}");
        }
    }
}
