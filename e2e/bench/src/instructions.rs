// SPDX-License-Identifier: Apache-2.0
//! Instruction count benchmark. Counts the data path's I/O-free code, and a whole request through a waypoint, with callgrind,
//! and compares them with a saved baseline.
//!
//! Timings are noisy on a shared machine, but instruction counts are nearly constant, so a few percent indicates a code
//! change. Each case runs with few and with many iterations, and the difference is used. Only Rust functions count:
//! AWS-LC and the C library select their code by CPU features.
//!
//! The binaries use the Cargo profile `dist`, as the proxies of a release do.

mod callgrind;
mod whole_request;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};

use e2e::host::environment::Environment;

const WORKSPACE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The baseline, stored with the other benchmark results.
const BASELINE_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/bench/instructions.json");

/// Example binaries of ztunnel and waypoint that run the cases.
const BINARIES: [&str; 2] = ["instructions", "waypoint_instructions"];

/// Each case with its binary and its low and high iteration counts.
const CASES: [(&str, &str, u64, u64); 10] = [
    ("record-16k", BINARIES[0], 4, 36),
    ("record-64", BINARIES[0], 50, 550),
    ("frames-64", BINARIES[0], 5, 105),
    ("connect-request", BINARIES[0], 10, 310),
    ("route", BINARIES[0], 30, 630),
    ("authorize", BINARIES[0], 30, 630),
    ("remember", BINARIES[0], 100, 2100),
    ("request-1", BINARIES[1], 30, 630),
    ("request-1000", BINARIES[1], 30, 630),
    ("remember-request", BINARIES[1], 100, 2100),
];

const WHOLE_REQUEST: &str = "whole-request";

/// Arguments of `e2e bench instructions`.
#[derive(Debug, Clone, Args)]
pub(crate) struct InstructionsArgs {
    /// Allowed deviation from the baseline, in percent, in either direction
    #[arg(long, default_value_t = 5.0)]
    tolerance: f64,
    /// Save the measured counts as the new baseline
    #[arg(long)]
    accept: bool,
    /// The baseline file
    #[arg(long, value_name = "FILE", default_value = BASELINE_PATH)]
    figures: PathBuf,
}

/// Instructions per iteration, by case name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct InstructionCounts {
    /// The cargo version, which identifies the compiler. A different compiler can explain differences.
    compiler: String,
    instructions: BTreeMap<String, u64>,
}

/// How a count compares with the baseline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Same,
    /// A regression.
    More,
    /// An improvement: the baseline is too high to catch regressions.
    Less,
    /// Not in the baseline.
    New,
    /// In the baseline, but not measured.
    Missing,
}

impl Comparison {
    fn new(before: Option<u64>, now: Option<u64>, tolerance: f64) -> Self {
        let (before, now) = match (before, now) {
            (Some(before), Some(now)) => (before as f64, now as f64),
            (None, _) => return Self::New,
            (_, None) => return Self::Missing,
        };
        let change = (now - before) / before * 100.0;
        match change {
            change if change > tolerance => Self::More,
            change if change < -tolerance => Self::Less,
            _ => Self::Same,
        }
    }

    fn message(self) -> &'static str {
        match self {
            Self::Same => "",
            Self::More => "MORE: a regression; --accept it if it is intended",
            Self::Less => "LESS: an improvement; --accept it to update the baseline",
            Self::New => "NEW: not in the baseline; --accept it",
            Self::Missing => "GONE: in the baseline but not measured; --accept it",
        }
    }
}

/// Measures and compares. Returns whether every count is within the tolerance.
pub(super) fn run(args: &InstructionsArgs, environment: &Environment) -> Result<bool> {
    let binaries = build(environment)?;
    let mut counted = BTreeMap::new();
    for (case, binary, few, many) in CASES {
        let binary = binaries.get(binary);
        let binary = binary.with_context(|| format!("cargo built no binary for {case}"))?;
        // Hash seeds differ per run and collisions only add instructions, so take the minimum.
        let min_cost = |iterations| {
            (0..3).try_fold(u64::MAX, |min_cost, _| {
                count(binary, case, iterations).map(|cost| cost.min(min_cost))
            })
        };
        let (many_cost, few_cost) = std::thread::scope(|scope| {
            let thread = scope.spawn(|| min_cost(few));
            (min_cost(many), thread.join())
        });
        let few_cost = few_cost.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        let difference = many_cost?.checked_sub(few_cost?);
        let difference = difference
            .with_context(|| format!("{case}: more iterations took fewer instructions"))?;
        counted.insert(case.to_owned(), difference / (many - few));
    }
    let waypoint = binaries
        .get("waypoint")
        .context("cargo built no waypoint")?;
    let request = whole_request::count(environment, waypoint)?;
    counted.insert(WHOLE_REQUEST.to_owned(), request);

    let now = InstructionCounts {
        compiler: compiler(environment)?,
        instructions: counted,
    };
    if args.accept {
        let text = serde_json::to_string_pretty(&now)? + "\n";
        std::fs::write(&args.figures, text)
            .with_context(|| format!("cannot write {}", args.figures.display()))?;
    }
    let before = read(&args.figures)?;
    if before.compiler != now.compiler {
        println!(
            "The baseline was built with {}, this run with {}: the generated code may differ.\n",
            before.compiler, now.compiler
        );
    }
    let (text, passed) = table(&before, &now, args.tolerance);
    print!("{text}");
    Ok(passed)
}

fn read(file: &Path) -> Result<InstructionCounts> {
    let text = std::fs::read_to_string(file)
        .with_context(|| format!("cannot read the baseline {}", file.display()))?;
    serde_json::from_str(&text)
        .with_context(|| format!("{} is not a valid baseline", file.display()))
}

fn table(before: &InstructionCounts, now: &InstructionCounts, tolerance: f64) -> (String, bool) {
    let mut text = String::from("| case | baseline | now | change | |\n|---|---|---|---|---|\n");
    let mut passed = true;
    let names = before.instructions.keys().chain(now.instructions.keys());
    let names: std::collections::BTreeSet<_> = names.collect();
    for name in names {
        let (old, new) = (
            before.instructions.get(name).copied(),
            now.instructions.get(name).copied(),
        );
        let comparison = Comparison::new(old, new, tolerance);
        passed &= comparison == Comparison::Same;
        let number = |number: Option<u64>| number.map_or("-".into(), |number| number.to_string());
        let change = old.zip(new).map_or("-".into(), |(old, new)| {
            format!("{:+.1} %", (new as f64 - old as f64) / old as f64 * 100.0)
        });
        text.push_str(&format!(
            "| {name} | {} | {} | {change} | {} |\n",
            number(old),
            number(new),
            comparison.message()
        ));
    }
    (text, passed)
}

/// Builds the waypoint and the example binaries with the features of the whole workspace.
fn build(environment: &Environment) -> Result<BTreeMap<String, PathBuf>> {
    let mut command = Command::new(environment.cargo()?);
    command
        .current_dir(WORKSPACE)
        .args([
            "build",
            "--workspace",
            "--profile",
            "dist",
            "--bin=waypoint",
        ])
        .args(BINARIES.map(|binary| format!("--example={binary}")))
        .args(["--message-format", "json-render-diagnostics", "--quiet"])
        .stdin(Stdio::null())
        .stderr(Stdio::inherit());
    let output = command.output().context("cannot run cargo")?;
    ensure!(
        output.status.success(),
        "failed to build the benchmark binaries"
    );
    let messages = String::from_utf8_lossy(&output.stdout);
    let binaries = messages.lines().filter_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        let name = message["target"]["name"].as_str()?.to_owned();
        let binary = message["executable"].as_str()?;
        Some((name, PathBuf::from(binary)))
    });
    Ok(binaries.collect())
}

fn compiler(environment: &Environment) -> Result<String> {
    // Cargo's version tracks that of rustc, which may not be on the PATH.
    let output = Command::new(environment.cargo()?).arg("--version").output();
    let version = output.context("cannot run cargo")?.stdout;
    let text = String::from_utf8_lossy(&version);
    Ok(text.lines().next().unwrap_or_default().trim().to_owned())
}

/// Returns the instructions of the Rust functions in one run.
fn count(binary: &Path, case: &str, iterations: u64) -> Result<u64> {
    let dir = tempfile::tempdir().context("cannot create a directory for callgrind")?;
    let out = dir.path().join("callgrind.out");
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet"])
        .arg(format!("--callgrind-out-file={}", out.display()))
        .arg(binary)
        .args([case, &iterations.to_string()])
        .stdin(Stdio::null())
        .output()
        .context("cannot run valgrind; Debian has it as the package valgrind")?;
    ensure!(
        output.status.success(),
        "{case} × {iterations} under callgrind ended with {}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    let text = std::fs::read_to_string(out).context("cannot read the callgrind output")?;
    rust_instructions(&text).with_context(|| format!("counts of {case}"))
}

/// The sum for the Rust functions in callgrind's output.
fn rust_instructions(text: &str) -> Result<u64> {
    let costs = callgrind::costs(text)?;
    // Only the name of a Rust function has a path.
    let included = costs.iter().filter(|(function, _)| function.contains("::"));
    let total = included.map(|(_, cost)| cost).sum();
    ensure!(total > 0, "callgrind counted no instructions");
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(all: &[(&str, u64)]) -> InstructionCounts {
        let all = all.iter().map(|(name, count)| ((*name).to_owned(), *count));
        InstructionCounts {
            compiler: "rustc".into(),
            instructions: all.collect(),
        }
    }

    #[test]
    fn deviation_from_baseline_is_reported_and_fails() {
        for (old, new, comparison) in [
            (Some(1000), Some(1050), Comparison::Same),
            (Some(1000), Some(950), Comparison::Same),
            (Some(1000), Some(1051), Comparison::More),
            (Some(1000), Some(949), Comparison::Less),
            (None, Some(1), Comparison::New),
            (Some(1), None, Comparison::Missing),
        ] {
            assert_eq!(
                Comparison::new(old, new, 5.0),
                comparison,
                "{old:?} {new:?}"
            );
        }
        let (text, passed) = table(&counts(&[("route", 100)]), &counts(&[("route", 120)]), 5.0);
        assert!(
            !passed && text.contains("| route | 100 | 120 | +20.0 % | MORE"),
            "{text}"
        );
        assert!(table(&counts(&[("a", 1)]), &counts(&[("a", 1)]), 5.0).1);
        assert!(!table(&counts(&[("a", 1)]), &counts(&[]), 5.0).1);
    }

    #[test]
    fn baseline_covers_exactly_the_defined_cases() {
        let counts = read(Path::new(BASELINE_PATH)).unwrap();
        let names: Vec<_> = counts.instructions.keys().map(String::as_str).collect();
        let mut cases = Vec::from(CASES.map(|(name, ..)| name));
        cases.push(WHOLE_REQUEST);
        cases.sort_unstable();
        assert_eq!(names, cases);
    }
}
