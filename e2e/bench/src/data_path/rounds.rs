// SPDX-License-Identifier: Apache-2.0
//! Rounds in which a few contestants alternate, so that background load affects them equally.

use std::path::PathBuf;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use e2e::host::binaries;
use e2e::host::environment::Environment;

const WARM_UP_SECONDS: f64 = 0.5;

#[derive(Debug, Clone, Args)]
pub(crate) struct RoundsArgs {
    /// Number of rounds; the median is reported
    #[arg(long, default_value_t = 9)]
    pub(super) rounds: usize,
    /// Duration of each case, per contestant and round
    #[arg(long, default_value_t = 2.0)]
    pub(super) seconds: f64,
    /// Use the binaries in this directory instead of building them
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

impl RoundsArgs {
    pub(super) fn bin_dir(&self, environment: &Environment) -> Result<PathBuf> {
        self.bin_dir_with(&[], environment)
    }

    /// With further binaries than the mesh's.
    pub(super) fn bin_dir_with(
        &self,
        others: &[&str],
        environment: &Environment,
    ) -> Result<PathBuf> {
        ensure!(
            self.rounds > 0 && self.seconds > 0.0,
            "--rounds and --seconds must be greater than 0"
        );
        match &self.bin_dir {
            Some(dir) => Ok(dir.canonicalize()?),
            None => binaries::build_only(
                &[&binaries::BINARIES, others].concat(),
                environment,
                &std::env::current_exe()?,
            ),
        }
    }

    /// Returns each round's samples by contestant. `measure` gets a contestant's index and the seconds.
    pub(super) fn alternate<T, const N: usize>(
        &self,
        mut measure: impl FnMut(usize, f64) -> Result<T>,
    ) -> Result<Vec<[T; N]>> {
        for index in 0..N {
            measure(index, WARM_UP_SECONDS)?;
        }
        let round = |round: usize| {
            let order = (0..N).map(|position| (position + round) % N);
            let samples = order.map(|index| measure(index, self.seconds));
            let mut samples = samples.collect::<Result<Vec<T>>>()?;
            samples.rotate_right(round % N);
            samples
                .try_into()
                .map_err(|_| anyhow!("a round has not {N} samples"))
        };
        (0..self.rounds).map(round).collect()
    }
}
