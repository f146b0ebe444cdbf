// SPDX-License-Identifier: Apache-2.0
//! Results of `bench loads` and their Markdown report. No I/O.

use std::fmt::Write as _;

use serde::Serialize;

use crate::comparison::{CULVERT, ENVOY, heading};
use crate::data_path::results::{Machine, median};

#[derive(Debug, Serialize)]
pub(super) struct Results {
    pub(super) machine: Machine,
    pub(super) rounds: usize,
    pub(super) seconds: f64,
    pub(super) samples: Vec<Sample>,
}

/// One round of a load, for one contestant.
#[derive(Debug, Serialize)]
pub(super) struct Sample {
    pub(super) load: String,
    pub(super) contestant: &'static str,
    pub(super) round: usize,
    /// Requests per second, without a limit.
    pub(super) rate: f64,
    pub(super) per_cpu_second: f64,
    /// The requests per second at which the p99 was measured.
    pub(super) fixed_rate: f64,
    pub(super) p99_us: Option<f64>,
    pub(super) errors: u64,
}

impl Results {
    pub(super) fn passed(&self) -> bool {
        let mut samples = self.samples.iter();
        samples.all(|sample| sample.contestant != CULVERT || sample.errors == 0)
    }

    /// Returns three cells: Culvert's median, Envoy's, and the median of the ratios within each round.
    fn cells(&self, load: &str, value: fn(&Sample) -> Option<f64>, decimals: usize) -> String {
        let values = |contestant: &'static str| {
            let samples = self.samples.iter();
            let own = samples.filter(move |it| it.load == load && it.contestant == contestant);
            own.filter_map(value)
        };
        let ratios = values(CULVERT).zip(values(ENVOY));
        let ratios = ratios.map(|(culvert, envoy)| culvert / envoy);
        let cell = |value: Option<f64>, decimals: usize| {
            value.map_or("-".to_owned(), |value| format!("{value:.decimals$}"))
        };
        format!(
            "{} | {} | {}",
            cell(median(values(CULVERT)), decimals),
            cell(median(values(ENVOY)), decimals),
            cell(median(ratios), 2)
        )
    }

    pub(super) fn markdown(&self) -> String {
        let mut text = heading(&self.machine, self.rounds, self.seconds);
        text.push_str(
            "| load | requests per CPU second: Culvert | Envoy | ratio | p99 at a fixed rate, ms: Culvert | Envoy | ratio | errors |\n\
             |---|---|---|---|---|---|---|---|\n",
        );
        for samples in self.samples.chunk_by(|a, b| a.load == b.load) {
            let load = &samples[0].load;
            let _ = writeln!(
                text,
                "| `{load}` | {} | {} | {} |",
                self.cells(load, |sample| Some(sample.per_cpu_second), 0),
                self.cells(load, |sample| Some(sample.p99_us? / 1e3), 1),
                samples.iter().map(|sample| sample.errors).sum::<u64>(),
            );
        }
        text.push_str("\nA ratio is Culvert's value divided by Envoy's. The fixed rate is half of the slower proxy's highest.\n");
        text
    }
}
