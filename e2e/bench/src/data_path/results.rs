// SPDX-License-Identifier: Apache-2.0
//! The saved results format and its aggregation. No I/O.
//!
//! Every sample is saved and medians are computed on read, so that tables can be regenerated from the file.

use serde::{Deserialize, Serialize};

use super::cases::{BenchCase, CASES};

/// The baseline contestant, without a proxy.
pub(crate) const DIRECT: &str = "direct";
pub(super) const RELAY: &str = "relay";
pub(super) const CULVERT: &str = "culvert";
pub(super) const SHORTCUT: &str = "culvert-shortcut";
pub(super) const UNHELD_SYNS: &str = "culvert-unheld-syns";
pub(super) const AES_128: &str = "culvert-aes128";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Results {
    pub machine: Machine,
    pub rounds: usize,
    pub seconds: f64,
    /// Impairment of the link between the nodes, if any.
    pub link: Option<String>,
    /// In table order, baseline first.
    pub contestants: Vec<Contestant>,
    pub samples: Vec<Sample>,
    pub memory: Vec<Memory>,
}

/// The machine that ran the benchmark.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub processor: String,
    pub cpus: usize,
    pub memory_gib: f64,
    pub kernel: String,
    /// Cargo profile of the binaries.
    pub profile: String,
}

impl Machine {
    /// Whether the binaries were built with an optimized profile. Otherwise the numbers are meaningless.
    pub(crate) fn is_optimized_build(&self) -> bool {
        matches!(self.profile.as_str(), "release" | "dist")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contestant {
    pub name: String,
    /// Description for the table's legend.
    pub about: String,
}

/// One measurement of a case, for one contestant and round.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Sample {
    #[serde(rename = "work")]
    pub case: String,
    pub contestant: String,
    pub round: usize,
    /// In the case's unit.
    pub rate: f64,
    /// CPU seconds of all the contestant's proxies, per GiB or per 10,000 operations.
    pub cpu: f64,
    pub p50_us: Option<f64>,
    pub p99_us: Option<f64>,
    pub errors: u64,
}

/// Memory that a contestant's two proxies use for idle connections.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Memory {
    pub contestant: String,
    pub connections: u64,
    /// Total of both proxies: before, with the connections open, and 3 s after they closed.
    pub idle_mib: f64,
    pub open_mib: f64,
    pub closed_mib: f64,
    pub kib_per_connection_and_side: f64,
}

/// One table cell: medians over the rounds for a case and contestant.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Cell {
    pub rate: f64,
    /// Rate relative to the baseline in the same round.
    pub ratio: f64,
    pub cpu: f64,
    pub p99_us: Option<f64>,
    pub errors: u64,
}

impl Results {
    /// Returns the cases that were measured.
    pub(crate) fn cases(&self) -> impl Iterator<Item = &'static BenchCase> {
        let measured = |case: &&BenchCase| self.samples.iter().any(|sample| sample.case == case.id);
        CASES.iter().filter(measured)
    }

    /// Returns `None` if the contestant did not run this case.
    pub(crate) fn cell(&self, case: &BenchCase, contestant: &str) -> Option<Cell> {
        let own: Vec<_> = self.samples_of(case, contestant).collect();
        Some(Cell {
            rate: median(own.iter().map(|sample| sample.rate))?,
            ratio: self.ratio(case, contestant, DIRECT, |sample| sample.rate)?,
            cpu: median(own.iter().map(|sample| sample.cpu))?,
            p99_us: median(own.iter().filter_map(|sample| sample.p99_us)),
            errors: own.iter().map(|sample| sample.errors).sum(),
        })
    }

    /// The median over the rounds of a contestant's value divided by that of `reference` in the same round.
    pub(super) fn ratio(
        &self,
        case: &BenchCase,
        contestant: &str,
        reference: &str,
        value: fn(&Sample) -> f64,
    ) -> Option<f64> {
        median(self.samples_of(case, contestant).filter_map(|sample| {
            let mut references = self.samples_of(case, reference);
            let base = value(references.find(|other| other.round == sample.round)?);
            (base > 0.0).then(|| value(sample) / base)
        }))
    }

    fn samples_of(&self, case: &BenchCase, contestant: &str) -> impl Iterator<Item = &Sample> {
        let samples = self.samples.iter();
        samples.filter(move |sample| sample.case == case.id && sample.contestant == contestant)
    }
}

/// For an even count, returns the lower middle value, so that the result is always a real sample.
pub(crate) fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len().checked_sub(1)? / 2).copied()
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::data_path) fn sample(
        case: &str,
        contestant: &str,
        round: usize,
        rate: f64,
    ) -> Sample {
        Sample {
            case: case.into(),
            contestant: contestant.into(),
            round,
            rate,
            cpu: 0.5,
            p50_us: None,
            p99_us: Some(100.0),
            errors: 1,
        }
    }

    pub(in crate::data_path) fn results(samples: Vec<Sample>) -> Results {
        let contestant = |name: &str| Contestant {
            name: name.into(),
            about: format!("about {name}"),
        };
        Results {
            machine: Machine {
                processor: "Some <CPU> & more".into(),
                cpus: 2,
                memory_gib: 24.0,
                kernel: "6.18".into(),
                profile: "release".into(),
            },
            rounds: 3,
            seconds: 1.0,
            link: None,
            contestants: vec![contestant(DIRECT), contestant("culvert")],
            samples,
            memory: vec![],
        }
    }

    #[test]
    fn ratios_are_computed_per_round_before_the_median() {
        let rates = [(10.0, 5.0), (20.0, 4.0), (40.0, 12.0)];
        let samples = rates.iter().enumerate().flat_map(|(round, (direct, own))| {
            [
                sample("ping-1", DIRECT, round, *direct),
                sample("ping-1", "culvert", round, *own),
            ]
        });
        let results = results(samples.collect());
        let case = BenchCase::find("ping-1").unwrap();
        let cell = results.cell(case, "culvert").unwrap();
        // 0.5, 0.2, 0.3: not the ratio of the medians, which is 0.25.
        assert_eq!((cell.rate, cell.ratio, cell.errors), (5.0, 0.3, 3));
        assert_eq!(results.cell(case, "unknown"), None);
        assert_eq!(results.cases().count(), 1);
    }
}
