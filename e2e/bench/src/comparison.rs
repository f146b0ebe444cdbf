// SPDX-License-Identifier: Apache-2.0
//! What the comparisons of an L7 proxy with Envoy share: arguments, the measured load, and goals.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;

use super::data_path::load::LoadResult;
use super::data_path::results::Machine;
use e2e::handle::LabHandle;
use e2e::host::binaries;
use e2e::host::cpu_time::cpu_seconds;
use e2e::host::environment::Environment;

pub(super) const CULVERT: &str = "culvert";
pub(super) const ENVOY: &str = "envoy";

#[derive(Debug, Clone, Args)]
pub(super) struct ComparisonArgs {
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 5)]
    pub(super) rounds: usize,
    /// Duration of each case, per proxy and round
    #[arg(long, default_value_t = 3.0)]
    pub(super) seconds: f64,
    /// The Envoy binary; defaults to $ENVOY, or `envoy` on the PATH
    #[arg(long, value_name = "PROGRAM")]
    envoy: Option<PathBuf>,
    /// Skip Envoy
    #[arg(long, conflicts_with = "envoy")]
    no_envoy: bool,
    /// Print the raw numbers of every round instead of the tables
    #[arg(long)]
    pub(super) json: bool,
    /// Use the binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

impl ComparisonArgs {
    /// Checks the arguments. Returns the directory of Culvert's binaries, which are built with `features` if needed, and Envoy.
    pub(super) fn binaries(
        &self,
        features: &[&str],
        environment: &Environment,
    ) -> Result<(PathBuf, Option<PathBuf>)> {
        ensure!(
            self.rounds > 0 && self.seconds > 0.0,
            "--rounds and --seconds must be greater than 0"
        );
        let bin_dir = match &self.bin_dir {
            Some(dir) => dir.canonicalize()?,
            None => binaries::build_with_features(
                &binaries::BINARIES,
                features,
                environment,
                &std::env::current_exe()?,
            )?,
        };
        let envoy = self
            .envoy
            .clone()
            .or_else(|| super::envoy::find(environment));
        let envoy = envoy.filter(|_| !self.no_envoy);
        if envoy.is_none() && !self.no_envoy {
            eprintln!("skipping Envoy: not found by --envoy, in $ENVOY or on the PATH");
        }
        Ok((bin_dir, envoy))
    }
}

/// A proxy under test, as the pod `bench/client` of its lab reaches it.
pub(super) struct Target<'a> {
    pub(super) contestant: &'static str,
    pub(super) lab: &'a LabHandle,
    pub(super) pid: u32,
    pub(super) address: SocketAddr,
}

/// Runs `e2e bench-load requests ARGUMENTS` in the pod `bench/client`. Returns its result, and the CPU seconds that the
/// process `pid` used meanwhile.
pub(super) fn measure(lab: &LabHandle, pid: u32, arguments: &[&str]) -> Result<(LoadResult, f64)> {
    let arguments = [&["bench-load", "requests"], arguments].concat();
    let before = cpu_seconds(pid)?;
    let result = lab.exec_json("bench/client", &arguments)?;
    Ok((result, cpu_seconds(pid)? - before))
}

/// A performance goal and whether it is met.
pub(super) struct Goal {
    description: String,
    value: f64,
    pub(super) met: bool,
}

impl Goal {
    /// Returns `None` if the value was not measured.
    pub(super) fn check(
        description: String,
        value: Option<f64>,
        met: impl Fn(f64) -> bool,
    ) -> Option<Self> {
        value.map(|value| Self {
            description,
            value,
            met: met(value),
        })
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mark = if self.met { "met" } else { "missed" };
        write!(f, "{}: {:.2}, {mark}", self.description, self.value)
    }
}

/// Returns the first paragraphs of a report.
pub(super) fn heading(machine: &Machine, rounds: usize, seconds: f64) -> String {
    let mut text = format!(
        "{} CPUs ({}), {:.0} GiB, Linux {}; {} profile; medians of {rounds} rounds of {seconds} s.\n\n",
        machine.cpus, machine.processor, machine.memory_gib, machine.kernel, machine.profile,
    );
    if !machine.is_optimized_build() {
        text.push_str(
            "**Not a release build: these numbers do not reflect real performance.**\n\n",
        );
    }
    text
}
