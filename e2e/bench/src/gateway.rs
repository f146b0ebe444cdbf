// SPDX-License-Identifier: Apache-2.0
//! Ingress gateway benchmark: requests per CPU second beside Envoy, then memory and route changes with many routes.
//!
//! ```text
//!  client ─ plain or TLS ─► culvert or envoy ═ HBONE ═► ztunnel ─► backend in the mesh
//!                                            └─ plain ───────────► backend outside the mesh
//! ```
//! Both proxies run every case in each round, and are compared within the round.

mod envoy;
pub(super) mod fixture;
mod results;
pub(super) mod routes;

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Args;

use self::fixture::Fixture;
use self::results::{Case, Results, Sample};
use super::comparison::ComparisonArgs;
use super::data_path;
use e2e::host::environment::Environment;

/// Duration of the unmeasured load that opens a proxy's upstream connections.
const WARM_UP_SECONDS: f64 = 0.3;

/// Arguments of `e2e bench gateway`.
#[derive(Debug, Clone, Args)]
pub(crate) struct GatewayArgs {
    #[command(flatten)]
    comparison: ComparisonArgs,
    /// Run only the cases whose names contain this text, such as `tls`, `64B` or `http-1MiB-hbone`
    #[arg(long, value_name = "TEXT")]
    cases: Option<String>,
    /// HTTPRoutes to add after the comparison; 0 skips the measurements with many routes
    #[arg(long, default_value_t = 5000)]
    routes: usize,
    /// Route changes under load
    #[arg(long, default_value_t = 1000)]
    changes: usize,
    /// Save the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
}

/// Runs the benchmark and prints the results. Returns whether there were no errors.
pub(super) fn run(args: &GatewayArgs, environment: &Environment) -> Result<bool> {
    let filter = args.cases.as_deref().unwrap_or_default();
    let cases: Vec<Case> = Case::all()
        .filter(|case| case.to_string().contains(filter))
        .collect();
    anyhow::ensure!(
        !cases.is_empty(),
        "--cases: no case's name contains {filter:?}"
    );
    let (bin_dir, envoy) = args.comparison.binaries(&[], environment)?;
    let mut results = Results {
        machine: data_path::machine(&bin_dir)?,
        rounds: args.comparison.rounds,
        seconds: args.comparison.seconds,
        samples: Vec::new(),
        many_routes: None,
    };
    let fixture = Fixture::start(environment, &bin_dir, envoy.as_deref())?;
    // Print partial results even after a failure: they took minutes to collect.
    let outcome = compare(&fixture, &cases, &mut results).and_then(|()| {
        if args.routes > 0 {
            results.many_routes = Some(fixture.many_routes(args.routes, args.changes)?);
        }
        Ok(())
    });
    let json = serde_json::to_string_pretty(&results)? + "\n";
    match args.comparison.json {
        true => print!("{json}"),
        false => print!("{}", results.markdown()),
    }
    if let Some(path) = &args.save {
        std::fs::write(path, json).with_context(|| format!("--save {}", path.display()))?;
    }
    outcome?;
    Ok(results.passed())
}

fn compare(fixture: &Fixture, cases: &[Case], results: &mut Results) -> Result<()> {
    let mut contestants = fixture.contestants();
    for round in 0..results.rounds {
        for case in cases {
            for contestant in &contestants {
                if round == 0 {
                    fixture.measure(contestant, *case, WARM_UP_SECONDS)?;
                }
                let (load, cpu_seconds) = fixture.measure(contestant, *case, results.seconds)?;
                let sample = Sample {
                    case: case.to_string(),
                    contestant,
                    round,
                    rate: load.units as f64 / load.seconds,
                    per_cpu_second: load.units as f64 / cpu_seconds,
                    p99_us: load.p99_us.unwrap_or_default(),
                    errors: load.errors,
                };
                eprintln!(
                    "round {}, {case}, {contestant}: {:.0} requests/s, {:.0} per CPU second, p99 {:.0} µs, {} errors",
                    round + 1,
                    sample.rate,
                    sample.per_cpu_second,
                    sample.p99_us,
                    sample.errors
                );
                results.samples.push(sample);
            }
        }
        // Neither always runs first.
        contestants.rotate_left(1);
    }
    Ok(())
}
