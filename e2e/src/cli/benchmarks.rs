// SPDX-License-Identifier: Apache-2.0
//! Passes `e2e bench` to the program `e2e-bench`, so that `e2e up` does not compile the benchmarks.
//!
//! `e2e-bench` accepts the whole command line of `e2e`. It also gets the commands that describe the benchmarks' flags.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::host::binaries::{self, BENCHMARKS};
use crate::host::environment::Environment;

/// What a command line needs from `e2e-bench`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    /// A completion script, which is still useful without the benchmarks' flags.
    Completion,
    /// A benchmark, or its help.
    Benchmark,
}

/// Replaces this process with `e2e-bench` if the command line needs it.
pub(super) fn delegate(environment: &Environment) -> Result<()> {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let need = need(&arguments);
    if need == Need::Nothing {
        return Ok(());
    }

    let program = locate(environment)?;
    if need == Need::Completion && !program.exists() {
        return Ok(());
    }

    let error = Command::new(&program).args(arguments).exec();
    Err(error).with_context(|| {
        format!(
            "cannot run {}; install it in the same directory as e2e",
            program.display()
        )
    })
}

/// Finds the subcommand. `--lab` is the only option that can precede it and lets it run.
fn need(arguments: &[OsString]) -> Need {
    let mut words = arguments.iter().map(|word| word.to_string_lossy());
    while let Some(word) = words.next() {
        match &*word {
            "bench" => return Need::Benchmark,
            "completion" => return Need::Completion,
            "--lab" => drop(words.next()),
            "help" => {}
            option if option.starts_with("--lab=") => {}
            _ => break,
        }
    }
    Need::Nothing
}

/// The path of `e2e-bench`, which is next to this program. In a checkout, it is built if it may be missing or stale.
fn locate(environment: &Environment) -> Result<PathBuf> {
    let executable = std::env::current_exe().context("cannot find the current executable")?;
    let program = executable.with_file_name(BENCHMARKS);

    // `cargo run --bin e2e` has rebuilt only this program.
    let may_be_stale = environment.is_run_by_cargo() && environment.bin_dir().is_none();
    if may_be_stale || !program.exists() {
        binaries::build_next_to(&[BENCHMARKS], &[], environment, &executable)?;
    }
    Ok(program)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_subcommand_selects_the_benchmark_program() {
        for (line, expected) in [
            ("bench store --runs 1", Need::Benchmark),
            ("--lab a bench store", Need::Benchmark),
            ("--lab=a bench store", Need::Benchmark),
            ("help bench store", Need::Benchmark),
            ("completion bash", Need::Completion),
            ("--lab bench up", Need::Nothing),
            ("logs bench", Need::Nothing),
            ("help", Need::Nothing),
            ("--help", Need::Nothing),
        ] {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert_eq!(need(&arguments), expected, "{line}");
        }
    }
}
